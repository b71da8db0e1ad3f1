"""Kazoo and Curator clients that record their connection states and what their caches show."""

import contextlib
import logging
import os
import subprocess
import threading
import time

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

# In seconds, like all times here.
SESSION_TIMEOUT = 10

logging.getLogger("kazoo").addHandler(logging.NullHandler())


class Client:
    """What both libraries record."""

    def __init__(self):
        # Pairs of a time and CONNECTED, SUSPENDED or LOST.
        self.states = []
        # The number of the last change that each started cache shows.
        self.caches = {}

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
    CACHES = ("DataWatch", "ChildrenWatch")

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

    def start_cache(self, name, path):
        self.caches[name] = 0
        # The constructors of the recipes block during an outage.
        threading.Thread(target=self._watch, args=(name, path), daemon=True).start()

    def _watch(self, name, path):
        def on_data(data, _stat):
            self.caches[name] = int(data or 0)

        def on_children(children):
            self.caches[name] = len(children)

        # A recipe whose first read has failed still listens to the connection state.
        with contextlib.suppress(KazooException):
            if name == "DataWatch":
                self.zk.DataWatch(path, on_data)
            else:
                self.zk.ChildrenWatch(path, on_children)

    def close(self):
        # `stop` blocks while a recipe retries, or while a relay stalls.
        threading.Thread(target=self.zk.stop, daemon=True).start()


class Curator(Client):
    CACHES = ("NodeCache", "PathChildrenCache", "TreeCache", "CuratorCache")

    def __init__(self, servers, log):
        super().__init__()
        java = [os.environ["JAVA"], "-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        program = ["-cp", os.environ["CURATOR_CLASS_PATH"], "CuratorCaches", servers, str(SESSION_TIMEOUT * 1000)]
        self.process = subprocess.Popen(
            java + program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
        )
        threading.Thread(target=self._read_output, daemon=True).start()

    def own(self, path):
        """Starts to create an ephemeral node."""
        print("own", path, file=self.process.stdin, flush=True)

    def start_cache(self, name, path):
        self.caches[name] = 0
        print(name, path, file=self.process.stdin, flush=True)

    def _read_output(self):
        for line in self.process.stdout:
            words = line.split()
            if words[0] == "cache":
                self.caches[words[1]] = int(words[2])
            elif words[1] == "RECONNECTED":
                self.record_state("CONNECTED")
            else:
                self.record_state(words[1])

    def close(self):
        self.process.kill()
        self.process.wait()
