"""A ZooKeeper server for tests, without Java.

>>> import zkcells
>>> with zkcells.Server() as server:
...     server.address.startswith("127.0.0.1:")
True
"""

import shutil
import subprocess
import sysconfig
import urllib.request
from pathlib import Path


def program() -> str:
    """The path of the `zk` binary."""
    # The second one is for `pip install --target`. The last one is PATH.
    for directory in (sysconfig.get_path("scripts"), str(Path(__file__).parents[1] / "bin"), None):
        if found := shutil.which("zk", path=directory):
            return found
    raise FileNotFoundError("the zk binary is missing; install the package zkcells again")


class Server:
    """A server with an empty tree. It exits when this process does, at the latest.

    Arguments are options of `zk serve`, such as "--tick=100ms".
    """

    def __init__(self, *options: str):
        command = [program(), "serve", "--memory", "--port=0", "--control=127.0.0.1:0", "--exit-with-parent", *options]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        lines = [self._process.stdout.readline() for _ in range(2)]
        if not lines[1]:
            self.close()
            raise RuntimeError("zk serve has exited; its error is above")
        #: Where clients connect, such as "127.0.0.1:41234".
        self.address, self._control = (line.split()[-1] for line in lines)

    def reset(self) -> None:
        """Deletes all nodes, except the nodes from --tree. Sessions stay open."""
        self._post("reset")

    def expire(self, session: int) -> None:
        """Expires a session, as if it had timed out. With Kazoo: `client.client_id[0]`."""
        self._post(f"expire?session={session:#x}")

    def drop(self) -> None:
        """Closes all connections. Clients can reconnect at once, and keep their sessions."""
        self._post("drop")

    def delay(self, milliseconds: int) -> None:
        """Delays each reply from now on."""
        self._post(f"delay?ms={milliseconds}")

    def close(self) -> None:
        """Stops the server."""
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()

    def _post(self, command: str) -> None:
        request = urllib.request.Request(f"http://{self._control}/{command}", method="POST")
        # A proxy for the internet cannot reach this server.
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10).close()

    def __enter__(self) -> "Server":
        return self

    def __exit__(self, *_) -> None:
        self.close()
