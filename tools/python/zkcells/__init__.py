"""A ZooKeeper server for tests, without Java.

>>> import zkcells
>>> with zkcells.Server(members=3) as server:
...     server.stop(1)
...     server.state()[0].mode
'stopped'
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sysconfig
import urllib.error
import urllib.parse
import urllib.request
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple


def program() -> str:
    """The path of the `zk` binary."""
    # The second one is for `pip install --target`. The last one is PATH.
    for directory in (sysconfig.get_path("scripts"), str(Path(__file__).parents[1] / "bin"), None):
        if found := shutil.which("zk", path=directory):
            return found
    raise FileNotFoundError("the zk binary is missing; put it on PATH, or install a wheel of zkcells that contains it")


class Member(NamedTuple):
    """The state of one server of the ensemble."""

    #: Its number, from 1.
    id: int
    address: str
    #: "standalone", "leader", "follower", "read-only", "looking" or "stopped".
    mode: str
    #: The sessions that are connected to it. With Kazoo: `client.client_id[0]`.
    sessions: list[int]


class Server:
    """A server or an ensemble with an empty tree. It exits when this process does, at the latest.

    Arguments are options of `zk test-server`, as strings ("--tick=100ms") or as keywords (`members=3`,
    `read_only_mode=True`, `tick="100ms"`). A list repeats its option, and a duration may be a `timedelta`.

    Each method returns when its effect is complete, and raises `ValueError` if the server rejects an argument.
    Members are numbered from 1. Without a member or a session, a method acts on all of them.
    """

    def __init__(self, *options: str, **settings):
        options += tuple(option for name, value in settings.items() for option in _options(name, value))
        names = {option.split("=")[0] for option in options}
        command = [program(), "test-server", "--control=127.0.0.1:0", "--exit-with-parent"]
        if "--port" not in names:
            command.append("--port=0")
        self._process = subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True)
        lines = [self._process.stdout.readline() for _ in range(3 if "--secure-port" in names else 2)]
        if not lines[-1]:
            self.close()
            raise RuntimeError("zk test-server has exited; its error is above")
        address, self._control, *secure = (line.split()[-1] for line in lines)
        #: The connect string, such as "127.0.0.1:41234". It lists all members.
        self.address = address
        #: The address of each member.
        self.addresses = address.split(",")
        #: The connect string for TLS, or None without `secure_port`.
        self.secure_address = secure[0] if secure else None

    def reset(self) -> None:
        """Deletes all nodes, except the nodes from --tree, and puts the clock back. Sessions stay open."""
        self._post("reset")

    def expire(self, session: int | None = None) -> None:
        """Expires a session, as if it had timed out. With Kazoo: `client.client_id[0]`."""
        self._post("expire", session=_hex(session))

    def drop(self, session: int | None = None) -> None:
        """Closes the connection of a session. Its client can reconnect at once, and keeps the session."""
        self._post("drop", session=_hex(session))

    def delay(self, milliseconds: int | timedelta) -> None:
        """Delays each reply from now on."""
        self._post("delay", ms=_milliseconds(milliseconds))

    def stop(self, member: int | None = None) -> None:
        """Stops a member. Nodes and sessions survive. The quorum is lost while no majority runs."""
        self._post("stop", member=member)

    def start(self, member: int | None = None) -> None:
        """Starts a stopped member on the same port."""
        self._post("start", member=member)

    def restart(self, member: int | None = None) -> None:
        """Stops a member and starts it again."""
        self._post("restart", member=member)

    def lose_quorum(self) -> None:
        """Partitions all members from each other. With `read_only_mode`, they serve read-only clients."""
        self._post("lose-quorum")

    def restore_quorum(self) -> None:
        """Heals the partition of `lose_quorum`."""
        self._post("restore-quorum")

    def lose_reply(self, op: str | None = None, path: str | None = None) -> None:
        """Executes the next matching request, and closes its connection before the reply.

        `op` is a name such as "create" or "setData", and `path` is a prefix.
        """
        self._post("lose-reply", op=op, path=path)

    def throttle_request(self, op: str | None = None, path: str | None = None) -> None:
        """Replies ThrottledOp to the next matching request. The arguments are the same as for `lose_reply`."""
        self._post("throttle-request", op=op, path=path)

    def throttle(self, percent: int) -> None:
        """Replies ThrottledOp to this share of all requests."""
        self._post("throttle", percent=percent)

    def snapshot(self) -> None:
        """Saves the tree and its zxid for `restore`."""
        self._post("snapshot")

    def restore(self) -> None:
        """Goes back to the last snapshot, and expires all sessions."""
        self._post("restore")

    def advance(self, milliseconds: int | timedelta) -> None:
        """Moves the clock: disconnected sessions, TTL nodes and containers expire. Connected sessions survive."""
        self._post("advance", ms=_milliseconds(milliseconds))

    def heal(self) -> None:
        """Clears all faults: starts all members, restores the quorum, and cancels `delay` and `lose_reply`."""
        self._post("heal")

    def state(self) -> list[Member]:
        """The state of each member."""
        members = json.loads(self._request("GET", "state"))["members"]
        return [Member(it["id"], it["address"], it["mode"], [*map(_signed, it["sessions"])]) for it in members]

    def close(self) -> None:
        """Stops the server process. Its data is lost."""
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()

    def _post(self, command: str, **parameters) -> None:
        query = urllib.parse.urlencode({name: value for name, value in parameters.items() if value is not None})
        self._request("POST", f"{command}?{query}")

    def _request(self, method: str, target: str) -> bytes:
        request = urllib.request.Request(f"http://{self._control}/{target}", method=method)
        # A proxy for the internet cannot reach this server.
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=60) as reply:
                return reply.read()
        except urllib.error.HTTPError as error:
            with error:
                raise ValueError(error.read().decode().strip() or str(error)) from None

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_) -> None:
        self.close()


def _options(name: str, value) -> list[str]:
    option = "--" + name.replace("_", "-")
    if isinstance(value, (list, tuple)):
        return [it for item in value for it in _options(name, item)]
    if value is None or isinstance(value, bool):
        return [option] if value else []
    if isinstance(value, timedelta):
        value = f"{_milliseconds(value)}ms"
    return [f"{option}={value}"]


def _milliseconds(duration: int | timedelta) -> int:
    return duration // timedelta(milliseconds=1) if isinstance(duration, timedelta) else duration


def _hex(session: int | None) -> str | None:
    return None if session is None else hex(session % 2**64)


def _signed(session: str) -> int:
    return (int(session, 16) + 2**63) % 2**64 - 2**63
