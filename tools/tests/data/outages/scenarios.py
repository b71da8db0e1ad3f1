"""The scenarios of tools/tests/long.d/outages, which lists them and sets up the environment.

    scenarios.py [SCENARIO…]

A scenario returns its figures, or raises `Failure`. Its runs are concurrent, and each prints one line.
"""

import contextlib
import os
import re
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from kazoo.exceptions import KazooException

import sites
from clients import SESSION_TIMEOUT, Curator, Kazoo, ZkCli
from sites import Failure, SetupError, Site, prepare, wait_until

# The time limit for a cache after an outage. The backoff of Kazoo's DataWatch grows as long as the outage lasts.
CATCH_UP_TIMEOUT = 3 * SESSION_TIMEOUT

BULK_NODES = 60
BULK_NODE_BYTES = 500_000
BULK_BYTES_PER_SECOND = 1_500_000
# How long a bulk reader may delay other clients.
BULK_MAX_DELAY = 2

# The caches that create a missing path before they watch it. The read port rejects that.
NEED_THEIR_PATH = {Curator: {"NodeCache", "PathChildrenCache"}, Kazoo: {"TreeCache"}}

CELLS = 300
FROZEN_CELLS = 10


def seconds_since(start):
    return time.monotonic() - start


class WatchedNodes:
    """One node in sjc for each of `caches`. Change N sets the data of each node to N, and creates its child N.

    Caches must not share a node: up to ZooKeeper 3.8, a one-shot watch replaces a session's recursive watch there.
    """

    def __init__(self, site, caches, exist=True):
        self.admin = site.admin("sjc").zk
        self.paths = {cache: f"{site.path('sjc')}/{cache}/node" for cache in caches}
        self.changes = 0
        if exist:
            self.change()

    def change(self):
        self.changes += 1
        for path in self.paths.values():
            self.admin.ensure_path(path)
            self.admin.set(path, str(self.changes).encode())
            self.admin.create(f"{path}/{self.changes}")

    def start_caches(self, client):
        for cache, path in self.paths.items():
            client.start_cache(cache, path)

    def are_current_in(self, client):
        return not client.caches_behind(self.changes)

    def expect_current_in(self, client):
        if not wait_until(partial(self.are_current_in, client), CATCH_UP_TIMEOUT):
            behind = ", ".join(client.caches_behind(self.changes))
            raise Failure(f"still stale after {CATCH_UP_TIMEOUT} s: {behind}")


def stall_watcher(route, nodes, client):
    """Starts the cache, stalls the link to sjc, and makes a change. Returns the time until `client` is notified."""
    nodes.start_caches(client)
    prepare("the cache is filled", partial(nodes.are_current_in, client))
    start = time.monotonic()
    route.links["sjc"].stall()
    nodes.change()
    # Waiting longer than the promise allows tells a late disconnect from none.
    if not wait_until(lambda: client.states_since(start), 2 * SESSION_TIMEOUT):
        raise Failure(f"not notified within {2 * SESSION_TIMEOUT} s")
    notified = seconds_since(start)
    if notified > SESSION_TIMEOUT:
        raise Failure(f"notified only after {notified:.1f} s")
    return notified


def watcher_moves(site, library, cache):
    """A watcher whose gateway has lost a cell is notified within its session timeout, moves, and learns of a change."""
    nodes = WatchedNodes(site, [cache])
    first = site.route("sjc")
    second = site.route("sjc")
    client = site.client(library, first, second)
    notified = stall_watcher(first, nodes, client)
    start = time.monotonic()
    nodes.expect_current_in(client)
    return f"notified after {notified:.1f} s, current {seconds_since(start):.1f} s later"


def watcher_is_notified(site, library, cache):
    """A watcher whose only gateway has lost a cell is notified within its session timeout, and catches up afterwards."""
    nodes = WatchedNodes(site, [cache])
    route = site.route("sjc")
    client = site.client(library, route)
    notified = stall_watcher(route, nodes, client)
    time.sleep(1.5 * SESSION_TIMEOUT - notified)
    nodes.change()
    route.links["sjc"].heal()
    start = time.monotonic()
    nodes.expect_current_in(client)
    return f"notified after {notified:.1f} s, current {seconds_since(start):.1f} s after the outage"


