#!/usr/bin/env python3
"""Times Kazoo over TLS: a `set` of a watched node, whose event and reply arrive together, and pipelined reads.

    benches/kazoo_tls.py CA CERT KEY NAME=HOST:PORT…

List a ZooKeeper server, a cell port of a gateway and a test server, to compare them. It needs the package kazoo.
"""

import statistics
import sys
import time

from kazoo.client import KazooClient

ca, cert, key, *servers = sys.argv[1:]
for server in servers:
    name, address = server.split("=")
    client = KazooClient(address, timeout=30, use_ssl=True, ca=ca, certfile=cert, keyfile=key)
    client.start(30)
    path = client.create("/bench-", ephemeral=True, sequence=True)
    times = []
    while len(times) < 100 and sum(times) < 15:
        client.get(path, watch=lambda event: None)
        start = time.monotonic()
        client.set(path, b"x")
        times.append(time.monotonic() - start)
    start = time.monotonic()
    last = [client.get_async(path) for _ in range(1000)][-1]
    reads = f"{time.monotonic() - start:.2f} s" if last.wait(15) else "more than 15 s"
    mean = statistics.mean(times) * 1000
    print(f"{name:20} watched set: {mean:8.1f} ms (mean of {len(times)})  1,000 reads: {reads}", flush=True)
    client.stop()
