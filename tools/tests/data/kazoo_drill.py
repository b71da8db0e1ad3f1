"""A Kazoo client for the drill in `tools/tests/all/gateway/history/drill.rs`, which describes its output.

    kazoo_drill.py SERVERS SESSION_MS WATCHED [LOCK]

It runs until its input ends. Without LOCK, it never writes.
"""

import json
import logging
import os
import random
import sys
import threading
import time

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

SERVERS, TIMEOUT, WATCHED = sys.argv[1], int(sys.argv[2]) / 1000, sys.argv[3]
RETRY = {"max_tries": -1, "delay": 0.05, "max_delay": 0.5}

logging.getLogger("kazoo").addHandler(logging.NullHandler())
client = KazooClient(SERVERS, timeout=TIMEOUT, connection_retry=RETRY, command_retry=RETRY)


def say(**message):
    os.write(1, (json.dumps(message) + "\n").encode())


def session():
    """Returns the id of the session, or None while the client is disconnected."""
    return (client.client_id or [None])[0]


def watch(kind):
    while True:
        fired = threading.Event()
        try:
            if kind == "data":
                version = client.get(WATCHED, lambda _, fired=fired: fired.set())[1].version
            else:
                version = client.get_children(WATCHED, lambda _, fired=fired: fired.set(), True)[1].cversion
        except KazooException:
            time.sleep(0.05)
            continue
        say(saw=kind, version=version, session=session())
        # Kazoo also calls its watchers when the connection breaks.
        fired.wait()


def hold(holder):
    """Holds the lock for a random time, and reports the parts of it in which the session `holder` is connected."""
    seconds = random.uniform(0, 1.5 * TIMEOUT if random.random() < 0.05 else 0.05)
    until, start, end = time.monotonic() + seconds, None, None
    while True:
        # The time is taken first, so that a pause of this process cannot lengthen a part.
        now, current = time.monotonic_ns(), session()
        is_over = time.monotonic() > until or current not in (holder, None)
        if current == holder:
            start, end = start or now, now
        if start and (is_over or current != holder):
            say(start=start, end=end)
            start = None
        if is_over:
            return
        time.sleep(0.005)


def contend(path):
    lock = client.Lock(path)
    while True:
        holder = session()
        try:
            if holder and lock.acquire():
                hold(holder)
        except KazooException:
            pass
        client.retry(lock.release)
        time.sleep(0.01)


threading.excepthook = lambda failure: say(error=repr(failure.exc_value))
client.start(60)
for task, argument in [(watch, "data"), (watch, "children")] + [(contend, path) for path in sys.argv[4:]]:
    threading.Thread(target=task, args=(argument,), daemon=True).start()
sys.stdin.read()
os._exit(0)