def caches_recover(site, library, started):
    """Caches that were `started` before or during a long outage catch up, and a gateway keeps the session."""
    nodes = WatchedNodes(site, library.CACHES)
    route = site.route("sjc")
    client = site.client(library, route)
    if started == "before":
        nodes.start_caches(client)
        prepare("the caches are filled", partial(nodes.are_current_in, client))

    start = time.monotonic()
    requests_before = route.front.requests
    route.links["sjc"].refuse()
    time.sleep(0.3 * SESSION_TIMEOUT)
    if started == "before":
        # A reconnect makes the recipes read again, while the cell is down.
        route.front.cut()
    else:
        nodes.start_caches(client)
    time.sleep(2 * SESSION_TIMEOUT)
    rate = (route.front.requests - requests_before) / seconds_since(start)
    disconnects = client.states_since(start).count("SUSPENDED")
    figures = f"in the outage: {rate:.1f} requests a second, disconnects: {disconnects}"

    route.links["sjc"].heal()
    start = time.monotonic()
    try:
        for _ in range(3):
            nodes.change()
            nodes.expect_current_in(client)
    except Failure as failure:
        raise Failure(f"{failure}; {figures}") from None
    if client.has_lost_session() and not site.is_direct:
        raise Failure(f"the client reported LOST; {figures}")
    return f"three changes seen after {seconds_since(start):.1f} s; {figures}"


def caches_outlive_a_gateway(site, library):
    """Caches see a change that is made between the kill of their gateway and their resume at another, and later ones."""
    nodes = WatchedNodes(site, library.CACHES)
    first = site.route("sjc")
    second = site.route("sjc")
    client = site.client(library, first, second)
    nodes.start_caches(client)
    prepare("the caches are filled", partial(nodes.are_current_in, client))
    nodes.change()
    nodes.expect_current_in(client)

    second.front.refuse()
    start = time.monotonic()
    first.gateway.kill()
    prepare("the client is disconnected", lambda: client.states_since(start))
    nodes.change()
    second.front.heal()
    nodes.expect_current_in(client)
    resumed = seconds_since(start)
    nodes.change()
    nodes.expect_current_in(client)
    if client.has_lost_session():
        raise Failure("the client reported LOST")
    return f"{', '.join(library.CACHES)}: current {resumed:.1f} s after the kill"


def caches_on_a_missing_path(site, library):
    """Caches see a node that appears with its parent. On the read port, those that must create a path miss it."""
    # Kazoo's ChildrenWatch stops at a missing node, also on ZooKeeper.
    caches = [cache for cache in library.CACHES if cache != "ChildrenWatch"]
    expected = set() if site.is_direct else NEED_THEIR_PATH[library]
    nodes = WatchedNodes(site, caches, exist=False)
    route = site.route("sjc")
    client = site.client(library, route)
    for cache, path in nodes.paths.items():
        requests = route.front.requests
        writes = route.front.writes
        client.start_cache(cache, path)
        prepare(f"{cache} sends a request", lambda: route.front.requests > requests)
        if cache in NEED_THEIR_PATH[library]:
            prepare(f"{cache} tries to create its path", lambda: route.front.writes > writes)
        # The reply to a repeated write is delayed.
        time.sleep(1)

    nodes.change()
    wait_until(lambda: set(client.caches_behind(1)) <= expected, CATCH_UP_TIMEOUT)
    time.sleep(2)
    missing = set(client.caches_behind(1))
    figures = f"miss the node: {', '.join(sorted(missing)) or 'none'}; errors at the start: {client.errors or 'none'}"
    if missing != expected:
        raise Failure(figures)
    return figures


def writes_fail_at_once(site, library, error):
    """On the read port, each kind of write fails with `error` after one attempt, and the client stays connected."""
    admin = site.admin("sjc").zk
    route = site.route("sjc")
    client = site.client(library, route)
    for count, write in enumerate(library.WRITES, start=1):
        client.start(write, f"{site.path('sjc')}/{write}")
        wait_until(lambda: write in client.errors, CATCH_UP_TIMEOUT)
        if client.errors.get(write) != error or route.front.writes != count:
            raise Failure(f"{write} ended with {client.errors.get(write)}; {route.front.writes} writes so far")
    if admin.get_children(site.path("sjc")) or len(client.states) > 1:
        raise Failure(f"a node was created, or the client was disconnected: {client.states}")
    return f"{', '.join(library.WRITES)}: {error}"


