"""A pytest plugin that makes the test suite of Kazoo 2.11.0 connect over TLS. See tools/tests/long.d/kazoo."""

import socket
import ssl
import tempfile
from pathlib import Path

from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss
from kazoo.testing import common, harness

files = tempfile.TemporaryDirectory()
plain_init = KazooClient.__init__


def init(self, *args, **options):
    # Tests without servers have no certificates.
    if harness.CLUSTER is not None:
        pems = harness.CLUSTER.get_ssl_client_configuration()
        for option, name in [("keyfile", "client_key"), ("certfile", "client_cert"), ("ca", "ca_cert")]:
            file = Path(files.name) / f"{name}{hash(pems[name])}"
            if not file.exists():
                file.write_bytes(pems[name])
            options[option] = str(file)
        options["use_ssl"] = True
    plain_init(self, *args, **options)


def command(self, cmd=b"ruok"):
    """Sends a four-letter command. Kazoo's own method raises AttributeError over TLS, and many tests need it."""
    if not self.connected:
        raise ConnectionLoss("not connected")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(self.ca)
    context.load_cert_chain(self.certfile, self.keyfile)
    with context.wrap_socket(socket.create_connection(self.hosts[0], timeout=15)) as stream:
        stream.sendall(cmd)
        return stream.recv(8192).decode()


KazooClient.__init__ = init
KazooClient.command = command
common.ManagedZooKeeper.address = common.ManagedZooKeeper.secure_address
