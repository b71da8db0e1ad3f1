"""Copies or compares a tree with Kazoo, one node at a time: data and ACLs.

    kazoo_trees.py sync|diff SERVER PATH SERVER PATH

`sync` needs a missing destination. `diff` prints the paths that differ.
"""

import sys

from kazoo.client import KazooClient


def read(client, path):
    data, stat = client.get(path)
    return data, client.get_acls(path)[0], sorted(client.get_children(path)) if stat.numChildren else []


def visit(path, copy):
    data, acl, names = node = read(source, path)
    if subcommand == "sync":
        destination.create(copy, data, acl)
    elif read(destination, copy) != node:
        print(path)
        return
    for name in names:
        visit(f"{path}/{name}", f"{copy}/{name}")


subcommand = sys.argv[1]
source, destination = clients = [KazooClient(server, timeout=30) for server in sys.argv[2::2]]
for client in clients:
    client.start()
visit(*sys.argv[3::2])
for client in clients:
    client.stop()
