#!/usr/bin/env bash
# A ZooKeeper server in read-only mode replies out of order.
#
# Expected: a server replies to the requests of one connection in the order in which they were sent, in every mode.
# Happens: in read-only mode, the NotReadOnly reply (-119) to a write overtakes the replies to earlier reads.
# Versions: zookeeper 3.8.0-11+deb12u2 (Debian 12).
# Source: found by sending the same pipelined requests to two servers. ReadOnlyRequestProcessor replies by itself.
#
# Needs Debian 12 with current package lists, Java 17, Python 3 and bash. Installs nothing outside a temporary folder.
set -euo pipefail

packages=(
    libzookeeper-java=3.8.0-11+deb12u2
    libslf4j-java liblog4j1.2-java libcommons-cli-java libcommons-io-java
    libdropwizard-metrics-java libsnappy-java libfindbugs-annotations-java libnetty-java
)
dir=$(mktemp -d) server=
trap '[[ -z $server ]] || kill "$server" 2>/dev/null || true; rm -rf "$dir"' EXIT
mkdir "$dir/debs" "$dir/data"
(cd "$dir/debs" && apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}")
for deb in "$dir"/debs/*.deb; do dpkg -x "$deb" "$dir/root"; done
port=$((20000 + RANDOM % 10000))
# One of three servers: it has no quorum.
printf '%s\n' tickTime=200 initLimit=10 syncLimit=5 "dataDir=$dir/data" "clientPort=$port" clientPortAddress=127.0.0.1 \
    admin.enableServer=false localSessionsEnabled=true >"$dir/zoo.cfg"
for id in 1 2 3; do echo "server.$id=127.0.0.1:$((port + id)):$((port + 3 + id))"; done >>"$dir/zoo.cfg"
echo 1 >"$dir/data/myid"
java -Dreadonlymode.enabled=true -cp "$dir/root/usr/share/java/*" org.apache.zookeeper.server.quorum.QuorumPeerMain \
    "$dir/zoo.cfg" >"$dir/log" 2>&1 &
server=$!

python3 - "$port" <<'PYTHON'
import socket, struct, sys, time

address = ("127.0.0.1", int(sys.argv[1]))

def text(value):
    return struct.pack(">i", len(value)) + value

def receive(replies):
    return replies.read(struct.unpack(">i", replies.read(4))[0])

status = ""
for _ in range(120):
    try:
        with socket.create_connection(address, timeout=10) as connection:
            connection.sendall(b"srvr")
            status = connection.makefile().read()
    except OSError:
        pass
    if "Mode: read-only" in status:
        break
    time.sleep(0.5)
print(*[line for line in status.splitlines() if "version" in line or "Mode" in line], sep="\n")

connection = socket.create_connection(address, timeout=10)
replies = connection.makefile("rb")
connection.sendall(text(struct.pack(">iqiq", 0, 0, 4000, 0) + text(bytes(16)) + b"\1"))
receive(replies)
# A race between two threads of the server, so it gets several tries.
for first in range(1, 500, 5):
    reads = [struct.pack(">ii", first + n, 4) + text(b"/") + b"\0" for n in range(4)]
    write = struct.pack(">ii", first + 4, 5) + text(b"/") + text(b"") + struct.pack(">i", -1)
    connection.sendall(b"".join(map(text, reads + [write])))
    got = [struct.unpack(">iqi", receive(replies)[:16])[::2] for _ in range(5)]
    if got != sorted(got):
        print("four reads and a write; the replies as (xid, error):", got)
        sys.exit(0)
sys.exit("all replies came in order")
PYTHON
