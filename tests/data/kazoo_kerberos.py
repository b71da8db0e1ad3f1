"""Authenticates at the server in the argument, and prints the identity that the ACL of a new node gets."""

import sys

from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL

client = KazooClient(sys.argv[1], sasl_options={"mechanism": "GSSAPI", "service": "zookeeper"})
client.start(timeout=30)
path = client.create("/kazoo", acl=CREATOR_ALL_ACL, ephemeral=True, sequence=True)
identity = client.get_acls(path)[0][0].id
print(f"{identity.scheme}:{identity.id}")
client.stop()
