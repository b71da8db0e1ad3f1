"""Idle clients of Kazoo: one more command of `kazoo_locks.py`. `CuratorFleet.java` has Curator's equivalents, and
benches/fleet/clients.rs has zkcells' equivalents.

    fleet KIND PATH COUNT SPREAD_MS
        Starts COUNT clients with a session each, at even intervals over SPREAD_MS. They run until the process exits, so
        give each process only one such command. "pid", the id of the process

A `Session` does nothing, a `Member` keeps an ephemeral node below PATH, and a `Preload` caches the subtree PATH.
"""

import os
import threading
import time

from kazoo.client import KazooState
from kazoo.recipe.cache import TreeCache, TreeEvent

# The time limit in seconds for loading a cache.
PATIENCE = 120


def run(sessions, kind, path, count, spread_ms):
    start = time.monotonic()
    for n in range(count):
        time.sleep(max(0, start + spread_ms / 1000 * n / count - time.monotonic()))
        client = sessions(n + 1)[n]
        if kind == "Member":
            join(client, path, f"member-{n}")
        elif kind == "Preload":
            preload(client, path)
        elif kind != "Session":
            raise ValueError("no such kind")
    return {"pid": os.getpid()}


def join(client, path, name):
    """A `Party` does not join again after an expiry, so a listener does that."""
    party = client.Party(path, name)
    party.join()

    def join_again(state):
        # Listeners must not block. Joining does nothing if the node still exists.
        if state == KazooState.CONNECTED:
            client.handler.spawn(party.join)

    client.add_listener(join_again)


def preload(client, path):
    """The client keeps the cache alive, because the cache listens to it."""
    loaded = threading.Event()
    cache = TreeCache(client, path)

    @cache.listen
    def note_loaded(change):
        if change.event_type == TreeEvent.INITIALIZED:
            loaded.set()

    cache.start()
    if not loaded.wait(PATIENCE):
        raise TimeoutError("the cache has not loaded")