def retries_are_slowed(site):
    """Curator's PersistentNode repeats a rejected create without a pause, so the read port must delay its replies."""
    site.admin("sjc")
    route = site.route("sjc")
    client = site.client(Curator, route)
    start = time.monotonic()
    client.start("PersistentNode", f"{site.path('sjc')}/node")
    prepare("the create is repeated", lambda: route.front.writes > 1)
    time.sleep(SESSION_TIMEOUT)
    writes = route.front.writes
    seconds = seconds_since(start)
    figures = f"{writes} writes in {seconds:.1f} s"
    # The delay reaches half a second at the eighth write.
    if writes > 8 + 2 * seconds or len(client.states) > 1:
        raise Failure(f"{figures}; {client.states}")
    return figures


def take_lock(client, path):
    if not client.zk.Lock(path).acquire(timeout=sites.SETUP_TIMEOUT):
        raise SetupError(f"cannot acquire {path}")


def contend(site, client, path):
    """Lets `client` wait for a lock. Returns an event that is set when it holds the lock."""
    is_holder = threading.Event()
    is_over = threading.Event()
    site.callback(is_over.set)

    def acquire():
        lock = client.zk.Lock(path)
        while not is_holder.is_set() and not is_over.wait(0.1):
            # The cell may be down for a moment.
            with contextlib.suppress(KazooException):
                if lock.acquire():
                    is_holder.set()

    threading.Thread(target=acquire, daemon=True).start()
    return is_holder


def expect_one_holder(first, second, second_is_holder, duration):
    """Fails if `first` and `second` are both connected lock holders at any time within `duration`."""

    def both_hold():
        return second_is_holder.is_set() and second.is_connected() and first.is_connected_with_first_session()

    start = time.monotonic()
    if wait_until(both_hold, duration):
        raise Failure(f"two CONNECTED lock holders after {seconds_since(start):.1f} s")


def describe_holder(client):
    return "LOST" if client.has_lost_session() else client.states[-1][1]


def bulk_reader_delays_nobody(site):
    """A client that fills a slow link delays neither another client's event nor a lock holder's reconnect."""
    directory = site.path(site.own_cell)
    admin = site.admin(site.own_cell).zk
    paths = [admin.create(f"{directory}/big-{number}", bytes(BULK_NODE_BYTES)) for number in range(BULK_NODES)]
    watched_path = admin.create(f"{directory}/watched")
    route = site.route(site.own_cell)
    reader = site.client(Kazoo, route)
    watcher = site.client(Kazoo, route)
    event_times = []
    watcher.zk.get(watched_path, lambda _event: event_times.append(time.monotonic()))
    holder = site.writer(route)
    take_lock(holder, f"/{site.name}/lock")

    route.links[site.own_cell].throttle(BULK_BYTES_PER_SECOND)
    bulk_start = time.monotonic()
    reads = [reader.zk.get_async(path) for path in paths]
    time.sleep(1)
    start = time.monotonic()
    admin.set(watched_path, b"changed")
    route.writer_front.cut()
    timeout = 3 * BULK_NODES * BULK_NODE_BYTES / BULK_BYTES_PER_SECOND
    if not wait_until(lambda: "CONNECTED" in holder.states_since(start), timeout):
        raise Failure(f"no reconnect within {timeout:.0f} s")
    reconnect_delay = seconds_since(start)
    if not wait_until(lambda: event_times, timeout):
        raise Failure(f"no event within {timeout:.0f} s")
    event_delay = event_times[0] - start
    wait_until(reads[-1].ready, timeout)

    complete = sum(read.successful() for read in reads)
    has_lock = not holder.has_lost_session() and admin.get_children(f"{directory}/lock")
    figures = (
        f"event after {event_delay:.1f} s, reconnect after {reconnect_delay:.1f} s, "
        f"lock {'kept' if has_lock else 'lost'}; {complete} of {BULK_NODES} reads in {seconds_since(bulk_start):.1f} s"
    )
    for path in paths:
        admin.delete(path)
    if max(event_delay, reconnect_delay) > BULK_MAX_DELAY or not has_lock or complete < BULK_NODES:
        raise Failure(figures)
    return figures


