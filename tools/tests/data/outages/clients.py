"""Kazoo, Curator and zkCli clients that record their connection states and what their caches show."""

import logging
import os
import re
import subprocess
import threading
import time

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.recipe.cache import TreeCache

# In seconds, like all times here.
SESSION_TIMEOUT = 10

logging.getLogger("kazoo").addHandler(logging.NullHandler())


class Client:
    """What all clients record."""

    def __init__(self):
        # Pairs of a time and CONNECTED, SUSPENDED or LOST.
        self.states = []
        # The number of the last change that each started cache shows.
        self.caches = {}
        # The name of the error with which a write, or the start of a cache, has failed.
        self.errors = {}

    def start_cache(self, name, path):
        self.caches[name] = 0
        self.start(name, path)

    def record_state(self, state):
        self.states.append((time.monotonic(), state))

    def is_connected(self):
        return bool(self.states) and self.states[-1][1] == "CONNECTED"

    def has_lost_session(self):
        return any(state == "LOST" for _, state in self.states)

    def is_connected_with_first_session(self):
        """Returns whether a lock holder has reason to believe that it still holds its lock."""
        return self.is_connected() and not self.has_lost_session()

    def states_since(self, start):
        return [state for when, state in self.states if when >= start]

    def caches_behind(self, change):
        return [name for name, shown in self.caches.items() if shown < change]


class Kazoo(Client):
    CACHES = ("DataWatch", "ChildrenWatch", "TreeCache")
    WRITES = ("create", "Lock")

    def __init__(self, servers, _log):
        super().__init__()
        # Only reconnects are faster than by default. Commands keep the default, which gives up early.
        retry = {"max_tries": -1, "delay": 0.05, "max_delay": 0.5}
        self.zk = KazooClient(servers, timeout=SESSION_TIMEOUT, connection_retry=retry, randomize_hosts=False)
        self.zk.add_listener(self.record_state)
        self.zk.start_async()

    def own(self, path):
        """Creates an ephemeral node."""
        self.zk.create(path, ephemeral=True)

    def start(self, name, path):
        """Starts one of `CACHES` or `WRITES`."""
        # The constructors of the recipes block during an outage.
        threading.Thread(target=self._run, args=(name, path), daemon=True).start()

    def _run(self, name, path):
        def on_data(data, _stat):
            self.caches[name] = int(data or 0)

        def on_children(children):
            self.caches[name] = len(children)

        def on_tree(tree):
            node = tree.get_data(path)
            if node:
                self.caches[name] = min(int(node.data or 0), len(tree.get_children(path)))

        try:
            if name == "DataWatch":
                self.zk.DataWatch(path, on_data)
            elif name == "ChildrenWatch":
                self.zk.ChildrenWatch(path, on_children)
            elif name == "TreeCache":
                tree = TreeCache(self.zk, path)
                tree.listen(lambda _event: on_tree(tree))
                tree.start()
            elif name == "Lock":
                self.zk.Lock(path).acquire()
            else:
                self.zk.retry(self.zk.create, path)
        except KazooException as error:
            # A recipe whose first read has failed still listens to the connection state.
            self.errors[name] = type(error).__name__

    def close(self):
        # `stop` blocks while a recipe retries, or while a relay stalls.
        threading.Thread(target=self.zk.stop, daemon=True).start()


class JavaClient(Client):
    """A Java program that reads commands, and prints lines for `on_line`."""

    def __init__(self, program, log):
        super().__init__()
        java = [os.environ["JAVA"], "-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        command = [*java, "-cp", os.environ["CURATOR_CLASS_PATH"], *program]
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        threading.Thread(target=self._read_output, args=(log.name,), daemon=True).start()

    def send(self, *words):
        print(*words, file=self.process.stdin, flush=True)

    def _read_output(self, log_name):
        with open(f"{log_name}.java", "a", buffering=1) as log:
            for line in self.process.stdout:
                log.write(line)
                self.on_line(line.strip())

    def close(self):
        self.process.kill()
        self.process.wait()


class Curator(JavaClient):
    CACHES = ("NodeCache", "PathChildrenCache", "TreeCache", "CuratorCache")
    WRITES = ("create", "InterProcessMutex")

    def __init__(self, servers, log):
        super().__init__(["CuratorCaches", servers, str(SESSION_TIMEOUT * 1000)], log)

    def start(self, name, path):
        self.send(name, path)

    def on_line(self, line):
        match line.split():
            case ["cache", name, change]:
                self.caches[name] = int(change)
            case ["error", name, error]:
                self.errors[name] = error
            case ["state", "RECONNECTED"]:
                self.record_state("CONNECTED")
            case ["state", state]:
                self.record_state(state)


class ZkCli(JavaClient):
    """ZooKeeper's shell. It reads again only after an event, so it stays behind if a reconnect loses its watch."""

    CACHES = ("get",)
    WRITES = ("create",)
    STATES = {"SyncConnected": "CONNECTED", "Disconnected": "SUSPENDED", "Expired": "LOST"}

    def __init__(self, servers, log):
        options = ["-server", servers, "-timeout", str(SESSION_TIMEOUT * 1000)]
        super().__init__(["org.apache.zookeeper.ZooKeeperMain", *options], log)

    def start(self, name, path):
        self.send("get -w" if name == "get" else name, path)

    def on_line(self, line):
        if line.isdigit():
            self.caches["get"] = int(line)
        elif event := re.search(r"state:(\w+) type:None", line):
            self.record_state(self.STATES[event[1]])
        elif event := re.search(r"type:NodeDataChanged path:(\S+)", line):
            self.start("get", event[1])
        elif error := re.match(r"([\w -]+): /", line):
            self.errors["create"] = error[1]
