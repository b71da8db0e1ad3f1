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
        next acquire: "p50_us"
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

An error has the reply {"did", "error"}. If threads may still be running then, the process exits, too.
"""

import json
import logging
import os
import queue
import random
import sys
import threading
import time

import kazoo.version
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, SessionExpiredError

import kazoo_fleet
import kazoo_queues
import kazoo_round_trips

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


def together(tasks):
    """Runs each task in a thread, all from the same time on."""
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
            failure = done.get(timeout=max(0, start + PATIENCE - time.monotonic()))
        except queue.Empty:
            raise Stuck(f"not done after {PATIENCE} s") from None
        if failure:
            # The other threads may wait for this one forever.
            raise Stuck(f"{type(failure).__name__}: {failure}")


def recipe(client, path, kind, patterns=()):
    make = {"lock": client.Lock, "read": client.ReadLock, "write": client.WriteLock}[kind]
    return make(path, f"kazoo-{os.getpid()}", extra_lock_patterns=patterns)


def us(ns):
    return round(ns / 1000, 1)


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
    took = []
    # Protected by the lock.
    released = None

    def pass_on(lock):
        nonlocal released
        while True:
            lock.acquire()
            now = time.monotonic_ns()
            over = len(took) >= count
            if not over and released is not None:
                took.append(now - released)
            released = time.monotonic_ns()
            lock.release()
            if over:
                return

    tasks = [
        lambda lock=recipe(client, path, "lock"): pass_on(lock) for client in sessions(int(members))
    ]
    together(tasks)
    return {"p50_us": us(sorted(took)[len(took) // 2])}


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


def round_trips(operation, top):
    return kazoo_round_trips.run(SERVERS, event, operation, top)


def fleet(kind, path, count, spread_ms):
    return kazoo_fleet.run(sessions, kind, path, int(count), int(spread_ms))


COMMANDS = {
    "version": version,
    "exists": exists,
    "cycles": cycles,
    "handover": handover,
    "meet": meet,
    "set": set_barrier,
    "unset": unset_barrier,
    "wait": wait_barrier,
    "contend": contend,
    "hold": hold,
    "permit": permit,
    "permits": permits,
    "round-trips": round_trips,
    "fleet": fleet,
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
