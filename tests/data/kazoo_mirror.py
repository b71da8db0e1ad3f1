"""Kazoo 2.11.0 and Curator write to the source of `zk sync --follow`, and read the copy. See tests/long.d/mirrors."""

import json
import os
import queue
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from kazoo.client import KazooClient

TIMEOUT = 60
MOVES = 2000 if os.environ.get("ZKCELLS_LONG") else 300
SOURCE = f"/source-{os.getpid()}"
COPY = f"/copy-{os.getpid()}"


def connect(cell):
    port = Path(os.environ["ZKCELLS_RUN"], cell, "ports").read_text().split()[0]
    client = KazooClient(f"127.0.0.1:{port}", timeout=30)
    client.start(TIMEOUT)
    return client, f"zk://127.0.0.1:{port}"


def until(values, expected):
    """Returns what a watcher has put into the queue `values`, up to `expected`."""
    seen = [values.get(timeout=TIMEOUT)]
    while seen[-1] != expected:
        seen.append(values.get(timeout=TIMEOUT))
    return seen


def until_copied(site):
    states = queue.Queue()
    site.DataWatch(f"{COPY}.mirror/state", lambda data, stat: states.put(bool(data and json.loads(data)["as_of_ms"])))
    until(states, True)


def half_moves(listings):
    return [names for names in listings if len(names) != 1]


def check_sets(source, site):
    values = queue.Queue()
    site.DataWatch(f"{COPY}/motd", lambda data, stat: values.put(data))
    until(values, b"old")
    source.set(f"{SOURCE}/motd", b"new")
    until(values, b"new")
    print("a watcher on the copy has seen a set")


def check_moves(source, site):
    listings = queue.Queue()
    site.ChildrenWatch(f"{COPY}/moves", lambda names: listings.put(sorted(map(int, names))))
    seen = []
    for number in range(1, MOVES + 1):
        move = source.transaction()
        move.delete(f"{SOURCE}/moves/{number - 1}")
        move.create(f"{SOURCE}/moves/{number}")
        assert move.commit() == [True, f"{SOURCE}/moves/{number}"]
        # A mirror gives up on an atomic round if the source outruns it for too long, so the moves come in bursts.
        if number % 5 == 0:
            seen += until(listings, [number])
    assert not half_moves(seen), f"the copy has shown both nodes or neither: {half_moves(seen)}"
    assert seen == sorted(seen), "the copy has gone back in time"
    print(f"{MOVES} moves: each of {len(seen)} listings of the copy has exactly one node")

    for number in range(MOVES + 1, MOVES + 11):
        source.delete(f"{SOURCE}/moves/{number - 1}")
        time.sleep(0.2)
        source.create(f"{SOURCE}/moves/{number}")
        seen += until(listings, [number])
    assert half_moves(seen), "the control was not caught"
    print(f"control: {len(half_moves(seen))} of 10 moves without a transaction were caught")


def check_party(site):
    listings = queue.Queue()
    site.ChildrenWatch(f"{COPY}/party", lambda names: listings.put(len(names)))
    party = site.Party(f"{COPY}/party")
    member, _ = connect("nyc")
    member.Party(f"{SOURCE}/party", "web1").join()
    until(listings, 1)
    assert list(party) == ["web1"]
    member.stop()
    until(listings, 0)
    assert list(party) == []
    print("Kazoo's Party on the copy has seen a member join, and its session end")


def check_service_cache(addresses):
    names = ("curator-x-discovery", "curator-recipes", "jackson-core", "jackson-databind", "jackson-annotations", "slf4j-nop")
    jars = ":".join(f"/usr/share/java/{name}.jar" for name in names)
    servers = [address.removeprefix("zk://") for address in addresses]
    subprocess.run(["java", "-cp", jars, Path(__file__).with_name("CuratorRegistry.java"), *servers], check=True, timeout=5 * TIMEOUT)


def main():
    source, source_address = connect("nyc")
    site, site_address = connect("sjc")
    source.create(f"{SOURCE}/motd", b"old", makepath=True)
    source.create(f"{SOURCE}/moves/0", makepath=True)
    # Readers would try to create a missing directory.
    source.ensure_path(f"{SOURCE}/party")
    source.ensure_path(f"{SOURCE}/services/web")
    secret = tempfile.NamedTemporaryFile("w")
    print("mirror:secret", file=secret, flush=True)
    addresses = [source_address + SOURCE, site_address + COPY]
    follow = [sys.argv[1], "sync", "--follow", "--ephemerals", f"--target-auth=digest:{secret.name}", *addresses]
    with secret, subprocess.Popen(follow) as mirror:
        try:
            until_copied(site)
            check_sets(source, site)
            check_moves(source, site)
            check_party(site)
            check_service_cache(addresses)
            assert mirror.poll() is None, "the mirror has exited"
        finally:
            mirror.terminate()
    source.stop()
    site.stop()


main()
