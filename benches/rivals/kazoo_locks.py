"""Lock recipes of Kazoo for comparisons. `CuratorLocks.java` has the same commands for Curator.

    kazoo_locks.py SERVERS [SESSION_MS]

SERVERS is a connect string, and SESSION_MS the session timeout, 30000 by default. Each line of standard input is a
command whose words contain no spaces. The reply is one line of JSON on standard output, always with "did", the name of
the command. Some commands print a line with "event" before, and continue when they have read a line. At the end of the
input all sessions are closed.

Commands do not delete the nodes of their PATH. The caller gives each command a new path, or one path to all that
share a recipe, and deletes them later. All times exclude the pipe and the connect. The first command of a kind is slow,
especially in a virtual machine that has not compiled it yet, so run a small one before.

    version
        "library", "version"
    exists PATH
        Reads until a server replies, if need be in a new session. "session", the session id
    cycles PATH N
        One client acquires and releases a lock without competition. "seconds", "per_second"
    handover PATH CLIENTS N
        Clients with a session and a thread each pass a lock on N times. From just before the release to just after the
        next acquire: "p50_us", "p99_us", "mean_us", "max_us"; "seconds", "per_second", "overlaps"
    rwlock PATH READERS WRITERS N|SECONDSs
        Clients of one read-write lock, until N acquisitions, or for a time (`3s`). "seconds",
        "reads_per_second", "writes_per_second", "reads", "writes", "max_read_wait_us", "max_write_wait_us", "overlaps"
    barrier PATH PARTIES
        Clients pass a double barrier. "enter_us" is the time from the first call of enter to its last return, and
        "leave_us" is the same for leave; "seconds"; "early" counts returns of enter before all clients had called it
    meet PATH PARTIES
        One party of a double barrier with parties in other processes. Event "entered" (with "enter_us"), then leave.
        "leave_us"
    set PATH; unset PATH; wait PATH
        A barrier: sets it, unsets it, waits until it is unset. "seconds"
    contend PATH N FILE [lock|read|write] [PATTERN…]
        One of several clients that increment the number in FILE. Event "ready" (with "client") when there is a session. Then
        N times: acquire; `lock` and `write` read the number, sleep up to 1 ms and write the next one, `read` checks that it
        does not change; append a line to FILE.log: {"client", "kind", "start", "end", "value"}, with the times of the hold
        in ns of CLOCK_MONOTONIC; release. "seconds", "max_wait_us", "changed" (reads in which the number changed).
        A PATTERN is the text before the number in the nodes of other libraries, such as `lock-`.
    hold PATH [lock|read|write] [PATTERN…]
        Event "acquired" (with "node", "wait_us"), then release. "held_us"
    permit PATH LIMIT
        Acquires a permit of a semaphore. Event "acquired", then release
    permits PATH LIMIT N HOLD_MS
        One client acquires a permit N times, and holds it for HOLD_MS each time. "per_second"; "holds", a text with the
        start and the end of each hold in ns of CLOCK_MONOTONIC, empty if HOLD_MS is 0
    cache PATH
        Reads all nodes at and below PATH into a cache. "seconds" until it is complete
    pause-writer PATH FILE [lost|suspended]
        Only for Kazoo. Tests stop and continue the process with signals. Event "ready" (with "client"). Acquires the lock
        again and again. While it assumes that it holds the lock, it appends a line to FILE every 5 ms: {"ns", "pid", "czxid"},
        with the time of CLOCK_BOOTTIME and the czxid of its node. It assumes that while `is_acquired`, until Kazoo's listener
        reports LOST, or SUSPENDED. Event "running" meanwhile, then it ends. "lines", "acquired", "lost"

"overlaps" counts clients that held a lock beside others against its rules. An error has the reply {"did", "error"}. If
threads may still be running then, the process exits, too.
"""

import json
import logging
import math
import os
import queue
import random
import sys
import threading
import time

import kazoo.version
from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import CancelledError, ConnectionLoss, SessionExpiredError
from kazoo.recipe.cache import TreeCache, TreeEvent

import kazoo_queues

SERVERS = sys.argv[1]
SESSION_MS = int(sys.argv[2]) if len(sys.argv) > 2 else 30000
# The time limit in seconds for commands without events.
PATIENCE = 300

