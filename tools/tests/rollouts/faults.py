"""The rounds of tools/tests/long.d/rollouts.

Each round changes or deletes a subtree in two cells, or moves it, and rolls that back.

A cell takes several transactions. In the end, a node must have its rival's data if the rival wrote it, and otherwise
its first data. In between, each cell must be as the report says.
"""

import collections
import contextlib
import json
import os
import pty
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from relay import Relay

RUN, ROUNDS, SEED = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
CELLS = ["nyc", "sjc"]
NODES = 30
LOSS = 0.01
counts = collections.Counter()


def zk(*words, kill_after=None):
    """Returns the exit code, and the outcome of each cell unless zk got a signal or stopped before its first write."""
    process = subprocess.Popen(
        ["env", "--default-signal", "zk", *words, "--yes", "--json"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    try:
        output, _ = process.communicate(timeout=kill_after or 120)
    except subprocess.TimeoutExpired:
        process.send_signal(random.choice([signal.SIGINT, signal.SIGTERM, signal.SIGKILL]))
        process.communicate(timeout=120)
        assert kill_after, f"{words} hangs"
        counts["signals"] += 1
        return process.returncode, {}
    rows = [row for row in json.loads(output or "[]") if row["action"] != "keep"]
    # A cell's outcome is the most severe outcome of its edits.
    order = ["unchanged", "rolled back", "changed", "unknown"]
    rows.sort(key=lambda row: order.index(row["outcome"]))
    return process.returncode, {row["cell"]: row["outcome"] for row in rows}


def undo_on_terminal(change_id):
    """Confirms an undo, which then also restores the nodes that an earlier one may have restored."""
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"y\ny\n")
    process = subprocess.Popen(["zk", "undo", change_id], stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    # Linux reports the end of a terminal's output as an error.
    with contextlib.suppress(OSError):
        while os.read(keyboard, 65536):
            pass
    os.close(keyboard)
    return process.wait(timeout=120)


def journal():
    return json.loads(subprocess.check_output(["zk", "undo", "--list", "--json"]))


def read(client, top):
    names = client.get_children(top) if client.exists(top) else []
    return {name: client.get(f"{top}/{name}")[0] for name in names}


def one_round(clients, number, seconds):
    """Returns how long the change took, or `seconds`, which is how long the last one took."""
    top = f"/rollouts-{SEED}/r{number}"
    os.environ["ZK_JOURNAL"] = str(RUN / f"journal-{number}")
    first = {f"n{n}{'x' * 5000}": json.dumps({"n": n, "pool": 1}).encode() for n in range(NODES)}
    for client in clients.values():
        client.ensure_path(top)
        for name, data in first.items():
            client.create(f"{top}/{name}", data)
    rivals = {cell: {} for cell in CELLS}

    def rival():
        cell, name = random.choice(CELLS), random.choice(list(first))
        try:
            clients[cell].set(f"{top}/{name}", b'{"rival": true}')
            rivals[cell][name] = b'{"rival": true}'
        except NoNodeError:
            pass

    copy = f"{top}-moved"
    move = ["mv", f"/zk/nyc{top}", f"/zk/sjc{copy}"]
    waves = ["--waves", "1"]
    words = random.choice([["rm", "-r", f"/zk/*{top}", *waves], ["patch", f"/zk/*{top}/*", "pool=2", *waves], move])
    counts[words[0]] += 1
    started = time.monotonic()
    timer = threading.Timer(random.uniform(0, 2 * seconds), rival)
    timer.start()
    code, report = zk(*words, kill_after=random.choice([None, random.uniform(0.01, seconds)]))
    if report:
        seconds = time.monotonic() - started
    timer.join()
    if words == move:
        assert read(clients["sjc"], copy) | read(clients["nyc"], top) == first | rivals["nyc"], (number, report)
        report.pop("sjc", None)
    for cell, outcome in report.items():
        counts[outcome] += 1
        assert code != 0 or outcome == "changed", (number, cell, outcome)
        own = {name: data for name, data in read(clients[cell], top).items() if name not in rivals[cell]}
        old = [name for name, data in own.items() if data == first[name]]
        if outcome in ("unchanged", "rolled back"):
            assert len(old) == NODES - len(rivals[cell]), (number, cell, outcome)
        elif outcome == "changed" and not rivals[cell]:
            assert not old, (number, cell, outcome)
    # A change that has written nothing is not in the journal.
    change_id = next((change["change"] for change in journal()), "1-000000")
    code, _ = zk("undo", change_id, kill_after=random.uniform(0.01, seconds))
    for _ in range(10):
        # An exit code of 0 is trusted, so a false one fails the checks below.
        states = [change["state"] for change in journal() if change["change"] == change_id]
        if code == 0 or all(state.endswith("rolled back") for state in states):
            break
        code = undo_on_terminal(change_id) if code == 3 else zk("undo", change_id)[0]
    counts[f"undo exits with {code}"] += 1
    for cell, client in clients.items():
        counts["rival writes"] += len(rivals[cell])
        found = read(client, top)
        # A rival that was faster than the plan has its node patched, and then restored.
        assert found == first | rivals[cell], (number, cell, journal())
    assert not clients["sjc"].exists(copy), (number, journal())
    return seconds


def main():
    print(f"seed {SEED}")
    random.seed(SEED)
    addresses = json.loads((RUN / "zk_client.json").read_text())
    relays = {cell: Relay(addresses[cell].split(",")[0], loss=LOSS) for cell in CELLS}
    config = {cell: {"addrs": relay.address, "root": "/"} for cell, relay in relays.items()}
    (RUN / "lossy.json").write_text(json.dumps(config))
    os.environ["ZK_CLIENT_CONFIG"] = str(RUN / "lossy.json")
    clients = {cell: KazooClient(addresses[cell]) for cell in CELLS}
    for client in clients.values():
        client.start()
    seconds = 0.5
    for number in range(ROUNDS):
        seconds = one_round(clients, number, seconds)
    for relay in relays.values():
        counts.update(relay.losses)
    print(dict(counts))
    assert all(counts[fault] for fault in ("lost replies", "lost requests", "signals", "rival writes")), "too few rounds for all faults"


main()
