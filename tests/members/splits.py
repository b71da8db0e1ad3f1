"""Moves a cell with `zk split` between real ensembles, while Curator, Kazoo and `zk` write, watch and hold locks."""

import contextlib
import os
import shutil
import signal
import subprocess
import threading
import time
import urllib.request

from kazoo.exceptions import KazooException, NoAuthError
from kazoo.recipe.lock import Lock
from kazoo.security import make_acl, make_digest_acl
from moves import ROOT, SETTINGS, TIMEOUT, Move, client
from servers import REPOSITORY, WORK, until
from support import background, cleanups, main, test

CURATOR = "/usr/share/java/curator-recipes.jar:/usr/share/java/slf4j-nop.jar"


class Writer:
    """Creates sequential nodes with Kazoo, and remembers what was confirmed."""

    def __init__(self, address, top="", **options):
        self.kazoo = client(address, **options)
        self.top = top
        self.session = self.kazoo.client_id[0]
        self.states = []
        self.kazoo.add_listener(self.states.append)
        self.kazoo.ensure_path(f"{top}/writes")
        self.kazoo.create(f"{top}/alive-", ephemeral=True, sequence=True)
        self.confirmed = []
        self.is_running = True
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        cleanups.append(self.stop)

    def run(self):
        while self.is_running:
            try:
                path, stat = self.kazoo.create_async(f"{self.top}/writes/n-", sequence=True, include_data=True).get(40)
                self.confirmed.append((path.rsplit("/")[-1], stat.czxid))
            except (KazooException, self.kazoo.handler.timeout_exception):
                pass
            time.sleep(0.01)

    def stop(self):
        self.is_running = False
        self.thread.join(45)

    def until_it_writes(self):
        count = len(self.confirmed)
        until("a write is confirmed", lambda: len(self.confirmed) > count + 5)

    def check(self, address):
        """Checks that the servers `address` have all confirmed writes, and that the session has survived."""
        self.until_it_writes()
        self.stop()
        names, zxids = zip(*self.confirmed)
        assert list(names) == sorted(set(names)) and list(zxids) == sorted(set(zxids)), "a number went back"
        direct = client(address, auth_data=self.kazoo.auth_data)
        direct.sync("/")
        lost = set(names) - set(direct.get_children(f"{ROOT}/writes"))
        assert not lost, f"{len(lost)} confirmed writes are lost"
        assert self.kazoo.client_id[0] == self.session and "LOST" not in self.states, self.states
        direct.stop()


class Watcher:
    """Watches a node with Kazoo, through the read ports of `move`."""

    def __init__(self, move, **options):
        self.kazoo = client(move.read_ports, **options)
        self.states = []
        self.kazoo.add_listener(self.states.append)
        self.values = []
        self.kazoo.DataWatch("/zk/nyc/late", lambda data, _: self.values.append(data))

    def check(self, address):
        """Checks that a write to the servers `address` arrives, and that the session has survived."""
        client(address, auth_data=self.kazoo.auth_data).create(f"{ROOT}/late", b"written")
        until("the watcher sees the write", lambda: self.values == [None, b"written"])
        assert "LOST" not in self.states, self.states


class CuratorNamedLock(Lock):
    """Curator orders only the nodes that have `lock-` in their names."""

    _NODE_NAME = "-lock-"
    _EXCLUDE_NAMES = ["-lock-"]