# Without this, Kazoo prints a line for every lost connection.
logging.getLogger("kazoo").addHandler(logging.NullHandler())

clients = []


class Stuck(Exception):
    """Threads that cannot be stopped are still running."""


def say(**fields):
    print(json.dumps(fields), flush=True)


def event(did, name, **more):
    say(did=did, event=name, **more)
    sys.stdin.readline()


def sessions(count):
    """Returns `count` clients of this process. Missing ones connect concurrently."""
    started = []
    while len(clients) < count:
        client = KazooClient(hosts=SERVERS, timeout=SESSION_MS / 1000)
        started.append(client.start_async())
        clients.append(client)
    for connected in started:
        if not connected.wait(30):
            raise Stuck(f"no session at {SERVERS} after 30 s")
    return clients[:count]


def together(tasks, patience=PATIENCE):
    """Runs each task in a thread, all from the same time on. Returns the duration of the slowest one in seconds."""
    gate = threading.Barrier(len(tasks) + 1)
    done = queue.Queue()

    def run(task):
        gate.wait()
        try:
            task()
            done.put(None)
        except Exception as why:
            done.put(why)

    for task in tasks:
        threading.Thread(target=run, args=(task,), daemon=True).start()
    gate.wait()
    start = time.monotonic()
    for _ in tasks:
        try:
            failure = done.get(timeout=max(0, start + patience - time.monotonic()))
        except queue.Empty:
            raise Stuck(f"not done after {patience} s") from None
        if failure:
            # The other threads may wait for this one forever.
            raise Stuck(f"{type(failure).__name__}: {failure}")
    return time.monotonic() - start


def recipe(client, path, kind, patterns=()):
    make = {"lock": client.Lock, "read": client.ReadLock, "write": client.WriteLock}[kind]
    return make(path, f"kazoo-{os.getpid()}", extra_lock_patterns=patterns)


def us(ns):
    return round(ns / 1000, 1)


def rank(ordered, part):
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)]


class Inside:
    """The clients that hold the lock now, by the clock of this process."""

    def __init__(self):
        self.mutex = threading.Lock()
        self.readers = self.writers = self.overlaps = 0

    def enter(self, writes):
        with self.mutex:
            if self.writers or (writes and self.readers):
                self.overlaps += 1
            self.writers += writes
            self.readers += not writes

    def exit(self, writes):
        with self.mutex:
            self.writers -= writes
            self.readers -= not writes


def version():
    return {"library": "kazoo", "version": kazoo.version.__version__}


def exists(path):
    (client,) = sessions(1)
    while True:
        try:
            client.exists(path)
            return {"session": client.client_id[0]}
        except (ConnectionLoss, SessionExpiredError):
            time.sleep(0.01)


def cycles(path, count):
    count = int(count)
    # One object for all cycles. A new one would check the directory each time.
    lock = recipe(*sessions(1), path, "lock")
    start = time.monotonic()
    for _ in range(count):
        lock.acquire()
        lock.release()
    seconds = time.monotonic() - start
    return {"seconds": seconds, "per_second": count / seconds}


def handover(path, members, count):
    count = int(count)
    took, inside = [], Inside()
    # Protected by the lock.
    released = None

    def pass_on(lock):
        nonlocal released
        while True:
            lock.acquire()
            now = time.monotonic_ns()
            inside.enter(True)
            over = len(took) >= count
            if not over and released is not None:
                took.append(now - released)
            inside.exit(True)
            released = time.monotonic_ns()
            lock.release()
            if over:
                return

    tasks = [
        lambda lock=recipe(client, path, "lock"): pass_on(lock) for client in sessions(int(members))
    ]
    seconds = together(tasks)
    took.sort()
    return {
        "p50_us": us(rank(took, 0.5)),
        "p99_us": us(rank(took, 0.99)),
        "mean_us": us(sum(took) / len(took)),
        "max_us": us(took[-1]),
        "seconds": seconds,
        "per_second": count / seconds,
        "overlaps": inside.overlaps,
    }


