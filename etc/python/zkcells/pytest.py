"""The fixtures for pytest."""

import pytest

from . import Server


@pytest.fixture(scope="session")
def zookeeper_server():
    """The server that all tests share."""
    with Server() as server:
        yield server


@pytest.fixture
def zookeeper(zookeeper_server):
    """A server with an empty tree: an instance of zkcells.Server."""
    yield zookeeper_server
    zookeeper_server.delay(0)
    zookeeper_server.reset()