class Contenders:
    """Curator and Kazoo take turns at one lock, and increment a version under it. `zk lock` takes two others."""

    def __init__(self, move):
        self.kazoo = client(move.cell_ports)
        for path in "/counter", "/watched", "/lock":
            self.kazoo.ensure_path(path)
        self.events = []
        self.kazoo.DataWatch("/watched", lambda data, _: self.events.append(data))
        self.turns = {"kazoo": [], "curator": [], "zk": []}
        self.versions, self.curator_lines = [], []
        self.is_running = True
        javac = ["java", "-m", "jdk.compiler/com.sun.tools.javac.Main", "-proc:none", "-nowarn", "-cp", CURATOR, "-d", WORK]
        subprocess.run([*javac, REPOSITORY / "tests/data/CuratorSplit.java"], check=True, stderr=subprocess.DEVNULL)
        words = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{CURATOR}:{WORK}", "CuratorSplit", move.cell_ports, str(TIMEOUT * 1000)]
        self.curator = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cleanups.append(self.curator.kill)
        self.zk = ["zk", "--server", move.cell_ports, "--session-timeout", f"{TIMEOUT}s", "lock"]
        # This one is held through the whole move.
        self.holder = background(*self.zk, "/held", "--", "sh", "-c", "echo held; exec sleep 900")
        assert self.holder.stdout.readline() == "held\n"
        self.threads = [threading.Thread(target=it, daemon=True) for it in (self.read_curator, self.run_kazoo, self.run_zk)]
        for thread in self.threads:
            thread.start()
        cleanups.append(lambda: setattr(self, "is_running", False))

    def read_curator(self):
        for line in self.curator.stdout:
            self.curator_lines.append(line.strip())
            word, value = line.split(" ", 1)
            if word == "acquired":
                start = int(value)
            elif word == "version":
                self.versions.append((start, int(value)))
            elif word == "releasing":
                self.turns["curator"].append((start, int(value)))

    def run_kazoo(self):
        lock = CuratorNamedLock(self.kazoo, "/lock")
        while self.is_running:
            self.kazoo.retry(lambda: lock.acquire())
            start = time.time() * 1000
            self.versions.append((start, self.retried(lambda: self.kazoo.set("/counter", b"")).version))
            time.sleep(0.02)
            self.turns["kazoo"].append((start, time.time() * 1000))
            self.retried(lock.release)

    def retried(self, action):
        while True:
            try:
                return action()
            except KazooException:
                time.sleep(0.05)

    def run_zk(self):
        script = 'echo "$(date +%s%3N) $ZK_TOKEN_NUMBER"; sleep 0.02; date +%s%3N'
        self.tokens = []
        while self.is_running:
            done = subprocess.run([*self.zk, "/own-lock", "--", "sh", "-c", script], capture_output=True, text=True)
            if done.returncode == 0:
                start, token, end = done.stdout.split()
                self.turns["zk"].append((int(start), int(end)))
                self.tokens.append(int(token))
            time.sleep(0.3)

    def until_all_take_turns(self):
        counts = {name: len(turns) for name, turns in self.turns.items()}
        until("all take turns", lambda: all(len(self.turns[name]) > count + 2 for name, count in counts.items()))

    def check_turns(self):
        turns = sorted(self.turns["kazoo"] + self.turns["curator"])
        # Java's clock has whole milliseconds.
        assert all(one[1] <= next_one[0] + 1 for one, next_one in zip(turns, turns[1:])), "two holders"

    def check(self):
        self.until_all_take_turns()
        self.kazoo.set("/watched", b"after")
        until("the watches fire", lambda: self.events[-1] == b"after" and "watched after" in self.curator_lines)
        self.is_running = False
        self.check_turns()
        versions = [version for _, version in sorted(self.versions)]
        assert versions == sorted(set(versions)) and self.tokens == sorted(set(self.tokens)), "a number went back"
        states = [line for line in self.curator_lines if line.startswith(("state", "failed"))]
        assert states == ["state CONNECTED", "state SUSPENDED", "state RECONNECTED"], states
        assert self.events == [b"", b"after"] and self.holder.poll() is None


def started(**options):
    move = Move(**options)
    client(move.old.address).ensure_path(ROOT)
    cleanups.pop()()
    move.start_gateways()
    return move


def put(gateway, path):
    request = urllib.request.Request(f"http://127.0.0.1:{gateway.http}/v1/zk/nyc{path}", b"x", method="PUT")
    return urllib.request.urlopen(request, timeout=30).status