def one_holder_after_restore(site):
    """A holder does not resume on a server that was restored from files older than its lock."""
    directory = f"/{site.name}"
    admin = site.admin(site.own_cell)
    route = site.route(site.own_cell)
    holder = site.writer(route)
    # The copy must contain the holder's session.
    holder.own(f"{directory}/owned")
    sites.copy_server_files(site.own_cell)
    # A server refuses a client only until its own zxid has caught up.
    for _ in range(1000):
        admin.zk.set(site.path(site.own_cell), b"")
    admin.close()
    take_lock(holder, f"{directory}/lock")

    sites.restart_server_from_copy(site.own_cell)
    # This waits until the server is up.
    site.admin(site.own_cell)
    contender = site.writer(route)
    contender_is_holder = contend(site, contender, f"{directory}/lock")
    if not contender_is_holder.wait(3 * SESSION_TIMEOUT):
        raise Failure("the second client has not acquired the free lock")
    expect_one_holder(holder, contender, contender_is_holder, 1.5 * SESSION_TIMEOUT)
    return f"one holder; the first is {describe_holder(holder)}"


def locked_out_holder_loses_lock(site):
    """The lock of a client that cannot resume at any of three gateways is freed within three session timeouts."""
    contender = site.admin("nyc")
    routes = [site.route("nyc") for _ in range(3)]
    holder = site.writer(*routes)
    take_lock(holder, f"/{site.name}/lock")
    contender_is_holder = contend(site, contender, f"{site.path('nyc')}/lock")

    for route in routes:
        route.links["nyc"].hang_new_connections()
    start = time.monotonic()
    routes[0].writer_front.cut()
    if not contender_is_holder.wait(3 * SESSION_TIMEOUT):
        raise Failure(f"still held after {3 * SESSION_TIMEOUT} s; the holder is {describe_holder(holder)}")
    freed = seconds_since(start)
    expect_one_holder(holder, contender, contender_is_holder, SESSION_TIMEOUT / 2)
    return f"freed after {freed:.1f} s; the first holder is {describe_holder(holder)}"


