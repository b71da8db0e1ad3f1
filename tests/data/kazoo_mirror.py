"""Kazoo 2.11.0 and Curator write to the source of `zk sync --follow`, and read the copy. See tests/long.d/mirrors."""

import contextlib
import json
import os
import queue
import shlex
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
GUIDE = Path(__file__).parents[2] / "etc/docs/global-data.md"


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


def poll(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"{what} did not come"
        time.sleep(0.1)


def until_state_has(field, site, copy):
    states = queue.Queue()
    site.DataWatch(f"{copy}.mirror/state", lambda data, stat: states.put(bool(data and json.loads(data)[field])))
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


@contextlib.contextmanager
def curator(addresses):
    """Yields a function that sends a command to CuratorRegistry.java, and returns its reply."""
    names = ("curator-x-discovery", "curator-recipes", "jackson-core", "jackson-databind", "jackson-annotations", "slf4j-nop")
    jars = ":".join(f"/usr/share/java/{name}.jar" for name in names)
    servers = [address.removeprefix("zk://") for address in addresses]
    program = ["java", "-XX:TieredStopAtLevel=1", "-cp", jars, Path(__file__).with_name("CuratorRegistry.java"), *servers]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as java:

        def ask(command):
            print(command, file=java.stdin, flush=True)
            return json.loads(java.stdout.readline())

        try:
            yield ask
        finally:
            java.kill()


def until_ports(ask, ports):
    poll(f"the ports {ports}", lambda: ask("ports") == ports)


def check_service_cache(addresses):
    with curator(addresses) as ask:
        ask("register 1")
        assert ask("start-cache")
        until_ports(ask, [1])
        ask("register 2")
        until_ports(ask, [1, 2])
        ask("unregister 1")
        until_ports(ask, [2])
    print("Curator's ServiceCache on the copy has seen services join and leave")


def registry_commands():
    """Returns the guide's two commands for a service registry, without the word `zk`."""
    section = GUIDE.read_text().split("## Mirror a service registry")[1]
    block = section.split("```")[1].removeprefix("sh\n")
    return [shlex.split(line)[1:] for line in block.splitlines()]


def until_containers_are_deleted(zk, source, root):
    """Waits until the server has deleted a container that became empty after all others."""
    canary = f"{root}/canary"
    subprocess.run([*zk, "create", "--container", "/zk/global/canary"], check=True, stdout=subprocess.DEVNULL)
    source.delete(source.create(f"{canary}/child"))
    poll("the deletion of a container", lambda: not source.exists(canary))


@contextlib.contextmanager
def emptied_registry(root, touch, follow):
    """Runs the commands `touch` and `follow` on a registry that Curator has created, and then stops its only service.

    Yields the function of `curator`, and the command `zk` for these cells. The registry and its copy are in `root`.
    """
    source, source_address = connect("nyc")
    site, site_address = connect("sjc")
    source.create(root)
    site.create(root)
    addresses = [source_address + root, site_address + root]
    cells = {cell: {"addrs": address.removeprefix("zk://"), "root": "/"} for cell, address in zip(["global", "site"], addresses)}
    with tempfile.TemporaryDirectory() as directory, curator(addresses) as ask:
        Path(directory, "cells.json").write_text(json.dumps(cells))
        Path(directory, "mirror.secret").write_text("mirror:secret")
        zk = [sys.argv[1], "--config", Path(directory, "cells.json")]
        ask("register 1")
        subprocess.run(zk + touch, check=True)
        with subprocess.Popen(zk + follow, cwd=directory) as mirror:
            try:
                until_state_has("as_of_ms", site, f"{root}/services")
                assert ask("start-cache")
                until_ports(ask, [1])
                ask("unregister 1")
                poll("the deletion of the directory", lambda: not source.exists(f"{root}/services/web"))
                until_containers_are_deleted(zk, source, root)
                yield ask, zk
            finally:
                mirror.terminate()
    source.stop()
    site.stop()


def check_existing_registry(source, site):
    touch, follow = registry_commands()
    root = f"/registry-{os.getpid()}"
    with emptied_registry(root, touch, follow) as (ask, zk):
        assert source.exists(f"{root}/services"), "the top node was deleted with its last service"
        poll("the deletion in the copy", lambda: ask("names") == ["keep"])
        assert not ask("start-cache"), "a new reader has started without its directory"
        ask("register 2")
        until_ports(ask, [2])
        print("the mirror of an existing registry has outlived its last service")

        ask("unregister 2")
        poll("the deletion in the copy", lambda: ask("names") == ["keep"])
        subprocess.run(zk + touch, check=True)
        ask("register 3")
        until_ports(ask, [3])
        ask("unregister 3")
        until_ports(ask, [])
        until_containers_are_deleted(zk, source, root)
        assert source.exists(f"{root}/services/web") and ask("start-cache")
        print("a directory that was created while its service was stopped has stayed")

    root = f"/control-{os.getpid()}"
    with emptied_registry(root, [word for word in touch if not word.endswith("/keep")], follow):
        until_state_has("stopped", site, f"{root}/services")
        print("control: without a persistent child, the mirror has stopped")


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
            until_state_has("as_of_ms", site, COPY)
            check_sets(source, site)
            check_moves(source, site)
            check_party(site)
            check_service_cache(addresses)
            assert mirror.poll() is None, "the mirror has exited"
        finally:
            mirror.terminate()
    check_existing_registry(source, site)
    source.stop()
    site.stop()


main()
