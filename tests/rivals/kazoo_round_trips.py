"""Operations of Kazoo whose round trips a proxy counts: one more command of `kazoo_locks.py`.
`CuratorRoundTrips.java` has Curator's equivalents.

    round-trips OPERATION TOP
        Opens a new session, and prepares the operation. Event "ready", then the operation. Event "done" (with "actions",
        the number of nodes called `action` that it has found), then the session is closed.

`Operation` in crates/testkit/src/support/round_trips.rs describes each OPERATION and its nodes below TOP.
"""

import threading

from kazoo.client import KazooClient
from kazoo.recipe.cache import TreeCache, TreeEvent

# In seconds. Long enough to keep pings out of the counts.
SESSION_TIMEOUT = 60
# The time limit in seconds for a view.
PATIENCE = 120
PERMITS = 3


def run(servers, event, operation, top):
    def done(actions=0):
        event("round-trips", "done", actions=actions)

    client = KazooClient(hosts=servers, timeout=SESSION_TIMEOUT)
    try:
        if operation != "ConnectAndGet":
            client.start()
        queue = client.LockingQueue(f"{top}/queue")
        prepare(client, queue, operation, top)
        event("round-trips", "ready")
        perform(client, queue, operation, top, done)
    finally:
        client.stop()
        client.close()
    return {}


def prepare(client, queue, operation, top):
    """Makes the earlier use of a recipe that `operation` assumes."""
    if operation == "Semaphore":
        with client.Semaphore(f"{top}/semaphore", max_leases=PERMITS):
            pass
    elif operation == "FirstPut":
        client.LockingQueue(f"{top}/queue").put(b"item")
    elif operation == "LaterPut":
        queue.put(b"item")


def perform(client, queue, operation, top, done):
    """Calls `done` as soon as the operation has its result."""
    tablets = f"{top}/tablets"
    if operation == "ConnectAndGet":
        client.start()
        client.get(top)
        done()
    elif operation == "Lock":
        with client.Lock(f"{top}/lock"):
            done()
    elif operation == "Semaphore":
        with client.Semaphore(f"{top}/semaphore", max_leases=PERMITS):
            done()
    elif operation == "Election":
        client.Election(f"{top}/election").run(done)
    elif operation == "DoubleBarrier":
        barrier = client.DoubleBarrier(f"{top}/barrier", 1)
        barrier.enter()
        if not barrier.participating:
            raise RuntimeError("not entered")
        done()
    elif operation in ("FirstPut", "LaterPut"):
        queue.put(b"item")
        done()
    elif operation == "Resolve":
        done(read_actions(client, tablets, client.exists_async))
    elif operation == "ReadMatches":
        done(read_actions(client, tablets, client.get_async))
    elif operation == "View":
        view(client, tablets, done)
    elif operation == "ReadTree":
        done(read_tree(client, tablets))
    else:
        raise ValueError("no such operation")


def read_actions(client, tablets, read_async):
    replies = [read_async(f"{tablets}/{name}/action") for name in client.get_children(tablets)]
    return sum(reply.get() is not None for reply in replies)


def view(client, tablets, done):
    loaded = threading.Event()
    cache = TreeCache(client, tablets)

    @cache.listen
    def note_loaded(change):
        if change.event_type == TreeEvent.INITIALIZED:
            loaded.set()

    cache.start()
    try:
        if not loaded.wait(PATIENCE):
            raise TimeoutError("the cache has not loaded")
        done(sum(cache.get_data(f"{tablets}/{name}/action") is not None for name in cache.get_children(tablets)))
    finally:
        cache.close()


def read_tree(client, root):
    """Sends all requests of a level at once."""
    actions = 0
    level = [root]
    while level:
        replies = [(path, client.get_async(path), client.get_children_async(path)) for path in level]
        level = []
        for path, node, children in replies:
            node.get()
            actions += path.endswith("/action")
            level.extend(f"{path}/{name}" for name in children.get())
    return actions
