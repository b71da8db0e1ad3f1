#!/usr/bin/env bash
# A follower that starts while clients write can need several elections to join a healthy ensemble.
#
# Expected: a follower that is restarted finds the leader, syncs once, and serves.
# Happens: on an idle ensemble, it does. During writes, its sync often ends with a logged NullPointerException. The
#   follower then enters another election and syncs again, so it looks like a flapping member to monitoring.
# Versions: zookeeper 3.8.0-11+deb12u2 (Debian 12). The release notes of 3.9.3 list a fix, as ZOOKEEPER-4394.
# Source: found when a health check reported frequent elections for a server that had only just started.
#
# Needs Debian 12 with current package lists, Java 17, Python 3 and bash. Installs nothing outside a temporary folder.
set -euo pipefail

packages=(
    libzookeeper-java=3.8.0-11+deb12u2
    libslf4j-java liblog4j1.2-java libcommons-cli-java libcommons-io-java
    libdropwizard-metrics-java libsnappy-java libfindbugs-annotations-java libnetty-java
)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/debs"
(cd "$dir/debs" && apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}")
for deb in "$dir"/debs/*.deb; do dpkg -x "$deb" "$dir/root"; done

python3 - "$dir" <<'PYTHON'
import atexit, os, socket, struct, subprocess, sys, threading, time

top = sys.argv[1]
reserved = [socket.create_server(("127.0.0.1", 0)) for _ in range(9)]
ports = [one.getsockname()[1] for one in reserved]
client, quorum, election = ({n: ports[3 * kind + n - 1] for n in (1, 2, 3)} for kind in range(3))
servers = {}

def start(n):
    os.makedirs(f"{top}/{n}", exist_ok=True)
    with open(f"{top}/{n}/myid", "w") as file:
        print(n, file=file)
    with open(f"{top}/{n}/zoo.cfg", "w") as file:
        print(f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={top}/{n}\nadmin.enableServer=false", file=file)
        print(f"clientPort={client[n]}\nclientPortAddress=127.0.0.1", file=file)
        for peer in 1, 2, 3:
            print(f"server.{peer}=127.0.0.1:{quorum[peer]}:{election[peer]}", file=file)
    main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
    jars = f"{top}/root/usr/share/java"
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}/slf4j-simple.jar:{jars}/*", main, f"{top}/{n}/zoo.cfg"]
    with open(f"{top}/{n}/log", "w") as log:
        servers[n] = server = subprocess.Popen(command, stdout=log, stderr=log)
    atexit.register(lambda: (server.kill(), server.wait()))

def status(n):
    try:
        with socket.create_connection(("127.0.0.1", client[n]), timeout=5) as connection:
            connection.sendall(b"srvr")
            return connection.makefile().read()
    except OSError:
        return ""

def leader_and_follower():
    for _ in range(240):
        leaders, followers = ([n for n in servers if f"Mode: {mode}" in status(n)] for mode in ("leader", "follower"))
        if len(leaders) == 1 and len(followers) == len(servers) - 1:
            return leaders[0], followers[0]
        time.sleep(0.25)
    sys.exit("no quorum")

def text(value):
    return struct.pack(">i", len(value)) + value

def write(n):
    """Sets the data of the root, one request at a time, until the server is killed."""
    with socket.create_connection(("127.0.0.1", client[n])) as connection:
        request = struct.pack(">iqi", 0, 0, 40000) + bytes(8) + text(bytes(16))
        while True:
            connection.sendall(text(request))
            length = int.from_bytes(connection.recv(4, socket.MSG_WAITALL), "big")
            if not length:
                return
            connection.recv(length, socket.MSG_WAITALL)
            request = struct.pack(">ii", 1, 5) + text(b"/") + text(b"x") + struct.pack(">i", -1)

def restart(n):
    """Returns how many elections the server needed, and how many of its syncs ended with the exception."""
    servers[n].kill(), servers[n].wait()
    start(n)
    leader_and_follower()
    time.sleep(1)
    leader_and_follower()
    with open(f"{top}/{n}/log") as file:
        log = file.read()
    return log.count("QuorumPeer - LOOKING"), log.count("Exception when following the leader\njava.lang.NullPointerException")

for one in reserved:
    one.close()
start(1), start(2), start(3)
leader, follower = leader_and_follower()
print(status(follower).splitlines()[0])

idle = [restart(follower) for _ in range(2)]
for _ in range(2):
    threading.Thread(target=write, args=(leader,), daemon=True).start()
busy = []
while len(busy) < 20 and not any(failed for _, failed in busy):
    busy.append(restart(follower))

print(f"(elections, failed syncs) of each restart, when idle: {idle}")
print(f"during writes, until a sync fails:                    {busy}")
elections, failed = busy[-1]
sys.exit(idle != [(1, 0), (1, 0)] or failed == 0 or elections <= failed)
PYTHON