@test
def clients_see_one_reconnect_and_neighbours_none():
    for old, new in (3, 3), (1, 3), (3, 1):
        move = started(old=old, new=new)
        neighbour = Writer(move.old.address, "/apps/other")
        writers = [Writer(move.cell_ports), Writer(move.cell_ports)]
        watcher = Watcher(move)
        contenders = Contenders(move)
        contenders.until_all_take_turns()
        contenders.check_turns()
        put(move.gateways[0], "/by-http")
        # Beside busy clients on two cores, three servers can need more than the default limit to start.
        print(" ", move.split("--max-pause", "15s").splitlines()[-3], flush=True)
        contenders.check()
        watcher.check(move.new.address)
        for writer in writers:
            writer.check(move.new.address)
            assert writer.states == ["SUSPENDED", "CONNECTED"], writer.states
        assert neighbour.states == []
        put(move.gateways[0], "/by-http-later")
        assert client(move.new.address).exists(f"{ROOT}/by-http-later")
        assert all("out of date" in gateway.log.read_text() for gateway in move.gateways)
        print(f"  {old} to {new} members: {sum(len(it.confirmed) for it in writers)} writes, {len(contenders.versions)} turns")
        while cleanups:
            cleanups.pop()()
        for server in move.old.servers:
            server.kill()


@test
def a_killed_run_reopens_the_cell_and_the_next_run_finishes():
    move = started(old=1, new=1)
    writer = Writer(move.cell_ports)
    hook = move.in_the_pause(lambda: running.kill())
    running = background(*move.words(before_start=hook))
    assert running.wait(200) == -signal.SIGKILL and move.state() == "paused"
    writer.until_it_writes()
    assert move.state() == "serving"
    until("the abandoned server serves", move.new.servers[0].mode)
    assert "earlier attempt" in move.split()
    writer.check(move.new.address)


@test
def a_frozen_run_cannot_commit_after_a_gateway_has_ended_its_pause():
    move = started(old=1, new=1)
    writer = Writer(move.cell_ports)

    def freeze():
        running.send_signal(signal.SIGSTOP)
        writer.until_it_writes()
        running.send_signal(signal.SIGCONT)

    running = background(*move.words("--max-pause", "4s", before_start=move.in_the_pause(freeze)))
    assert running.wait(200) == 1 and "stays on its old servers" in running.stdout.read()
    writer.check(move.old.address)


@test
def a_run_that_wakes_up_after_a_later_commit_leaves_the_new_servers_alone():
    move = started(old=1, new=1)
    new = move.new.servers[0]
    # After the rehearsal, this freezes `zk` as soon as it has seen that the files are its own.
    via = WORK / "freeze"
    via.write_text(
        f'"$@" || exit; [ -e {new.directory}/pid ] && [ ! -e {via}.done ] || exit 0\n'
        f'case "$*" in ls*/data/) touch {via}.cleaning;; ls*/version-2/) [ -e {via}.cleaning ] || exit 0\n'
        f'touch {via}.done; kill -STOP $(cat {via}.pid);; esac\n'
    )
    frozen = background(*move.words("--rehearse", "--via", f"sh {via}"))
    cleanups.append(frozen.kill)
    via.with_suffix(".pid").write_text(str(frozen.pid))
    until("the first run is frozen", via.with_suffix(".done").exists)
    move.split()
    writer = Writer(move.cell_ports)
    frozen.send_signal(signal.SIGCONT)
    assert frozen.wait(200) == 1, frozen.stdout.read()
    writer.check(move.new.address)
    assert writer.states == [] and any((new.data / "version-2").glob("snapshot.*"))


def move_with_a_frozen_gateway():
    """Checks one such move. Returns whether the gateway relayed a write to the old servers when it woke up."""
    move = started(old=1, new=1)
    frozen = move.gateways[0]
    writer = Writer(f"127.0.0.1:{frozen.port}")
    # Without ADMIN, the node stays open in the old copy. So a late write leaves a trace there.
    writer.kazoo.set_acls("/writes", [make_acl("world", "anyone", read=True, create=True, delete=True)])
    # The gateway is frozen before the last count, so only the other one reports.
    running = background(*move.words("--gateways", "1"))
    while "rehearsal:" not in running.stdout.readline():
        assert running.poll() is None
    frozen.process.send_signal(signal.SIGSTOP)
    assert running.wait(200) == 0, running.stdout.read()
    old = client(move.old.address)
    cleanups.append(old.stop)
    before = old.exists(f"{ROOT}/writes").numChildren
    frozen.process.send_signal(signal.SIGCONT)
    writer.check(move.new.address)
    is_relayed = old.exists(f"{ROOT}/writes").numChildren > before
    output = move.amend("--delete-old", code=1 if is_relayed else 0)
    assert ("written after the move" in output) == is_relayed, output
    return is_relayed


