"""Kazoo's side of `trees`: one command per line on standard input, one reply per line on standard output.

A command is {"do": name, …}; its reply is {"result": number of nodes, "seconds": time}, the time without the pipe. Each
is written in the style of Kazoo. Commands that end in `_async` keep a few thousand requests in flight.
"""

import json
import sys
import time

import kazoo.version
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

# The number of requests in flight in the asynchronous variants. More make Kazoo no faster.
AT_ONCE = 2000

clients = {}


def connect(cells):
    """One client for each cell, as in one process. It replaces an earlier client of that cell."""
    for cell, hosts in cells.items():
        if cell in clients:
            clients[cell].stop()
            clients[cell].close()
        clients[cell] = KazooClient(hosts=hosts, timeout=30)
        clients[cell].start(timeout=15)
    return len(clients)


def client_of(path):
    return clients[path.split("/")[2]]


def resolve(leaf):
    """Resolves /zk/*/vt/tablets/*/<leaf>: a listing for each cell, then one read for each tablet with a leaf."""
    found = []
    for cell, client in sorted(clients.items()):
        top = f"/zk/{cell}/vt/tablets"
        for name in sorted(client.get_children(top)):
            if not leaf:
                found.append(f"{top}/{name}")
            elif client.exists(f"{top}/{name}/{leaf}"):
                found.append(f"{top}/{name}/{leaf}")
    return len(found)


def resolve_async(leaf):
    found = []
    for cell, client in sorted(clients.items()):
        top = f"/zk/{cell}/vt/tablets"
        paths = [f"{top}/{name}/{leaf}" for name in sorted(client.get_children(top))]
        replies = pipelined(client.exists_async, paths)
        found.extend(path for path, reply in zip(paths, replies) if reply.get())
    return len(found)


def walk(path):
    """Lists all nodes below `path`, with one request for each."""
    client = client_of(path)
    found, left = [], [path]
    while left:
        top = left.pop()
        try:
            below = [f"{top}/{name}" for name in client.get_children(top)]
        except NoNodeError:
            continue
        found.extend(below)
        left.extend(below)
    return len(found)


def walk_async(path):
    client = client_of(path)
    found, level = [], [path]
    while level:
        replies = pipelined(client.get_children_async, level)
        level = [f"{top}/{name}" for top, names in zip(level, replies) for name in names.get()]
        found.extend(level)
    return len(found)


def remove(path):
    """Kazoo's own recursive delete, which does not return the number of nodes."""
    client_of(path).delete(path, recursive=True)
    return 0


def create(path, directories, leaves, data):
    """Creates a tree of two levels: `path` with ensure_path, and all nodes below with create."""
    client = client_of(path)
    client.ensure_path(path)
    value = data.encode()
    for directory in range(directories):
        top = f"{path}/{directory:03}"
        client.create(top, b"")
        for leaf in range(leaves):
            client.create(f"{top}/{leaf:03}", value)
    return directories * (leaves + 1)


def create_async(path, directories, leaves, data):
    client = client_of(path)
    client.ensure_path(path)
    value = data.encode()
    tops = [f"{path}/{directory:03}" for directory in range(directories)]
    nodes = [f"{top}/{leaf:03}" for top in tops for leaf in range(leaves)]
    made = pipelined(client.create_async, tops)
    made += pipelined(lambda path: client.create_async(path, value), nodes)
    return sum(1 for reply in made if reply.get())


def pipelined(call, paths):
    replies = []
    for path in paths:
        if len(replies) >= AT_ONCE:
            replies[-AT_ONCE].wait()
        replies.append(call(path))
    for reply in replies[-AT_ONCE:]:
        reply.wait()
    return replies


def version():
    return kazoo.version.__version__


COMMANDS = {
    command.__name__: command
    for command in (version, connect, resolve, resolve_async, walk, walk_async, create, create_async, remove)
}

for line in sys.stdin:
    command = json.loads(line)
    try:
        start = time.perf_counter()
        result = COMMANDS[command.pop("do")](**command)
        reply = {"result": result, "seconds": time.perf_counter() - start}
    except Exception as why:
        reply = {"error": f"{type(why).__name__}: {why}"}
    print(json.dumps(reply), flush=True)

for client in clients.values():
    client.stop()
    client.close()
