#!/usr/bin/env bash
# Without dynamic reconfiguration, a leader's /zookeeper/config can list members that its ensemble does not have.
#
# Expected: with reconfigEnabled=false, each server shows the server lines of its own zoo.cfg in /zookeeper/config.
# Happens: only followers do. A server that has led since its start shows what the node held in the snapshot that it
#   loaded. So after the data is moved to other machines, or all members restart with new server lines, the leader names
#   the old members, while `conf` on the same server names the new ones.
# Versions: zookeeper 3.8.0-11+deb12u2 (Debian 12). 3.9.5 does the same.
# Source: found when a health check took the members from the leader of a restored ensemble.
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
import atexit, os, re, socket, subprocess, sys, time

top = sys.argv[1]
java = ["java", "-cp", f"{top}/root/usr/share/java/*"]

def ask(port, word):
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=5) as connection:
            connection.sendall(word.encode())
            return connection.makefile().read()
    except OSError:
        return ""

def start(ids):
    """Starts three servers with these ids on the same three data directories. Returns them, and a port for each mode."""
    reserved = [socket.create_server(("127.0.0.1", 0)) for _ in range(9)]
    ports = [one.getsockname()[1] for one in reserved]
    for one in reserved:
        one.close()
    servers = []
    for place, number in enumerate(ids):
        os.makedirs(f"{top}/{place}", exist_ok=True)
        with open(f"{top}/{place}/myid", "w") as file:
            print(number, file=file)
        with open(f"{top}/{place}/zoo.cfg", "w") as file:
            print(f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={top}/{place}\nadmin.enableServer=false", file=file)
            print(f"clientPort={ports[place]}\nclientPortAddress=127.0.0.1\n4lw.commands.whitelist=conf\nsnapCount=10", file=file)
            for other, peer in enumerate(ids):
                print(f"server.{peer}=127.0.0.1:{ports[3 + other]}:{ports[6 + other]}", file=file)
        command = [*java, "org.apache.zookeeper.server.quorum.QuorumPeerMain", f"{top}/{place}/zoo.cfg"]
        servers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        atexit.register(servers[-1].kill)
    for _ in range(240):
        modes = [re.search(r"Mode: (\w+)", ask(port, "srvr")) for port in ports[:3]]
        if all(modes):
            return servers, {mode[1]: port for mode, port in zip(modes, ports)}
        time.sleep(0.25)
    sys.exit("the ensemble does not start")

def cli(port, commands):
    command = [*java, "org.apache.zookeeper.ZooKeeperMain", "-server", f"127.0.0.1:{port}"]
    return subprocess.run(command, input=commands, capture_output=True, text=True, timeout=120).stdout

def ids(text):
    return sorted(map(int, re.findall(r"server\.(\d+)=", text)))

servers, ports = start([1, 2, 3])
print(ask(ports["leader"], "srvr").splitlines()[0])
# Enough writes for a snapshot.
cli(ports["leader"], "".join(f"create /n{number}\n" for number in range(40)))
for server in servers:
    server.terminate()
    server.wait()

_, ports = start([4, 5, 6])
seen = {
    "the follower's node": ids(cli(ports["follower"], "get /zookeeper/config\n")),
    "the leader's conf": ids(ask(ports["leader"], "conf")),
    "the leader's node": ids(cli(ports["leader"], "get /zookeeper/config\n")),
}
for where, members in seen.items():
    print(f"{where}: {members}")
if list(seen.values()) != [[4, 5, 6], [4, 5, 6], [1, 2, 3]]:
    sys.exit("the behaviour has changed")
PYTHON