@test
def a_gateway_that_was_frozen_through_the_commit_confirms_nothing():
    # The control. No write is waiting if the signal arrives between a request and its reply.
    assert any(move_with_a_frozen_gateway() for _ in range(5)), "the gateway never relayed a late write"


@test
def a_write_that_bypasses_the_pause_stops_the_move():
    move = started(old=1, new=1)
    writer = Writer(move.cell_ports)
    direct = client(move.old.address)
    output = move.split(before_start=move.in_the_pause(lambda: direct.create(f"{ROOT}/bypass")), code=1)
    assert f"{direct.client_id[0]:#x} has written {ROOT}/bypass" in output
    writer.check(move.old.address)
    assert not (move.new.servers[0].data / "version-2").exists()


@test
def bad_input_leaves_the_cell_where_it_was():
    move = started(old=1, new=3, settings={"snapCount": 100})
    writer = Writer(move.cell_ports)
    move.run(["zk", "--server", move.cell_ports, "create", "--ttl", "1h", "/with-ttl"])
    first = move.new.servers[0]

    def refused(reason, *more):
        output = move.split(*more, code=1)
        assert reason in output.splitlines()[-1], output
        assert move.state() == "serving" and not (first.data / "version-2").exists()

    configs = [(server.directory / "zoo.cfg").read_text() for server in move.new.servers]
    for server in move.new.servers:
        server.configure([])
    refused("not one ensemble")
    for number, server in enumerate(move.new.servers):
        (server.directory / "zoo.cfg").write_text(configs[number].replace(f"server.{server.id}=", "server.9="))
    refused("not ready after")
    for number, server in enumerate(move.new.servers):
        (server.directory / "elsewhere").mkdir()
        (server.directory / "elsewhere/myid").write_text(str(server.id))
        (server.directory / "zoo.cfg").write_text(configs[number].replace("/data\n", "/elsewhere\n"))
    refused("serves another tree")
    for number, server in enumerate(move.new.servers):
        (server.directory / "zoo.cfg").write_text(configs[number])
        server.properties = []
    move.write_scripts()
    refused("extendedTypesEnabled")

    full = WORK / "full-disk"
    full.write_text('[ "$1" != df ] || exec printf "Filesystem\\n/dev/a 9000 8000 1000 89%% /\\n"\nexec "$@"\n')
    refused("give it a larger disk", "--via", f"sh {full}")
    files = move.old.servers[0].data / "version-2"
    for snapshot in sorted(files.glob("snapshot.*"), key=os.path.getmtime)[1:]:
        snapshot.unlink()
    writer.check(move.old.address)
    sorted(files.glob("log.*"), key=os.path.getmtime)[1].unlink()
    for snapshot in sorted(files.glob("snapshot.*"), key=os.path.getmtime)[1:]:
        snapshot.unlink()
    refused("are missing")


@test
def the_rehearsal_refuses_servers_that_the_clients_could_not_use():
    jaas = WORK / "jaas.conf"
    jaas.write_text('Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_app="secret"; };\n')
    sasl = [f"-Djava.security.auth.login.config={jaas}", "-Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"]
    move = started(old=1, new=1, properties=sasl)
    new = move.new.servers[0]
    # Each gateway alone would fit below the limit of 10.
    clients = [client(f"127.0.0.1:{gateway.port}") for gateway in move.gateways for _ in range(6)]
    secret = WORK / "sasl-secret"
    secret.write_text("app:secret")
    move.run(["zk", "--server", move.cell_ports, "--auth", f"sasl:{secret}", "ls", "/"])

    def rehearse(code, **settings):
        new.settings |= {**SETTINGS, **settings}
        new.configure([])
        move.write_scripts()
        return move.split("--rehearse", code=code)

    assert "check maxClientCnxns" in rehearse(1, maxClientCnxns=10)
    assert "raise its maxSessionTimeout" in rehearse(1, maxSessionTimeout=10000)
    assert "has maxClientCnxns=60, and the old servers have 0" in rehearse(0, maxClientCnxns=60)
    new.properties = []
    assert "has no SASL" in rehearse(1)
    assert all(it.connected for it in clients)


