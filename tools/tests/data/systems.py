"""Tests a `zk` binary on any system, with Kazoo 2.11.0 and without a real server.

    python systems.py target/debug/zk
    python systems.py wine zk.exe
"""

import json
import logging
import os
import queue
import socket
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from kazoo.client import KazooClient
from kazoo.retry import KazooRetry

ZK = [*sys.argv[1:-1], os.path.abspath(sys.argv[-1])]
IS_WINDOWS = ZK[-1].endswith(".exe")
TIMEOUT = 60
# An expiry is part of the test.
logging.getLogger("kazoo").setLevel(logging.ERROR)


def zk(*args, code=0, stdin=b"", **variables):
    """Returns the output of a subcommand, or its errors if it is expected to fail."""
    env = {**os.environ, **variables}
    done = subprocess.run([*ZK, *args], input=stdin, capture_output=True, timeout=TIMEOUT, env=env)
    assert done.returncode == code, done
    return done.stderr if code else done.stdout


def equal(found, expected):
    assert found == expected, f"{found!r} instead of {expected!r}"


def connect(address):
    client = KazooClient(address)
    client.start(TIMEOUT)
    return client


def kazoo_has_watches_locks_and_ephemeral_nodes():
    other, events = connect(address), queue.Queue()
    other.create("/kazoo/member", b"1", ephemeral=True, makepath=True)
    equal(kazoo.get("/kazoo/member", watch=events.put)[0], b"1")
    assert other.Lock("/kazoo/lock").acquire(timeout=TIMEOUT)
    assert not kazoo.Lock("/kazoo/lock").acquire(blocking=False)
    urllib.request.urlopen(f"http://{control}/expire?session={other.client_id[0]:#x}", b"", TIMEOUT)
    equal(events.get(timeout=TIMEOUT).type, "DELETED")
    assert kazoo.Lock("/kazoo/lock").acquire(timeout=TIMEOUT)
    other.stop()
    assert "zk_znode_count" in kazoo.command(b"mntr")


def sessions_survive_a_restart():
    kazoo.create("/survivor", ephemeral=True)
    for action in ["stop", "start"]:
        urllib.request.urlopen(f"http://{control}/{action}", b"", TIMEOUT)
    until_connected = KazooRetry(max_tries=-1, deadline=TIMEOUT)
    equal(until_connected(kazoo.exists, "/survivor").ephemeralOwner, kazoo.client_id[0])


def a_port_in_use_is_not_taken_over():
    zk("test-server", "--port", address.split(":")[1], code=1)
    # ZooKeeper listens on all addresses by default. Linux, also under Wine, refuses the port by itself.
    if sys.platform != "linux":
        with socket.create_server(("", 0)) as other:
            zk("test-server", "--port", str(other.getsockname()[1]), code=1)


def subcommands_read_and_write():
    zk("touch", "-p", "/app/a")
    zk("set", "/app/a", "one")
    zk("create", "/app/b", "two")
    equal(kazoo.get("/app/a")[0], b"one")
    equal(zk("ls", "/app").split(), [b"a", b"b"])
    kazoo.set("/app/b", bytes(range(256)))
    equal(zk("cat", "/app/b"), bytes(range(256)))
    equal(json.loads(zk("--json", "stat", "/app/a"))[0]["path"], "/app/a")
    assert b"/app/a" in zk("grep", "one", "/app")
    for subcommand in ["tree", "find", "du"]:
        output = zk(subcommand, "/app")
        assert b"app" in output, f"{subcommand}: expected 'app', found {output}"
    zk("mv", "/app/b", "/app/c")
    zk("rm", "-r", "--force-top", "/app")
    equal(kazoo.exists("/app"), None)


def an_editor_changes_a_node():
    kazoo.create("/edited", b"old")
    Path("new.txt").write_bytes(b"new")
    zk("edit", "/edited", VISUAL="copy /b /y new.txt" if IS_WINDOWS else "cp new.txt")
    equal(kazoo.get("/edited")[0], b"new")


def null_data_passes_the_tunnel():
    kazoo.create("/null", None)
    zk("cp", "/null", "/null-copy")
    equal(kazoo.get("/null-copy")[0], None)


