"""A Kazoo client for `tests/all/recipes/groups.rs`.

    kazoo_party.py PATH SERVERS

It reads the commands `join ID`, `join-shallow ID`, `leave` and `list`. After each, it prints the members as JSON.
"""

import json
import sys

from kazoo.client import KazooClient

path, servers = sys.argv[1:]
client = KazooClient(servers, timeout=30)
client.start(timeout=60)
party = client.Party(path)
for line in sys.stdin:
    command, *arguments = line.split()
    if command == "leave":
        party.leave()
    elif command != "list":
        party = (client.Party if command == "join" else client.ShallowParty)(path, *arguments)
        party.join()
    print(json.dumps({"members": sorted(party)}), flush=True)
client.stop()
