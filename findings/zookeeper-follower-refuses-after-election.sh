#!/usr/bin/env bash
# After an election, a follower that has all transactions refuses a client that has read from the leader.
#
# Expected: after a `sync`, a follower reports a zxid that is at least the one that the leader reported before. So a client
#   can move from the leader to a follower that is up to date.
# Happens: until the first transaction of the new epoch, the leader's replies carry the start of that epoch, which is no
#   transaction. The follower's replies carry the last transaction, even after a `sync`. It takes a client from the leader
#   for being ahead, and closes its connection. The next write, by anybody, ends this.
# Versions: zookeeper 3.8.0-11+deb12u2 (Debian 12).
# Source: found when a proxy compared zxids from different servers to detect a restore.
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
import atexit, os, socket, struct, subprocess, sys, time

top = sys.argv[1]
reserved = [socket.create_server(("127.0.0.1", 0)) for _ in range(9)]
ports = [one.getsockname()[1] for one in reserved]
client, quorum, election = ({n: ports[3 * kind + n - 1] for n in (1, 2, 3)} for kind in range(3))
servers = {}

def start(n):
    os.mkdir(f"{top}/{n}")
    with open(f"{top}/{n}/myid", "w") as file:
        print(n, file=file)
    with open(f"{top}/{n}/zoo.cfg", "w") as file:
        print(f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={top}/{n}\nadmin.enableServer=false", file=file)
        print(f"clientPort={client[n]}\nclientPortAddress=127.0.0.1", file=file)
        for peer in 1, 2, 3:
            print(f"server.{peer}=127.0.0.1:{quorum[peer]}:{election[peer]}", file=file)
    main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
    command = ["java", "-cp", f"{top}/root/usr/share/java/*", main, f"{top}/{n}/zoo.cfg"]
    servers[n] = server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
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

class Connection:
    """Its `session` is the id and the password, or None if the server has closed the connection."""

    def __init__(self, n, session=bytes(8) + text(bytes(16)), last_zxid=0):
        self.socket = socket.create_connection(("127.0.0.1", client[n]), timeout=10)
        self.socket.sendall(text(struct.pack(">iqi", 0, last_zxid, 40000) + session))
        self.session = self.receive()[8:36] or None

    def receive(self):
        length = int.from_bytes(self.socket.recv(4, socket.MSG_WAITALL), "big")
        return self.socket.recv(length, socket.MSG_WAITALL) if length else b""

    def zxid_of(self, kind, body):
        self.socket.sendall(text(struct.pack(">ii", 1, kind) + body))
        _, zxid, error = struct.unpack(">iqi", self.receive()[:16])
        assert error == 0, error
        return zxid

EXISTS = 3, text(b"/") + b"\0"
SYNC = 9, text(b"/")
SET_DATA = 5, text(b"/") + text(b"x") + struct.pack(">i", -1)

for one in reserved:
    one.close()
start(1), start(2), start(3)
old_leader, follower = leader_and_follower()
print(status(follower).splitlines()[0])
# A new session is a transaction, so both exist before the election.
mover, writer = (Connection(follower).session for _ in range(2))
killed = servers.pop(old_leader)
killed.kill(), killed.wait()
leader, follower = leader_and_follower()

on_leader = Connection(leader, mover).zxid_of(*EXISTS)
writing = Connection(follower, writer)
writing.zxid_of(*SYNC)
on_follower = writing.zxid_of(*EXISTS)
is_accepted = Connection(follower, mover, on_leader).session == mover
writing.zxid_of(*SET_DATA)
is_accepted_later = Connection(follower, mover, on_leader).session == mover

print(f"zxid in a reply of the leader:            {on_leader:#x}")
print(f"of the follower, after a sync:            {on_follower:#x}")
print(f"the follower accepts the leader's client: {is_accepted}")
print(f"after one write:                          {is_accepted_later}")
sys.exit(on_follower >= on_leader or is_accepted or not is_accepted_later)
PYTHON
