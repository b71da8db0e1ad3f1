"""An old ensemble with a cell, two gateways, and empty servers to which `zk split` moves the cell."""

import json
import os
import shlex
import subprocess
import threading

from kazoo.client import KazooClient
from servers import ALL_WORDS, WORK, Ensemble, free_port, until
from support import cleanups

ROOT = "/apps/nyc"
# Three servers on two cores need seconds to start, and a quarter of the session timeout must cover that.
TIMEOUT = 60
SETTINGS = {**ALL_WORDS, "maxSessionTimeout": TIMEOUT * 1000, "maxClientCnxns": 0}
TTL_NODES = ["-Dzookeeper.extendedTypesEnabled=true"]


def client(address, timeout=TIMEOUT, **options):
    retry = {"max_tries": -1, "delay": 0.05, "backoff": 1, "max_jitter": 0.01}
    kazoo = KazooClient(address, timeout=timeout, connection_retry=retry, **options)
    kazoo.start(timeout=30)
    cleanups.append(kazoo.stop)
    return kazoo


class Gateway:
    def __init__(self, config, binary="zk"):
        self.read_port, self.port, self.http = free_port(), free_port(), free_port()
        self.log = WORK / f"gateway-{self.read_port}.log"
        words = [binary, "--config", config, "gateway", "--port", str(self.read_port), "--port", f"nyc={self.port}", "--tick", "3s"]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen([*words, "--http", f"127.0.0.1:{self.http}", "--write"], stdout=log, stderr=log)
        cleanups.append(lambda: (self.process.kill(), self.process.wait()))
        until("the gateway listens", lambda: "nyc" in self.log.read_text() and "listening" in self.log.read_text())


class Move:
    """The servers and files of one split. `prepare` may change the old ensemble before it starts."""

    def __init__(self, old=3, new=3, settings=(), properties=TTL_NODES, cell=(), prepare=lambda ensemble: None):
        self.old = Ensemble(range(1, old + 1), {**SETTINGS, **dict(settings)}, properties)
        self.new = Ensemble(range(1, new + 1), {**SETTINGS, **dict(settings)}, properties)
        for server in self.old.servers:
            server.class_path = os.environ.get("ZKCELLS_OLD_CLASS_PATH", server.class_path)
        prepare(self.old)
        self.old.start()
        self.config = WORK / f"cells-{free_port()}.json"
        self.cell = {"addrs": self.old.address, "root": ROOT, "may_move_to": self.new.address, **dict(cell)}
        self.write_config()
        self.secret = WORK / "split.secret"
        self.secret.write_text("split:secret")
        self.secret.chmod(0o600)
        self.identity = ["--auth", f"digest:{self.secret}"]
        self.home = WORK / f"new-{free_port()}"
        self.home.mkdir()
        for number, server in enumerate(self.new.servers, 1):
            (self.home / str(number)).symlink_to(server.directory)
        self.write_scripts()
        cleanups.append(self.kill_new)

    def write_config(self):
        self.config.write_text(json.dumps({"nyc": self.cell}))

    def write_scripts(self):
        for server in self.new.servers:
            command = shlex.join(map(str, server.command()))
            (server.directory / "start").write_text(f"cd {server.directory}; {command} >>log 2>&1 </dev/null & echo $! >pid\n")

    def kill_new(self):
        for server in self.new.servers:
            pid = server.directory / "pid"
            if pid.exists():
                subprocess.run(["kill", "-KILL", pid.read_text().strip()], stderr=subprocess.DEVNULL)
                pid.unlink()

    def start_gateways(self, count=2):
        self.gateways = [Gateway(self.config) for _ in range(count)]
        self.cell_ports = ",".join(f"127.0.0.1:{it.port}" for it in self.gateways)
        self.read_ports = ",".join(f"127.0.0.1:{it.read_port}" for it in self.gateways)

    def words(self, *more, before_start="true", before_stop="true"):
        server = f"{self.home}/{{n}}"
        if "--gateways" not in more:
            more = ("--gateways", str(len(self.gateways)), *more)
        return [
            "zk", "--config", str(self.config), "split", "nyc", *self.identity, "--yes", "--to", self.new.address,
            "--data-dir", str(self.old.servers[0].data), "--to-dir", f"{server}/data",
            "--start", f"{before_start}; sh {server}/start",
            "--stop", f"{before_stop}; kill -KILL $(cat {server}/pid) && rm {server}/pid", *more,
        ]

    def run(self, words, code=0):
        done = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=400)
        if os.environ.get("VERBOSE"):
            print(f"$ {shlex.join(words)}\n{done.stdout}{done.stderr}", flush=True)
        assert code in (None, done.returncode), f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def split(self, *more, code=0, **options):
        return self.run(self.words(*more, **options), code)

    def zk(self, *words, code=0):
        return self.run(["zk", "--config", str(self.config), *words], code)

    def amend(self, *words, code=0):
        """Runs `zk split` with an action for a cell that has moved."""
        return self.zk("split", "nyc", *self.identity, "--yes", *words, code=code)

    def state(self):
        return json.loads(self.zk("split", "nyc", "--status", "--json"))["state"]

    def in_the_pause(self, action):
        """Returns a shell command for `before_start`. The second start calls `action`, and waits for it."""
        flag = WORK / f"flag-{free_port()}"

        def wait():
            until("the pause", lambda: flag.with_suffix(".paused").exists(), 300)
            action()
            flag.with_suffix(".done").touch()

        threading.Thread(target=wait, daemon=True).start()
        hold = f"touch {flag}.paused; for _ in $(seq 3000); do [ -e {flag}.done ] && break; sleep 0.02; done"
        return f"if [ -e {flag}.{{n}} ]; then {hold}; fi; touch {flag}.{{n}}"
