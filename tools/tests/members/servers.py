"""Real ZooKeeper servers whose settings, members, disks and links a test controls."""

import os
import random
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import time
import zlib
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(REPOSITORY / "tools/tests/lib"))
from relay import Relay

JETTY = [f"jetty9-{part}" for part in "server servlet util util-ajax http io security".split()]
ADMIN_JARS = [*JETTY, "jackson-core", "jackson-databind", "jackson-annotations", "servlet-api"]
# The jar of Debian's zookeeper 3.8.0-11+deb12u2 omits netty-codec.jar from its class path. Without it, a server that
# uses Netty, as TLS requires, accepts connections but never replies.
ADMIN = "".join(f":/usr/share/java/{name}.jar" for name in [*ADMIN_JARS, "netty-codec"])
DEBIAN = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar"
CLASS_PATH = os.environ.get("ZKCELLS_CLASS_PATH", DEBIAN)
SUPERUSER = "superuser:local"
SUPER_DIGEST = "superuser:HazdrW3BgO2QWPIcSRrLGUzCjzY="
ALL_WORDS = {"4lw.commands.whitelist": "*"}
MNTR = {"4lw.commands.whitelist": "mntr"}
RECONFIG = {"reconfigEnabled": "true", "standaloneEnabled": "false", "DigestAuthenticationProvider.superDigest": SUPER_DIGEST}

WORK = Path(tempfile.mkdtemp(prefix="zkcells-members-"))
started = []
# stall.c redirects this port, so a server that got it could not be reached there.
taken_ports = {12181}
# Concurrent scripts have separate ports, because the port of a stopped server looks free.
FIRST_PORT = 10000 + 2500 * int(os.environ.get("ZKCELLS_SLOT", 0))


def build_helpers():
    """Compiles the server's main class, and the library that stalls a disk."""
    sources = [REPOSITORY / "cells/Server.java", Path(__file__).with_name("PrometheusFormat.java")]
    javac = ["java", "-m", "jdk.compiler/com.sun.tools.javac.Main", "-proc:none", "-cp", DEBIAN]
    subprocess.run([*javac, "-d", WORK, *sources], check=True, stderr=subprocess.DEVNULL)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", WORK / "stall.so", Path(__file__).with_name("stall.c")], check=True)


def free_port():
    """Returns a port below the range for outgoing connections."""
    while True:
        port = random.randrange(FIRST_PORT, FIRST_PORT + 2500)
        with socket.socket() as probe:
            if port not in taken_ports and probe.connect_ex(("127.0.0.1", port)) != 0:
                taken_ports.add(port)
                return port


def until(what, condition, seconds=60):
    end = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < end, f"waited {seconds} s until {what}"
        time.sleep(0.1)
    return result


def certificate(name, days=365):
    """Returns a PEM file with a key and a certificate for loopback addresses, which the CA in WORK/ca.pem has signed."""
    request = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
    make = lambda file, *words: subprocess.run([*request, "-keyout", file, "-out", file, *words], check=True, capture_output=True)
    if not (WORK / "ca.pem").exists():
        make(WORK / "ca-key.pem", "-subj", "/CN=ca", "-days", "365")
        subprocess.run(["openssl", "x509", "-in", WORK / "ca-key.pem", "-out", WORK / "ca.pem"], check=True)
    names = ",".join(f"IP:127.0.0.{number}" for number in range(1, 10))
    extensions = ["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"]
    file = WORK / f"{name}.pem"
    make(file, "-subj", f"/CN={name}", "-days", str(days), "-CA", WORK / "ca-key.pem", *extensions)
    return file


def key_stores(prefix, days=365):
    """Returns the settings that give a server a certificate. `prefix` is `ssl` or `ssl.quorum`."""
    stores = {"keyStore": certificate(f"server-{free_port()}", days), "trustStore": WORK / "ca.pem"}
    return {f"{prefix}.{store}.{key}": value for store, file in stores.items() for key, value in {"location": file, "type": "PEM"}.items()}


