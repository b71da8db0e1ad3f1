"""A pytest plugin that runs the test suite of Kazoo 2.11.0 on `zk test-server`. See tools/tests/long.d/kazoo.

The suite's ensemble becomes one `zkcells.Server` with the same settings. Its members stop and start through the
control API.
"""

import tempfile
from pathlib import Path

import pytest
import zkcells
from kazoo.testing import common, harness


class Member:
    """Replaces `ManagedZooKeeper`."""

    def __init__(self, cluster, number):
        self.cluster, self.number, self.running = cluster, number, False

    @property
    def address(self):
        return self.cluster.server.addresses[self.number - 1]

    @property
    def secure_address(self):
        return self.cluster.server.secure_address.split(",")[self.number - 1]

    def run(self):
        self.cluster.server.start(self.number)
        self.running = True

    def stop(self):
        self.cluster.server.stop(self.number)
        self.running = False


class Cluster(common.ZookeeperCluster):
    """Replaces `ZookeeperCluster`, and inherits its certificates."""

    def __init__(self, size, jaas_config, **_):
        super().__init__(size=0)
        self._servers = [Member(self, number + 1) for number in range(size)]
        self.has_sasl = jaas_config is not None
        self.files = tempfile.TemporaryDirectory()
        self.server = None

    def start(self):
        self.server = self.server or self.serve()
        for member in self:
            member.run()

    def terminate(self):
        if self.server:
            self.server.close()
        self.server = None
        for member in self:
            member.running = False

    def get_logs(self):
        return []

    def serve(self):
        files = Path(self.files.name)
        for name, text in [("password", "apassword"), ("users", "super:super_secret\njaasuser:jaas_password\n")]:
            (files / name).touch(0o600)
            (files / name).write_text(text)
        for store in ["keystore", "truststore"]:
            (files / store).touch(0o600)
            self._ssl_configuration[store].save(files / store, "apassword")
        return zkcells.Server(
            members=len(self._servers),
            read_only_mode=True,
            super_digest="super:D/InIHSb7yEEbrWz8b9l71RjZJU=",
            sasl_users=files / "users" if self.has_sasl else None,
            secure_port=[0] * len(self._servers),
            listen_cert=files / "keystore",
            listen_password_file=files / "password",
            client_ca=files / "truststore",
            client_ca_password_file=files / "password",
        )


harness.ZookeeperCluster = Cluster


# These tests race against the server, and the test server can reply too early for them.
NEED_SLOW_REPLIES = {
    # It must close its connection before the reply to a write arrives.
    "test_connection_dropped",
    # Kazoo wakes `start` before it authenticates. If the login fails before that thread runs, `start` reports a timeout.
    "test_invalid_sasl_auth",
}


@pytest.fixture(autouse=True)
def slow_replies(request, monkeypatch):
    if request.node.name not in NEED_SLOW_REPLIES:
        return
    set_up = harness.KazooTestHarness.setup_zookeeper

    # The setup can replace the server, so the delay comes after it.
    def set_up_and_delay(test, **options):
        set_up(test, **options)
        server = test.cluster.server
        server.delay(200)
        request.addfinalizer(lambda: server.delay(0))

    monkeypatch.setattr(harness.KazooTestHarness, "setup_zookeeper", set_up_and_delay)
