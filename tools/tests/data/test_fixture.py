"""The pytest fixture and `zkcells.Server`, with Kazoo 2.11.0 as the client. Run by tools/tests/all/cli/test_server.rs."""

import os
import socket
import subprocess
import time
from datetime import timedelta

import pytest
import zkcells
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, NotReadOnlyCallError

# No session expires by itself, however busy the machine is.
LONG = {"min_session_timeout": timedelta(minutes=10), "max_session_timeout": "10m"}


@pytest.fixture
def connect(zookeeper):
    clients = []

    def connect(address=zookeeper.address, **options):
        retry = {"max_tries": -1, "delay": 0.01, "max_delay": 0.1}
        clients.append(KazooClient(address, timeout=40, connection_retry=retry, **options))
        clients[-1].start(60)
        return clients[-1]

    yield connect
    for client in clients:
        client.stop()


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def modes(server):
    return [member.mode for member in server.state()]


def member_of(server, session):
    return next((member.id for member in server.state() if session in member.sessions), None)


def owner(client, path):
    return client.retry(client.exists, path).ephemeralOwner


@pytest.mark.zookeeper(members=3)
class TestMarkers:
    @pytest.mark.zookeeper(read_only_mode=True)
    def test_a_marker_keeps_the_settings_of_outer_markers(self, zookeeper):
        assert len(zookeeper.state()) == 3

    @pytest.mark.zookeeper(members=1)
    def test_the_closest_marker_wins(self, zookeeper):
        assert len(zookeeper.state()) == 1


leaked = []


@pytest.mark.parametrize("round", [1, 2])
def test_a_client_that_was_leaked_cannot_write_into_the_next_tree(zookeeper, connect, round):
    if round == 1:
        leaked.append(KazooClient(zookeeper.address, connection_retry={"max_tries": -1, "delay": 0.01, "backoff": 1}))
        leaked[0].start(60)
        return
    with pytest.raises(Exception):
        leaked[0].create_async("/leaked").get(timeout=1)
    leaked[0].stop()
    assert not connect().exists("/leaked")


@pytest.mark.parametrize("round", [1, 2])
def test_a_server_has_no_nodes_or_faults_from_earlier_tests(zookeeper, connect, round):
    assert modes(zookeeper) == ["standalone"]
    client = connect()
    client.create("/left")
    client.stop()
    zookeeper.lose_reply("create")
    zookeeper.stop()


@pytest.mark.zookeeper(**LONG)
def test_nodes_and_sessions_survive_a_stop_and_a_restart(zookeeper, connect):
    client, states = connect(), []
    session = client.client_id[0]
    client.create("/mine", ephemeral=True)
    client.add_listener(states.append)
    zookeeper.stop()
    assert modes(zookeeper) == ["stopped"]
    zookeeper.start()
    until(lambda: len(states) == 2)
    zookeeper.restart()
    until(lambda: len(states) == 4)
    assert states == ["SUSPENDED", "CONNECTED"] * 2
    assert owner(client, "/mine") == session


@pytest.mark.zookeeper(members=3, **LONG)
def test_a_client_moves_to_another_member(zookeeper, connect):
    assert [member.address for member in zookeeper.state()] == zookeeper.addresses
    assert sorted(modes(zookeeper)) == ["follower", "follower", "leader"]
    session = connect().client_id[0]
    first = member_of(zookeeper, session)
    zookeeper.stop(first)
    until(lambda: member_of(zookeeper, session) not in (None, first))
    assert modes(zookeeper).count("stopped") == 1
    zookeeper.stop(first % 3 + 1)
    assert sorted(modes(zookeeper)) == ["looking", "stopped", "stopped"]
    zookeeper.heal()
    assert "leader" in modes(zookeeper)


@pytest.mark.zookeeper("--members=3", read_only_mode=True)
def test_members_without_a_quorum_serve_read_only_clients(zookeeper, connect):
    zookeeper.lose_quorum()
    client = connect(read_only=True)
    assert client.get_children("/") == ["zookeeper"]
    with pytest.raises(NotReadOnlyCallError):
        client.create("/a")
    zookeeper.restore_quorum()
    connect().create("/a")


def test_only_the_matching_request_loses_its_reply(zookeeper, connect):
    client = connect()
    zookeeper.lose_reply("create", "/a b&c")
    client.create("/a b")
    assert client.exists("/a b&c") is None
    with pytest.raises(ConnectionLoss):
        client.create("/a b&c")
    assert connect().exists("/a b&c")


@pytest.mark.zookeeper(members=3, **LONG)
def test_the_clock_expires_only_disconnected_sessions(zookeeper, connect):
    lost, kept = connect(zookeeper.addresses[0]), connect(zookeeper.addresses[1])
    lost.create("/lost", ephemeral=True)
    kept.create("/kept", ephemeral=True)
    zookeeper.stop(1)
    zookeeper.advance(timedelta(minutes=1))
    assert kept.retry(kept.exists, "/lost")
    zookeeper.advance(600_000)
    assert sorted(kept.retry(kept.get_children, "/")) == ["kept", "zookeeper"]


def test_expire_and_drop_act_on_one_session(zookeeper, connect):
    one, other, states = connect(), connect(), []
    one.add_listener(states.append)
    one.create("/one", ephemeral=True)
    other.create("/other", ephemeral=True)
    zookeeper.drop(one.client_id[0])
    until(lambda: states == ["SUSPENDED", "CONNECTED"])
    zookeeper.expire(one.client_id[0])
    assert sorted(other.get_children("/")) == ["other", "zookeeper"]


def test_the_tls_port_serves_the_same_tree(tmp_path, connect):
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    subprocess.run([*request.split(), "-out", cert, "-keyout", key], check=True)
    with zkcells.Server(secure_port=0, listen_cert=cert, listen_key=key) as server:
        connect(server.secure_address, use_ssl=True, ca=str(cert)).create("/secret")
        assert connect(server.address).exists("/secret")


@pytest.mark.zookeeper(max_per_address=7, read_only_mode=False, tick=timedelta(seconds=5))
def test_settings_reach_the_server(connect):
    assert {"maxClientCnxns=7", "tickTime=5000"} <= set(connect().command(b"conf").split())


@pytest.mark.parametrize("ttl_nodes", [False, True])
def test_ttl_nodes_need_their_setting(ttl_nodes):
    with zkcells.Server(ttl_nodes=ttl_nodes) as server:
        # Kazoo cannot create TTL nodes.
        create = [zkcells.program(), "--server", server.address, "--timeout=60s", "create", "--ttl=1h", "/a"]
        done = subprocess.run(create, env={**os.environ, "ZK_JOURNAL": "off"}, capture_output=True, text=True)
    assert (done.returncode, "extendedTypesEnabled" in done.stderr) == ((0, False) if ttl_nodes else (1, True))


def test_errors_say_why(zookeeper):
    with pytest.raises(ValueError, match="member"):
        zookeeper.stop(2)
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(RuntimeError, match="has exited"):
        zkcells.Server(port=taken.getsockname()[1])