def rwlock(path, readers, writers, limit):
    readers, writers = int(readers), int(writers)
    all_clients = sessions(readers + writers)
    # A time limit, or a number of acquisitions.
    for_a_time = limit.endswith("s")
    until = time.monotonic() + float(limit[:-1]) if for_a_time else math.inf
    most = math.inf if for_a_time else int(limit)
    inside, mutex = Inside(), threading.Lock()
    done, longest = {False: 0, True: 0}, {False: 0, True: 0}

    def work(lock, writes):
        while time.monotonic() < until and done[False] + done[True] < most:
            start = time.monotonic_ns()
            lock.acquire()
            waited = time.monotonic_ns() - start
            inside.enter(writes)
            with mutex:
                done[writes] += 1
                longest[writes] = max(longest[writes], waited)
            inside.exit(writes)
            lock.release()

    tasks = []
    for n, client in enumerate(all_clients):
        lock = recipe(client, path, "read" if n < readers else "write")
        tasks.append(lambda lock=lock, writes=n >= readers: work(lock, writes))
    seconds = together(tasks)
    return {
        "seconds": seconds,
        "reads_per_second": done[False] / seconds,
        "writes_per_second": done[True] / seconds,
        "reads": done[False],
        "writes": done[True],
        "max_read_wait_us": us(longest[False]),
        "max_write_wait_us": us(longest[True]),
        "overlaps": inside.overlaps,
    }


def barrier(path, parties):
    parties = int(parties)
    enter, entered, leave, left = [], [], [], []
    # No party leaves before all have entered, as in Curator's version.
    all_in = threading.Barrier(parties)

    def pass_through(barrier):
        enter.append(time.monotonic_ns())
        barrier.enter()
        entered.append(time.monotonic_ns())
        # `enter` does not report exceptions.
        if not barrier.participating:
            raise RuntimeError("not entered")
        all_in.wait()
        leave.append(time.monotonic_ns())
        barrier.leave()
        left.append(time.monotonic_ns())

    tasks = []
    for n, client in enumerate(sessions(parties)):
        own = client.DoubleBarrier(path, parties, identifier=f"kazoo-{os.getpid()}-{n}")
        tasks.append(lambda own=own: pass_through(own))
    seconds = together(tasks)
    return {
        "enter_us": us(max(entered) - min(enter)),
        "leave_us": us(max(left) - min(leave)),
        "seconds": seconds,
        "early": sum(1 for moment in entered if moment < max(enter)),
    }


def meet(path, parties):
    own = sessions(1)[0].DoubleBarrier(path, int(parties), identifier=f"kazoo-{os.getpid()}")
    start = time.monotonic_ns()
    own.enter()
    if not own.participating:
        raise RuntimeError("not entered")
    event("meet", "entered", enter_us=us(time.monotonic_ns() - start))
    start = time.monotonic_ns()
    own.leave()
    return {"leave_us": us(time.monotonic_ns() - start)}


def set_barrier(path):
    return timed(sessions(1)[0].Barrier(path).create)


def unset_barrier(path):
    return timed(sessions(1)[0].Barrier(path).remove)


def wait_barrier(path):
    return timed(sessions(1)[0].Barrier(path).wait)


def timed(call):
    start = time.monotonic()
    call()
    return {"seconds": time.monotonic() - start}


def cache(path):
    complete = threading.Event()
    nodes = TreeCache(sessions(1)[0], path)
    nodes.listen(lambda event: event.event_type == TreeEvent.INITIALIZED and complete.set())
    start = time.monotonic()
    nodes.start()
    if not complete.wait(PATIENCE):
        raise Stuck(f"not complete after {PATIENCE} s")
    seconds = time.monotonic() - start
    nodes.close()
    return {"seconds": seconds}


def number_in(file):
    with open(file, encoding="ascii") as input:
        return int(input.read() or 0)


def contend(path, count, file, kind="lock", *patterns):
    label = f"kazoo-{os.getpid()}"
    lock = recipe(*sessions(1), path, kind, patterns)
    longest = changed = 0
    event("contend", "ready", client=label)
    start = time.monotonic()
    for _ in range(int(count)):
        asked = time.monotonic_ns()
        lock.acquire()
        held = time.monotonic_ns()
        longest = max(longest, held - asked)
        try:
            value = number_in(file)
            time.sleep(random.random() / 1000)
            if kind == "read":
                changed += number_in(file) != value
            else:
                value += 1
                with open(file, "w", encoding="ascii") as output:
                    output.write(f"{value}\n")
            line = {"client": label, "kind": kind, "start": held, "end": time.monotonic_ns(), "value": value}
            with open(f"{file}.log", "a", encoding="ascii") as log:
                log.write(json.dumps(line) + "\n")
        finally:
            lock.release()
    return {"seconds": time.monotonic() - start, "max_wait_us": us(longest), "changed": changed}