@test
def a_forgotten_log_directory_is_found_before_it_expires_the_sessions():
    move = started(old=1, new=1)
    writer = Writer(move.cell_ports)
    new = move.new.servers[0]
    logs = new.directory / "logs"
    logs.mkdir()
    new.settings["dataLogDir"] = logs
    new.configure([])
    assert f"name its dataLogDir, {logs}," in move.split(code=1)
    assert "is not empty" in move.split("--to-log-dir", str(logs), code=1)
    shutil.rmtree(logs / "version-2")
    move.split("--to-log-dir", str(logs))
    writer.check(move.new.address)


@test
def ephemeral_nodes_that_are_lost_at_the_real_start_stop_the_move():
    move = started(old=1, new=1)
    writer = Writer(move.cell_ports)
    new = move.new.servers[0]

    def leave_a_log():
        # As if the server had run on this copy before, and the session had closed there.
        new.start()
        until("the server serves", new.mode)
        ended = client(new.address, client_id=session)
        ended.stop()
        new.kill()

    session = writer.kazoo.client_id
    output = move.split(before_start=move.in_the_pause(leave_a_log), code=1)
    assert f"have lost the ephemeral node {ROOT}/alive-" in output, output
    writer.check(move.old.address)


@test
def only_copies_that_were_not_committed_are_ever_moved_away():
    move = started(old=1, new=1)
    new, old_files = move.new.servers[0], move.old.servers[0].data
    running = background(*move.words(before_start=move.in_the_pause(lambda: running.kill())))
    running.wait(200)
    until("the abandoned server serves", new.mode)
    # The mark of one directory says nothing about another.
    assert "is not empty" in move.split("--to-log-dir", str(old_files), code=1)
    assert any((old_files / "version-2").glob("log.*"))
    (mark,) = (new.data / "version-2").glob("zkcells-split.*")
    move.split()

    # As if `zk split` had died just after its commit.
    mark.mkdir()
    move.cell["addrs"] = f"localhost:{new.port}"
    move.write_config()
    assert "in use" in move.run([str(new.data) if word == str(old_files) else word for word in move.words()], code=1)
    assert new.mode() and any((new.data / "version-2").glob("snapshot.*"))


@test
def a_revert_expires_the_sessions_and_never_grants_a_lock_twice():
    # The new ensemble starts a new epoch, so its clients see zxids that the old server refuses.
    move = started(old=1, new=3, settings={"maxSessionTimeout": 20000})
    kazoo = client(move.cell_ports)
    kazoo.create("/member", ephemeral=True)
    watcher = Watcher(move)
    beats = WORK / "beats"
    lock = ["zk", "--server", move.cell_ports, "--session-timeout", "20s", "lock", "/held", "--", "sh", "-c"]
    holder = background(*lock, f"echo held; while sleep 0.1; do date +%s.%N >>{beats}; done")
    assert holder.stdout.readline() == "held\n"
    move.split("--max-pause", "15s")
    states = []
    kazoo.add_listener(states.append)
    assert kazoo.retry(kazoo.exists, "/member").ephemeralOwner == kazoo.client_id[0]
    with contextlib.suppress(NoAuthError):
        client(move.old.address).get_children(ROOT)
        raise AssertionError("the old copy is open")

    move.amend("--revert")
    granted = float(move.run([*lock, "date +%s.%N"]).split()[0])
    assert holder.wait(60) != 0 and float(beats.read_text().split()[-1]) < granted
    until("a new session", lambda: "LOST" in states and kazoo.connected)
    assert move.state() == "serving" and not kazoo.exists("/member")
    watcher.check(move.old.address)
    # That check has written without a gateway.
    cleanups.pop()()

    move.kill_new()
    for server in move.new.servers:
        shutil.rmtree(server.data / "version-2")
    writer = Writer(move.cell_ports)
    move.split("--max-pause", "15s")
    writer.check(move.new.address)
    assert "has changed since the move" in move.amend("--revert", code=1)


@test
def a_revert_without_the_new_servers_needs_a_promise():
    move = started(old=1, new=1, settings={"maxSessionTimeout": 20000})
    move.split("--max-pause", "15s")
    move.kill_new()
    assert "add --new-servers-are-off" in move.amend("--revert", code=1)
    move.amend("--revert", "--new-servers-are-off")
    Writer(move.cell_ports).check(move.old.address)


