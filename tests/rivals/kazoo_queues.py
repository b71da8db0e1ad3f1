"""Queues and counters of Kazoo: more commands of `kazoo_locks.py`. `CuratorQueues.java` has Curator's equivalents.

    queue-put PATH PRIORITY ITEM…
        Stores the items one by one in a LockingQueue. The PRIORITY `-` is the default
    queue-take PATH
        Only for Kazoo. Claims an item. "item"
    queue-ack PATH; queue-release PATH
        Only for Kazoo. Removes the claimed item; gives it back
    queue-rate PATH N
        Takes and acknowledges N items one by one. More than N must be waiting. "per_second"
    counter-add PATH KIND N
        Adds 1 to a counter N times, and reads it. KIND is `text`, or `integer` for Curator's format. "value"
"""

import time

# The time limit in seconds for an item.
PATIENCE = 60

queues = {}


def queue_at(client, path):
    """A LockingQueue remembers its claim, so each path has one."""
    return queues.setdefault(path, client.LockingQueue(path))


def put(client, path, priority, *items):
    for item in items:
        queue_at(client, path).put(item.encode(), 100 if priority == "-" else int(priority))
    return {}


def take(client, path):
    # A waiting `get` can sleep while an item is ready, so ask again.
    for _ in range(PATIENCE):
        item = queue_at(client, path).get(timeout=1)
        if item is not None:
            return {"item": item.decode()}
    raise TimeoutError("no item")


def ack(client, path):
    if not queue_at(client, path).consume():
        raise ValueError("no claim")
    return {}


def release(client, path):
    if not queue_at(client, path).release():
        raise ValueError("no claim")
    return {}


def rate(client, path, count):
    start = time.monotonic()
    for _ in range(int(count)):
        take(client, path)
        ack(client, path)
    return {"per_second": int(count) / (time.monotonic() - start)}


def add(client, path, kind, times):
    counter = client.Counter(path, support_curator=kind == "integer")
    for _ in range(int(times)):
        counter += 1
    return {"value": counter.value}


COMMANDS = {
    "queue-put": put,
    "queue-take": take,
    "queue-ack": ack,
    "queue-release": release,
    "queue-rate": rate,
    "counter-add": add,
}
