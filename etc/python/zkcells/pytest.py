"""The fixtures for pytest."""

import pytest

from . import Server


def pytest_configure(config):
    config.addinivalue_line("markers", "zookeeper(*options, **settings): the arguments of this test's zkcells.Server")


@pytest.fixture(scope="session")
def zookeeper_server():
    """The server that all tests share. Override this fixture to change its settings."""
    with Server() as server:
        yield server


@pytest.fixture
def zookeeper(request):
    """A server with an empty tree and no faults: an instance of zkcells.Server.

    A test with a marker such as `@pytest.mark.zookeeper(members=3)` gets its own server with these settings.
    """
    if marker := request.node.get_closest_marker("zookeeper"):
        with Server(*marker.args, **marker.kwargs) as server:
            yield server
    else:
        server = request.getfixturevalue("zookeeper_server")
        yield server
        server.heal()
        server.reset()
