"""What the tests of `zk status`, `doctor` and `member` share: the command, clients, and the main loop."""

import json
import logging
import os
import socket
import subprocess
import sys
import threading
import time
import traceback

import servers
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

logging.disable(logging.CRITICAL)
cleanups = []
tests = []


def test(function):
    tests.append(function)
    return function


def sized(short, full):
    """Returns `short`, or with ZKCELLS_LONG `full`."""
    return full if os.environ.get("ZKCELLS_LONG") else short


def command(address, *arguments):
    return ["zk", "--server", address, *map(str, arguments)]


def zk(address, *arguments, code=0):
    """Runs `zk`, checks its exit code unless `code` is None, and returns all its output."""
    done = subprocess.run(command(address, *arguments), capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=400)
    if os.environ.get("VERBOSE"):
        print("$ zk", *arguments, f"\n{done.stdout[:3000]}{done.stderr}", flush=True)
    assert code in (None, done.returncode), f"zk {arguments} exited with {done.returncode}, not {code}:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def assert_prints(text, address, *arguments, code=0):
    """Runs `zk`, and checks that its output contains `text`."""
    output = zk(address, *arguments, code=code)
    assert text in output, f"zk {arguments} at {address}: expected {text!r}, found:\n{output}"


def assert_row(row, actual, expected):
    assert actual == expected, f"{row}: expected {expected!r}, found {actual!r}"


def hide_names(ensemble, only=None):
    """Gives the members, or `only` those listed, names that only members can resolve, as inside a Kubernetes cluster."""
    hosts = servers.WORK / "hosts"
    hosts.write_text(f"127.0.0.1 localhost {' '.join(f'zk-{server.id}.invalid' for server in ensemble.servers)}\n")
    for server in ensemble.servers:
        server.properties.append(f"-Djdk.net.hosts.file={hosts}")
    for server in only or ensemble.servers:
        server.host = f"zk-{server.id}.invalid"
    return ensemble.configure()


def doctor(address, *arguments):
    (report,) = json.loads(zk(address, "--json", "doctor", *arguments, code=None))
    return report


def found(report):
    return sorted([finding["check"], finding["member"]] for finding in report["findings"])


def evidence(report, check):
    return " ".join(f"{it['path']} {it['evidence']}" for it in report["findings"] if it["check"] == check)


def unchecked(report):
    return {gap["check"] for gap in report["unchecked"]}


def offline(name, *arguments):
    done = subprocess.run(["zk", "--json", "doctor", "--offline", name, *arguments], capture_output=True)
    return json.loads(done.stdout)[0]


def tls_options(days=365):
    return ["--tls-ca", servers.WORK / "ca.pem", "--tls-cert", servers.certificate(f"client-{days}", days)]


def reconfig(server, *arguments):
    """Runs `reconfig` in ZooKeeper's own shell, as the superuser."""
    class_path = f"{servers.CLASS_PATH}:/usr/share/java/commons-cli.jar"
    shell = ["java", "-cp", class_path, "org.apache.zookeeper.ZooKeeperMain", "-server", server.address]
    script = f"addauth digest {servers.SUPERUSER}\nreconfig {' '.join(map(str, arguments))}\nquit\n"
    done = subprocess.run(shell, input=script, capture_output=True, text=True, timeout=120)
    # The election after the removal of the leader can cut off the reply.
    assert "Committed new configuration" in done.stdout or "ConnectionLoss" in done.stderr, done.stdout + done.stderr


def states(address):
    """Returns the role and the state that `zk status` shows for each server id."""
    (report,) = json.loads(zk(address, "--json", "status", code=None))
    return {it["id"]: (it["role"], it["state"]) for it in report["members"]}


def replace_member(ensemble, old, number):
    """Replaces `old` with a new server, by the steps of the operating guide."""
    others = [server for server in ensemble.servers if server is not old]
    before = states(ensemble.address)
    assert all(before[server.id][1] == "ok" for server in others), before
    new = ensemble.newcomer(number)
    # Alone, an address that no server line has could be a load balancer's.
    with_new = f"{ensemble.address},{new.address}"
    servers.until("the new server is ok", lambda: states(with_new).get(number) == ("non-member", "ok"))
    assert "degraded" in zk(with_new, "status", code=3)
    reconfig(others[0], "-add", new.line())
    assert states(ensemble.address)[number] == ("follower", "ok")
    reconfig(others[0], "-remove", old.id)
    servers.until("it is no member", lambda: states(ensemble.address).get(old.id, ["non-member"])[0] == "non-member")
    old.kill()
    ensemble.servers = [*others, new]
    assert "healthy" in zk(ensemble.until_all_serve().address, "status")


def restarter(ensemble):
    """Returns a command that restarts the member `{id}`, and the list of the ids that it has restarted."""
    restarted = []
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        while True:
            with listener.accept()[0] as stream:
                restarted.append(int(stream.recv(100)))
                (server,) = [it for it in ensemble.servers if it.id == restarted[-1]]
                server.restart()

    threading.Thread(target=serve, daemon=True).start()
    script = f"import socket; s = socket.create_connection({listener.getsockname()}); s.send(b'{{id}}'); s.recv(1)"
    return [sys.executable, "-c", script], restarted


def background(*words):
    process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    cleanups.append(lambda: (process.terminate(), process.wait()))
    return process


def client(address):
    kazoo = KazooClient(address, timeout=10)
    kazoo.start(timeout=30)
    cleanups.append(kazoo.stop)
    return kazoo


class Load:
    """Creates, sets and deletes nodes until the test ends. `confirmed` is the last number whose write was confirmed."""

    def __init__(self, address):
        self.kazoo = client(address)
        self.kazoo.ensure_path("/load/last")
        self.session = self.kazoo.client_id[0]
        self.confirmed = 0
        self.sets = 0
        self.is_running = True
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        cleanups.append(self.stop)

    def run(self):
        number = 0
        while self.is_running:
            number += 1
            try:
                created = [self.kazoo.create_async("/load/n", ephemeral=True, sequence=True) for _ in range(10)]
                for deleted in [self.kazoo.delete_async(one.get(30)) for one in created]:
                    deleted.get(30)
                self.kazoo.set("/load/last", str(number).encode())
                self.confirmed = number
                self.sets += 1
            except (KazooException, self.kazoo.handler.timeout_exception):
                time.sleep(0.1)

    def stop(self):
        self.is_running = False
        self.thread.join(40)

    def check(self, kazoo=None):
        """Stops, and fails if a confirmed write is lost. A later write would hide that in the data, but not in the version."""
        self.stop()
        kazoo = kazoo or self.kazoo
        kazoo.sync("/")
        assert kazoo.exists("/load/last").version >= self.sets > 0


def main():
    """Runs the tests whose names contain an argument; all, without arguments."""
    servers.build_helpers()
    chosen = [test for test in tests if not sys.argv[1:] or any(part in test.__name__ for part in sys.argv[1:])]
    failed = []
    try:
        for test in chosen:
            start = time.monotonic()
            try:
                test()
            except Exception:
                traceback.print_exc()
                servers.print_logs()
                failed.append(test.__name__)
            while cleanups:
                cleanups.pop()()
            servers.stop_all()
            print(f"{test.__name__}: {'FAILED' if test.__name__ in failed else 'ok'}, {time.monotonic() - start:.0f} s", flush=True)
    finally:
        servers.clean_up()
    print(f"{len(chosen) - len(failed)} passed, {len(failed)} failed")
    sys.exit(bool(failed))
