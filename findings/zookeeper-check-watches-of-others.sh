#!/usr/bin/env bash
# ZooKeeper 3.8 finds a watch of another client in checkWatches.
#
# Expected: the request checkWatches (17) returns 0 if the calling client watches the path, and -121 (NoWatcher) otherwise.
#   It is what a client library sends to check its own watches before it forgets them.
# Happens: it also returns 0 if only another client watches the path. removeWatches (18) is right: it returns -121.
# Versions: zookeeper 3.8.0-11+deb12u2 (Debian 12).
# Source: found with random requests that were sent to two servers.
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
printf '%s\n' tickTime=2000 "dataDir=$dir/data" "clientPort=$port" clientPortAddress=127.0.0.1 admin.enableServer=false \
    >"$dir/zoo.cfg"
java -cp "$dir/root/usr/share/java/*" org.apache.zookeeper.server.quorum.QuorumPeerMain "$dir/zoo.cfg" >"$dir/log" 2>&1 &
server=$!

python3 - "$port" <<'PYTHON'
import socket, struct, sys, time

def text(value):
    return struct.pack(">i", len(value)) + value

def receive(connection):
    length = struct.unpack(">i", connection.recv(4, socket.MSG_WAITALL))[0]
    return connection.recv(length, socket.MSG_WAITALL)

class Client:
    def __init__(self, port):
        self.connection = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.connection.sendall(text(struct.pack(">iqiq", 0, 0, 10000, 0) + text(bytes(16))))
        receive(self.connection)

    def ask(self, kind, body):
        """The error code in the reply."""
        self.connection.sendall(text(struct.pack(">ii", 1, kind) + body))
        return struct.unpack(">iqi", receive(self.connection)[:16])[2]

def version(port):
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(b"srvr")
        return connection.recv(4096).decode().splitlines()[0]

port = int(sys.argv[1])
for _ in range(40):
    try:
        if version(port).startswith("Zookeeper version"):
            break
    except OSError:
        pass
    time.sleep(0.5)
print(version(port))
watcher, other = Client(port), Client(port)
# exists with a watch on a node that does not exist.
print("exists /x with a watch, client 1:", watcher.ask(3, text(b"/x") + b"\1"))
data = struct.pack(">i", 2)
check, remove = other.ask(17, text(b"/x") + data), other.ask(18, text(b"/x") + data)
print("checkWatches /x, client 2:       ", check)
print("removeWatches /x, client 2:      ", remove)
sys.exit((check, remove) != (0, -121))
PYTHON
