"""The relays, gateways and clients of one run of a scenario. All runs share the servers that `cells/up` has started.

    through a gateway:  client -> front relay -> gateway -> one link relay for each cell -> server
    direct:             client -> front relay ------------> link relay of one cell -------> server

Readers use the read port. Their paths are the same in both cases, because a server stores the whole path, such as
/zk/sjc/a. Writers use a cell port, or directly a chroot, so they call that node /a.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from clients import Kazoo
from relay import Relay

RUN = Path(os.environ["ZKCELLS_RUN"])
LOGS = Path(os.environ["LOGS"])
ZK = os.environ["ZKCELLS_BINARY"]
SERVERS = json.loads((RUN / "zk_client.json").read_text())

# The time limit for each step before a fault. It is long, because Java starts slowly on a busy machine.
SETUP_TIMEOUT = 60

# The user's own settings must not reach `zk`.
ZK_ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("ZK_")}


class Failure(Exception):
    """A broken promise."""


class SetupError(Exception):
    """A step before the fault has failed, so the run says nothing about the promise."""


def wait_until(condition, timeout):
    """Returns whether `condition` becomes true within `timeout`."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def prepare(what, condition):
    if not wait_until(condition, SETUP_TIMEOUT):
        raise SetupError(f"waited {SETUP_TIMEOUT} s until {what}")


class Route:
    """One entry of a connect string: a gateway, or a direct connection to one cell."""

    def __init__(self, cell, front, writer_front, links, gateway=None):
        self.cell = cell
        self.front = front
        self.writer_front = writer_front
        self.links = links
        self.gateway = gateway


class Site(contextlib.ExitStack):
    """Starts the parts of one run, and stops them at its end."""

    def __init__(self, name, side):
        super().__init__()
        self.name = name
        self.is_direct = side == "direct"
        # Both sides run at the same time. A scenario that loads or restarts a server uses this one.
        self.own_cell = "nyc" if self.is_direct else "sjc"
        self.log = self.enter_context((LOGS / f"{name}.log").open("w"))

    def path(self, cell):
        """Returns the directory of this run in `cell`."""
        return f"/zk/{cell}/{self.name}"

    def relay(self, target):
        relay = Relay(target)
        self.callback(relay.close)
        return relay

    def write_config(self, cells):
        """Writes a configuration file with `cells`, and returns its path."""
        path = RUN / f"{self.name}-{time.monotonic_ns()}.json"
        path.write_text(json.dumps(cells))
        return path

    def start_gateway(self, cells, cell):
        """Returns the process of a new gateway, the address of its read port, and the address of the port for `cell`."""
        ports = ["--port", "0", "--port", f"{cell}=0"]
        command = [ZK, "--config", self.write_config(cells), "--local-cell", cell, "gateway", *ports, "--exit-with-parent"]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self.log, text=True, env=ZK_ENVIRONMENT)
        self.callback(process.wait)
        self.callback(process.kill)
        lines = [process.stdout.readline() for _ in range(2)]
        if not all(lines):
            raise SetupError("the gateway has exited")
        read_port, cell_port = (line.split()[-1] for line in lines)
        return process, read_port, cell_port

    def route(self, cell):
        """Returns a new route with its own relays. Only the readers of a gateway reach other cells than `cell`."""
        links = {name: self.relay(server) for name, server in SERVERS.items()}
        if self.is_direct:
            return Route(cell, self.relay(links[cell].address), self.relay(links[cell].address), links)
        cells = {name: link.address for name, link in links.items()}
        gateway, read_port, cell_port = self.start_gateway(cells, cell)
        return Route(cell, self.relay(read_port), self.relay(cell_port), links, gateway)

    def connect(self, library, addresses, chroot=""):
        client = library(",".join(addresses) + chroot, self.log)
        self.callback(client.close)
        prepare(f"{library.__name__} is connected", client.is_connected)
        return client

    def writer(self, *routes):
        """Returns a Kazoo client that can write, and is connected to the first of `routes`."""
        chroot = f"/zk/{routes[0].cell}" if self.is_direct else ""
        return self.connect(Kazoo, [route.writer_front.address for route in routes], chroot)

    def client(self, library, *routes):
        """Returns a reader that lists all `routes`, and is connected to the first."""
        # Curator shuffles its connect string.
        for route in routes[1:]:
            route.front.refuse()
        client = self.connect(library, [route.front.address for route in routes])
        for route in routes[1:]:
            route.front.heal()
        return client

    def admin(self, cell):
        """Returns a client that no fault reaches. Also creates the directory of this run in `cell`."""
        client = self.connect(Kazoo, [SERVERS[cell]])
        client.zk.ensure_path(self.path(cell))
        return client


def create_cell_roots():
    """Creates /zk/CELL on each server. A gateway treats a cell without its root as down."""
    with Site("setup", "direct") as site:
        for cell in SERVERS:
            site.admin(cell)


def copy_server_files(cell):
    shutil.copytree(RUN / cell / "1/data", RUN / cell / "1/copy")


def restart_server_from_copy(cell):
    directory = RUN / cell / "1"
    pid = int((directory / "pid").read_text())
    os.kill(pid, signal.SIGKILL)
    prepare("the server has exited", lambda: not os.path.exists(f"/proc/{pid}/fd/1"))
    shutil.rmtree(directory / "data")
    (directory / "copy").rename(directory / "data")
    subprocess.run(["cells/up", cell, "1"], check=True, stdin=subprocess.DEVNULL, capture_output=True)