class Server:
    """One server. Settings that are not given have ZooKeeper's defaults, except for the tick."""

    def __init__(self, number, settings=(), properties=()):
        self.id = number
        self.port, self.quorum_port, self.election_port, self.admin_port = (free_port() for _ in range(4))
        self.ip = self.host = "127.0.0.1"
        self.tls = None
        self.settings = {"tickTime": 500, "initLimit": 20, "syncLimit": 10, "admin.enableServer": "false", **dict(settings)}
        self.properties = list(properties)
        self.role = "participant"
        self.class_path = CLASS_PATH
        self.process = None
        self.directory = Path(tempfile.mkdtemp(dir=WORK))
        self.data = self.directory / "data"
        self.data.mkdir()
        (self.data / "myid").write_text(str(number))
        started.append(self)

    @property
    def address(self):
        return f"{self.ip}:{self.port}"

    def use_tls(self, days=365):
        """Makes its client port one for TLS only."""
        self.settings |= key_stores("ssl", days) | {"serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory"}
        self.tls = ssl.create_default_context(cafile=WORK / "ca.pem")
        self.tls.load_cert_chain(certificate("probe"))

    def line(self, has_client_port=True):
        client = f";{self.host}:{self.port}" if has_client_port else ""
        return f"server.{self.id}={self.host}:{self.quorum_port}:{self.election_port}:{self.role}{client}"

    def configure(self, lines):
        settings = {"dataDir": self.data, "admin.serverPort": self.admin_port, "admin.serverAddress": self.ip, **self.settings}
        if self.tls:
            settings |= {"secureClientPort": self.port, "secureClientPortAddress": self.ip}
        elif not any(";" in line for line in lines):
            settings |= {"clientPort": self.port, "clientPortAddress": self.ip}
        text = [f"{key}={value}" for key, value in settings.items()]
        (self.directory / "zoo.cfg").write_text("\n".join(text + lines) + "\n")
        return self

    def command(self):
        return [
            "java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Djava.net.preferIPv4Stack=true",
            "-Dzookeeper.preAllocSize=1024", "-Dzookeeper.jmx.log4j.disable=true",
            *self.properties, "-cp", f"{self.class_path}{ADMIN}:{WORK}", "Server", self.directory / "zoo.cfg",
        ]

    def start(self):
        environment = {**os.environ, "LD_PRELOAD": str(WORK / "stall.so"), "STALL_FILE": str(self.directory / "stall")}
        with open(self.directory / "log", "a") as log:
            self.process = subprocess.Popen(self.command(), env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self

    def seed(self, nodes):
        """Gives the server a snapshot. `nodes` maps each path to its data, version, child creates and owner."""
        text = lambda value: struct.pack(">i", len(value)) + value.encode()
        zxid = 5 << 32 | 7
        # No sessions, and one ACL: everyone may read.
        data = bytearray(b"ZKSN") + struct.pack(">iqiiqii", 2, -1, 0, 1, 1, 1, 1) + text("world") + text("anyone")
        built_in = {path: {} for path in ("", "/zookeeper", "/zookeeper/config", "/zookeeper/quota")}
        for path, node in {**built_in, **nodes}.items():
            acl = 1 if path == "/zookeeper/config" else -1
            created = 0 if path in built_in else zxid
            counters = node.get("version", 0), node.get("creates", 100), 0, node.get("owner", 0), created
            data += text(path) + text(node.get("data", "")) + struct.pack(">qqqqqiiiqq", acl, created, created, 0, 0, *counters)
        data += text("/")
        files = self.data / "version-2"
        files.mkdir()
        (files / f"snapshot.{zxid:x}").write_bytes(data + struct.pack(">q", zlib.adler32(data)) + text("/"))
        for name in "acceptedEpoch", "currentEpoch":
            (files / name).write_text("5")

    def restart(self):
        self.kill()
        return self.start()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def stall_disk(self):
        (self.directory / "stall").touch()

    def mend_disk(self):
        (self.directory / "stall").unlink()

    def ask(self, word):
        try:
            with socket.create_connection((self.ip, self.port), timeout=2) as plain:
                stream = self.tls.wrap_socket(plain, server_hostname=self.ip) if self.tls else plain
                stream.sendall(word.encode())
                return stream.makefile().read()
        except OSError:
            return ""

    def field(self, name):
        lines = self.ask("srvr").splitlines()
        return next((line.split(": ")[1] for line in lines if line.startswith(f"{name}: ")), None)

    def mode(self):
        return self.field("Mode")


class Ensemble:
    def __init__(self, ids=(1, 2, 3), settings=(), properties=(), observers=(), has_client_ports=True):
        self.servers = [Server(number, settings, properties) for number in (*ids, *observers)]
        for server in self.servers[len(ids):]:
            server.role = "observer"
        self.configure(lambda server: server.line(has_client_ports))

    def configure(self, line=Server.line):
        lines = list(map(line, self.servers))
        for server in self.servers:
            server.configure(lines if len(lines) > 1 else [])
        return self

    def start(self):
        for server in self.servers:
            server.start()
        return self.until_all_serve()

    def until_all_serve(self):
        until("all servers serve", lambda: all(server.mode() for server in self.servers))
        return self

    @property
    def address(self):
        return ",".join(server.address for server in self.servers)

    def leader(self):
        leaders = lambda: [server for server in self.servers if server.mode() in ("leader", "standalone")]
        return until("a server leads", leaders)[0]

    def followers(self):
        return [server for server in self.servers if server.mode() == "follower"]

    def epoch(self):
        return int(self.leader().field("Zxid"), 16) >> 32

    def newcomer(self, number):
        """Starts a server that knows the members, but is not a member yet."""
        server = Server(number, self.servers[0].settings, self.servers[0].properties)
        server.configure([other.line() for other in (*self.servers, server)]).start()
        until("the new server serves", server.mode)
        return server


def relay_to(*ports):
    return Relay(*(f"127.0.0.1:{port}" for port in ports), port=free_port(), backlog=128, chunk_bytes=1 << 20)


def print_logs():
    """Prints each server's ports, and the end of its log."""
    for server in started:
        log = server.directory / "log"
        lines = log.read_text(errors="replace").splitlines() if log.exists() else []
        print(server.line(), *lines[-20:], sep="\n  ")


def stop_all():
    while started:
        started.pop().kill()


def clean_up():
    stop_all()
    shutil.rmtree(WORK)