def wildcard_lists_healthy_cells(site):
    """With some of many cells frozen, `zk ls` with a wildcard lists exactly the healthy cells."""
    root = site.path(site.own_cell)
    admin = site.admin(site.own_cell).zk
    admin.ensure_path(f"{root}/x/child")
    admin.ensure_path(f"{root}/warm-up/child")
    server = sites.SERVERS[site.own_cell]
    cells = {f"c{number:03}": {"addrs": server, "root": root} for number in range(CELLS)}
    spacing = CELLS // FROZEN_CELLS
    frozen = set(list(cells)[spacing // 2 :: spacing])
    healthy = set(cells) - frozen
    # Healthy cells get no relay. On a busy machine, so many relays would reply too late for them to count as healthy.
    links = {name: site.relay(server) for name in frozen}
    for name, link in links.items():
        cells[name]["addrs"] = link.address
    if site.is_direct:
        options = ["--config", site.write_config(cells), "--local-cell", "c000"]
    else:
        _, address, _ = site.start_gateway(cells, "c000")
        options = ["--server", address]

    def listed_cells(name):
        command = [sites.ZK, *options, "ls", f"/zk/*/{name}"]
        result = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=site.log, text=True, env=sites.ZK_ENVIRONMENT, timeout=90
        )
        return set(re.findall(rf"^/zk/(c\d+)/{name}:\nchild$", result.stdout, re.MULTILINE))

    # This reads another node, so that no cache can reply for a frozen cell.
    prepare("all cells are listed", lambda: listed_cells("warm-up") == set(cells))
    for link in links.values():
        link.stall()
    start = time.monotonic()
    listed = listed_cells("x")
    figures = (
        f"{len(listed & healthy)} of {len(healthy)} healthy and {len(listed & frozen)} frozen cells "
        f"listed in {seconds_since(start):.1f} s"
    )
    if listed != healthy:
        raise Failure(figures)
    return figures


BOTH_SIDES = ("direct", "gateway")
WATCHERS = {
    "DataWatch": (Kazoo, "DataWatch"),
    "NodeCache": (Curator, "NodeCache"),
    "CuratorCache": (Curator, "CuratorCache"),
}
CACHE_SETS = {
    "Kazoo-before": (Kazoo, "before"),
    "Kazoo-during": (Kazoo, "during"),
    "Curator-before": (Curator, "before"),
    "Curator-during": (Curator, "during"),
}
WRITE_ERRORS = {
    "Kazoo": (Kazoo, "NotReadOnlyCallError"),
    "Curator": (Curator, "NotReadOnlyException"),
    "zkCli": (ZkCli, "Not a read-only call"),
}

# Each scenario has its sides, and the name and the arguments of each variant.
SCENARIOS = {
    watcher_moves: (BOTH_SIDES, WATCHERS),
    watcher_is_notified: (BOTH_SIDES, WATCHERS),
    caches_recover: (BOTH_SIDES, CACHE_SETS),
    caches_outlive_a_gateway: (("gateway",), {"Kazoo": (Kazoo,), "Curator": (Curator,), "zkCli": (ZkCli,)}),
    caches_on_a_missing_path: (BOTH_SIDES, {"Kazoo": (Kazoo,), "Curator": (Curator,)}),
    writes_fail_at_once: (("gateway",), WRITE_ERRORS),
    retries_are_slowed: (("gateway",), {"PersistentNode": ()}),
    bulk_reader_delays_nobody: (BOTH_SIDES, {"Kazoo": ()}),
    one_holder_after_restore: (BOTH_SIDES, {"Kazoo": ()}),
    locked_out_holder_loses_lock: (BOTH_SIDES, {"Kazoo": ()}),
    wildcard_lists_healthy_cells: (BOTH_SIDES, {"zk": ()}),
}

# These mostly wait, disturb no server and have generous time limits, so two of them run at a time.
OVERLAPPING = {
    caches_recover,
    caches_outlive_a_gateway,
    caches_on_a_missing_path,
    writes_fail_at_once,
    retries_are_slowed,
    locked_out_holder_loses_lock,
}


def run(scenario, variant, side, arguments):
    """Returns the line that reports one run."""
    with Site(f"{scenario.__name__}-{variant}-{side}", side) as site:
        try:
            figures = scenario(site, *arguments)
            verdict = "PASS"
        except Failure as failure:
            figures = str(failure)
            verdict = "FAIL"
        except Exception as error:
            traceback.print_exc(file=site.log)
            figures = f"the run broke off: {error!r}"
            verdict = "FAIL"
    return f"{verdict}  {scenario.__name__:29}  {variant:14}  {side:7}  {figures}"


def run_all_variants(scenario):
    """Prints a line for each run of `scenario`, and returns whether all have passed."""
    sides, variants = SCENARIOS[scenario]
    with ThreadPoolExecutor(len(sides) * len(variants)) as pool:
        runs = []
        for variant, arguments in variants.items():
            for side in sides:
                runs.append(pool.submit(run, scenario, variant, side, arguments))
        lines = [future.result() for future in runs]
    print("\n".join(lines) + "\n", end="", flush=True)
    return all(line.startswith("PASS") for line in lines)


def log_thread_error(error):
    """Keeps the errors of Kazoo's recipes, which die in their own threads, out of the results."""
    with (sites.LOGS / "threads.log").open("a") as log:
        traceback.print_exception(error.exc_type, error.exc_value, error.exc_traceback, file=log)


def main():
    by_name = {scenario.__name__: scenario for scenario in SCENARIOS}
    names = sys.argv[1:] or list(by_name)
    for name in names:
        if name not in by_name:
            print(f"outages: no scenario is called {name}; choose from {', '.join(by_name)}", file=sys.stderr)
            return 2
    threading.excepthook = log_thread_error
    sites.create_cell_roots()
    scenarios = [by_name[name] for name in names]
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(run_all_variants, [scenario for scenario in scenarios if scenario in OVERLAPPING]))
    results += [run_all_variants(scenario) for scenario in scenarios if scenario not in OVERLAPPING]
    if all(results):
        return 0
    print(f"outages: a scenario has failed; the logs are in {sites.LOGS}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    # A normal exit would wait for Kazoo clients that are still retrying.
    os._exit(main())
