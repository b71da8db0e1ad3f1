#!/usr/bin/env bash
# Patroni's health checks `/primary` and `/read-write` pass on a server that is still a read-only replica.
#
# Expected: by Patroni's manual, these two return 200 only on a running primary with the leader lock, and `/leader` is
#   the check for the lock alone. So a load balancer that uses them sends no write to a replica.
# Happens: all three return 200 as soon as the server has the lock. The body of that reply says "role": "replica", and
#   PostgreSQL refuses writes. This lasts until the promotion ends: here, for the five seconds of a `pre_promote` hook.
# Versions: patroni 4.1.5, kazoo 2.11.0; PostgreSQL 15.18-0+deb12u1 and ZooKeeper 3.8.0-11+deb12u2 (Debian 12).
# Source: https://patroni.readthedocs.io/en/latest/rest_api.html#health-check-endpoints; found as a refused write after
#   a failover without a hook. The delay of the promotion is known: https://github.com/patroni/patroni/issues/2972.
#
# Needs Debian 12 with current package lists, Java 17, Python 3 with pip, and bash. Installs nothing outside a temporary
# folder.
set -euo pipefail

packages=(
    postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1 libpq5
    libicu72 libxml2 libldap-2.5-0 libsasl2-2 libreadline8
    libzookeeper-java=3.8.0-11+deb12u2
    libslf4j-java liblog4j1.2-java libcommons-cli-java libcommons-io-java
    libdropwizard-metrics-java libsnappy-java libfindbugs-annotations-java libnetty-java
)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/debs"
(cd "$dir/debs" && apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}")
for deb in "$dir"/debs/*.deb; do dpkg -x "$deb" "$dir/root"; done
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-warn-conflicts \
    --target "$dir/python" patroni==4.1.5 kazoo==2.11.0 'psycopg[binary]==3.3.11'

# PostgreSQL refuses to run as root.
run=()
((EUID != 0)) || run=(unshare --user --map-user=65534 --map-group=65534)
libraries=("$dir"/root/usr/lib/*-linux-gnu)
PYTHONPATH=$dir/python LD_LIBRARY_PATH=${libraries[0]} "${run[@]}" python3 - "$dir" <<'PYTHON'
import atexit, json, socket, subprocess, sys, time

import psycopg, urllib3
from patroni.version import __version__

top = sys.argv[1]
reserved = [socket.create_server(("127.0.0.1", 0)) for _ in range(5)]
zookeeper, *ports = [one.getsockname()[1] for one in reserved]
api, sql = dict(zip("ab", ports[:2])), dict(zip("ab", ports[2:]))
for one in reserved:
    one.close()

def start(*command):
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    atexit.register(lambda: (process.terminate(), process.wait()))
    return process

def start_patroni(name):
    rest, postgres = f"127.0.0.1:{api[name]}", f"127.0.0.1:{sql[name]}"
    with open(f"{top}/{name}.yml", "w") as file:
        json.dump({
            "scope": "finding",
            "name": name,
            "restapi": {"listen": rest, "connect_address": rest},
            "zookeeper": {"hosts": [f"127.0.0.1:{zookeeper}"]},
            "bootstrap": {"dcs": {"loop_wait": 2}},
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": f"{top}/{name}",
                "bin_dir": f"{top}/root/usr/lib/postgresql/15/bin",
                "pgpass": f"{top}/{name}.pass",
                "authentication": {role: {"username": "postgres"} for role in ("replication", "superuser")},
                "parameters": {"unix_socket_directories": top},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "pre_promote": "sleep 5",
            },
        }, file)
    return start(sys.executable, "-m", "patroni", file.name)

def check(name, path):
    try:
        reply = urllib3.request("GET", f"http://127.0.0.1:{api[name]}/{path}", retries=False, timeout=10)
        return reply.status, reply.json().get("role")
    except urllib3.exceptions.HTTPError:
        return None, None

def write(name):
    try:
        with psycopg.connect(host="127.0.0.1", port=sql[name], user="postgres") as conn:
            conn.execute("create temporary table numbers (number int)")
        return "accepted"
    except psycopg.Error as error:
        return str(error)

def wait(what, is_so):
    for _ in range(1200):
        if is_so():
            return
        time.sleep(0.1)
    sys.exit(f"waited too long for {what}")

def show(moment):
    checks = [check("b", path) for path in ("primary", "read-write")]
    result = write("b")
    print(f"{moment}: /primary {checks[0]}, /read-write {checks[1]}; a write: {result}")
    return checks, result

with open(f"{top}/zoo.cfg", "w") as file:
    file.write(f"dataDir={top}/zk\nclientPortAddress=127.0.0.1\nclientPort={zookeeper}\nadmin.enableServer=false\n")
start("java", "-cp", f"{top}/root/usr/share/java/*", "org.apache.zookeeper.server.ZooKeeperServerMain", file.name)
print("patroni", __version__)
first = start_patroni("a")
wait("the first primary", lambda: check("a", "primary") == (200, "primary"))
start_patroni("b")
wait("the replica", lambda: check("b", "replica")[0] == 200)
before = show("before the failover")
first.terminate()
wait("the leader lock", lambda: check("b", "leader")[0] == 200)
during = show("with the lock")
wait("the promotion", lambda: write("b") == "accepted")
after = show("after the promotion")

assert before[0] == [(503, "replica")] * 2 and after[1] == "accepted", "the controls have changed"
assert during[0] == [(200, "replica")] * 2 and "read-only" in during[1], "the behaviour has changed"
PYTHON