@test
def a_restored_old_ensemble_still_sends_gateways_to_the_new_servers():
    move = started(old=1, new=1)
    move.split()
    old = move.old.servers[0]
    move.run(["zk", "--server", old.address, "backup", "/", "-o", str(old.directory / "backup")])
    move.run(["zk", "restore", str(old.directory / "backup"), "--data-dir", str(old.directory / "restored")])
    old.kill()
    shutil.rmtree(old.data / "version-2")
    shutil.move(old.directory / "restored/version-2", old.data)
    move.old.start()
    move.start_gateways()
    Writer(move.cell_ports).check(move.new.address)


@test
def the_old_subtree_stays_if_the_new_servers_have_lost_the_cell():
    move = started(old=1, new=1)
    move.split()
    move.kill_new()
    shutil.rmtree(move.new.servers[0].data / "version-2")
    move.new.start()
    client(move.new.address).ensure_path(ROOT)
    assert "lost its data" in move.amend("--delete-old", code=1)


@test
def a_gateway_without_may_move_to_stops_the_move_until_it_is_reloaded():
    move = Move(old=1, new=1)
    move.zk("touch", "-p", "/zk/nyc")
    del move.cell["may_move_to"]
    move.write_config()
    move.start_gateways()
    move.cell["may_move_to"] = move.new.address
    move.write_config()
    assert "0 gateways have responded" in move.split(code=1)
    writer = Writer(move.cell_ports)
    assert "without a gateway" in move.split("--gateways", "0", code=1)
    for gateway in move.gateways:
        gateway.process.send_signal(signal.SIGHUP)
    until("the reconnect", lambda: "CONNECTED" in writer.states)
    move.split("--gateways", "2")
    writer.check(move.new.address)


@test
def the_plan_waits_for_the_session_of_a_killed_client():
    move = started(old=1, new=1)
    holder = background("zk", "--server", move.cell_ports, "--session-timeout", "15s", "lock", "/held", "--", "sh", "-c", "echo held; exec sleep 20")
    assert holder.stdout.readline() == "held\n"
    holder.kill()
    output = move.split("--rehearse")
    assert "without a known connection to expire" in output and "without a gateway:" not in output, output


@test
def a_gateway_that_has_exited_since_the_plan_does_not_count():
    move = started(old=1, new=1)
    first, second = (f"kill -KILL {gateway.process.pid}" for gateway in move.gateways)
    assert "1 gateway has responded" in move.split(before_stop=first, code=1)
    assert "has not reported in the rehearsal" in move.split("--gateways", "1", before_start=second, code=1)


@test
def an_ensemble_with_local_sessions_is_refused():
    move = started(old=3, new=1, settings={"localSessionsEnabled": "true", "localSessionsUpgradingEnabled": "true"})
    assert "local sessions" in move.split(code=1)


@test
def a_cell_that_demands_authentication_moves_where_its_configuration_allows():
    secret = WORK / "secret"
    secret.write_text("app:secret")
    secret.chmod(0o600)
    enforcing = ["-Dzookeeper.enforce.auth.enabled=true", "-Dzookeeper.enforce.auth.schemes=digest"]
    move = Move(old=1, new=1, properties=enforcing, cell={"auth": [{"scheme": "digest", "file": str(secret)}]})
    move.zk("touch", "/zk/nyc")
    move.cell["may_move_to"] = "127.0.0.1:1"
    move.write_config()
    move.start_gateways()
    options = {"auth_data": [("digest", "app:secret")], "default_acl": [make_digest_acl("app", "secret", all=True)]}
    writer = Writer(move.cell_ports, **options)
    watcher = Watcher(move, **options)
    assert "may_move_to" in move.split(code=1)
    move.cell["may_move_to"] = move.new.address
    move.write_config()
    assert "would not follow" in move.split(code=1)
    for gateway in move.gateways:
        gateway.process.send_signal(signal.SIGHUP)
    move.split()
    move.cell["addrs"] = move.new.address
    move.write_config()
    writer.until_it_writes()
    for gateway in move.gateways:
        gateway.process.send_signal(signal.SIGHUP)
    move.amend("--delete-old", "--from", move.old.address)
    writer.check(move.new.address)
    assert writer.states == ["SUSPENDED", "CONNECTED"], writer.states
    watcher.check(move.new.address)


main()