def backups_are_restored():
    kazoo.create("/saved/a/b", b"data", makepath=True)
    zk("backup", "/saved", "--output", "saved.zkb")
    zk("restore", "saved.zkb", "/from-file", "--yes")
    zk("restore", "-", "/from-pipe", "--yes", stdin=Path("saved.zkb").read_bytes())
    for copy in ["/from-file", "/from-pipe"]:
        equal(kazoo.get(copy + "/a/b")[0], b"data")
        zk("diff", "/saved", copy)
    zk("restore", "saved.zkb", "--data-dir", "data")
    equal(zk("--offline", "data", "cat", "/saved/a/b", ZK_SERVER=""), b"data")


def trees_are_copied_to_and_from_directories():
    kazoo.create("/files/a/b", b"data", makepath=True)
    zk("cp", "-r", "/files", "file:out")
    equal(Path("out/a/b").read_bytes(), b"data")
    zk("cp", "-r", "file:out", "/files-copy")
    equal(kazoo.get("/files-copy/a/b")[0], b"data")
    if IS_WINDOWS:
        kazoo.create("/files/a\\c", b"data")
        assert b"reserved" in zk("cp", "-r", "/files", "file:odd", code=1)
        assert not Path("odd/a/c").exists()
        assert b"reserved" in zk("cp", "/files/a*c", "file:out/", code=1)
        assert not Path("out/a/c").exists()
    if IS_WINDOWS or sys.platform == "darwin":
        for name in ["n", "N"]:
            kazoo.create(f"/cases/{name}", makepath=True)
        assert b"another source" in zk("cp", "/cases/*", "file:out/", code=1)


def the_server_exits_with_its_command():
    command = ["cmd", "/c", "echo %ZK_SERVER%"] if IS_WINDOWS else ["sh", "-c", "echo $ZK_SERVER"]
    # The server has the same stderr, so this waits for it.
    host, port = zk("test-server", "--port", "0", "--", *command).decode().split(":")
    with socket.socket() as probe:
        assert probe.connect_ex((host, int(port))) != 0


def a_wrapped_command_may_be_a_script():
    Path("script.cmd" if IS_WINDOWS else "script").write_text("@exit 7" if IS_WINDOWS else "#!/bin/sh\nexit 7")
    if not IS_WINDOWS:
        os.chmod("script", 0o700)
    zk("test-server", "--port", "0", "--", "./script", code=7)


def commands_run_under_a_lock_except_on_windows():
    if IS_WINDOWS:
        for line in ["lock /l -- x", "elect /l -- x", "queue work /q -- x", "gateway"]:
            (message,) = zk(*line.split(), code=2).splitlines()
            assert b"is not supported on Windows" in message, f"{line}: expected a refusal, found {message}"
        return
    zk("lock", "/lock", "--", "sh", "-c", "exit 7", code=7)
    zk("lock", "/lock", "--", "sh", "-c", "sleep 1 & exit 7", code=7)
    for is_killed in [False, True]:
        command = [*ZK, "lock", "/lock", "--", "sh", "-c", "sleep 600 & echo started; wait"]
        holder = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        equal(holder.stdout.readline(), b"started\n")
        if is_killed:
            holder.kill()
        else:
            kazoo.delete("/lock", recursive=True)
        # The pipe ends when all processes have exited.
        holder.communicate(timeout=TIMEOUT)
        equal(holder.returncode, -9 if is_killed else 4)


with tempfile.TemporaryDirectory() as directory:
    flags = ["--port", "0", "--control", "127.0.0.1:0"]
    server = subprocess.Popen([*ZK, "test-server", *flags], stdout=subprocess.PIPE, text=True)
    start = os.getcwd()
    try:
        os.chdir(directory)
        address, control = (server.stdout.readline().split()[-1] for _ in range(2))
        os.environ["ZK_SERVER"] = address
        kazoo = connect(address)
        for test in [
            kazoo_has_watches_locks_and_ephemeral_nodes,
            sessions_survive_a_restart,
            a_port_in_use_is_not_taken_over,
            subcommands_read_and_write,
            an_editor_changes_a_node,
            null_data_passes_the_tunnel,
            backups_are_restored,
            trees_are_copied_to_and_from_directories,
            the_server_exits_with_its_command,
            a_wrapped_command_may_be_a_script,
            commands_run_under_a_lock_except_on_windows,
        ]:
            test()
            print("ok", test.__name__, flush=True)
        kazoo.stop()
    finally:
        os.chdir(start)
        server.kill()
        server.wait()