def hold(path, kind="lock", *patterns):
    lock = recipe(*sessions(1), path, kind, patterns)
    asked = time.monotonic_ns()
    lock.acquire()
    held = time.monotonic_ns()
    event("hold", "acquired", node=lock.node, wait_us=us(held - asked))
    held_for = time.monotonic_ns() - held
    lock.release()
    return {"held_us": us(held_for)}


def permit(path, limit):
    with sessions(1)[0].Semaphore(path, f"kazoo-{os.getpid()}", int(limit)):
        event("permit", "acquired")
    return {}


def permits(path, limit, count, hold_ms):
    count, hold_ms, holds = int(count), int(hold_ms), []
    semaphore = sessions(1)[0].Semaphore(path, f"kazoo-{os.getpid()}", int(limit))
    start = time.monotonic()
    for _ in range(count):
        with semaphore:
            if hold_ms:
                holds.append(time.monotonic_ns())
                time.sleep(hold_ms / 1000)
                holds.append(time.monotonic_ns())
    return {"per_second": count / (time.monotonic() - start), "holds": " ".join(map(str, holds))}


def pause_writer(path, file, until="lost"):
    ends = {"lost": [KazooState.LOST], "suspended": [KazooState.LOST, KazooState.SUSPENDED]}[until]
    (client,) = sessions(1)
    lock = recipe(client, path, "lock")
    interrupted, over = threading.Event(), threading.Event()
    done = {"lines": 0, "acquired": 0, "lost": 0}

    def listen(state):
        if state in ends:
            interrupted.set()

    def write():
        out = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        while not over.is_set():
            try:
                lock.acquire()
            except CancelledError:
                break
            # In this order: if the session has ended before, the node is gone. If it ends later, the listener reports it.
            interrupted.clear()
            stat = client.retry(client.exists, f"{path}/{lock.node}")
            if stat:
                done["acquired"] += 1
                while lock.is_acquired and not interrupted.is_set() and not over.is_set():
                    ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
                    line = {"ns": ns, "pid": os.getpid(), "czxid": stat.czxid}
                    os.write(out, (json.dumps(line) + "\n").encode())
                    done["lines"] += 1
                    time.sleep(0.005)
                done["lost"] += interrupted.is_set()
            lock.release()
        os.close(out)

    def end():
        event("pause-writer", "running")
        over.set()
        # This is a waiter's node, not the holder's.
        lock.cancel()

    client.add_listener(listen)
    event("pause-writer", "ready", client=f"kazoo-{os.getpid()}")
    # The caller decides how long.
    together([write, end], threading.TIMEOUT_MAX)
    client.remove_listener(listen)
    return done


COMMANDS = {
    "version": version,
    "exists": exists,
    "cycles": cycles,
    "handover": handover,
    "rwlock": rwlock,
    "barrier": barrier,
    "meet": meet,
    "set": set_barrier,
    "unset": unset_barrier,
    "wait": wait_barrier,
    "contend": contend,
    "hold": hold,
    "permit": permit,
    "permits": permits,
    "cache": cache,
    "pause-writer": pause_writer,
}

for words in map(str.split, iter(sys.stdin.readline, "")):
    if not words:
        continue
    name, *arguments = words
    try:
        if name in kazoo_queues.COMMANDS:
            say(did=name, **kazoo_queues.COMMANDS[name](sessions(1)[0], *arguments))
            continue
        if name not in COMMANDS:
            raise ValueError("no such command")
        say(did=name, **COMMANDS[name](*arguments))
    except Exception as why:
        say(did=name, error=f"{type(why).__name__}: {why}")
        if isinstance(why, Stuck):
            os._exit(1)

for client in clients:
    client.stop()
    client.close()
