"""The fixtures for pytest."""

import pytest

from . import Server


def pytest_configure(config):
    config.addinivalue_line("markers", "zookeeper(*options, **settings): the arguments of this test's zkcells.Server")


@pytest.fixture(scope="session")
def zookeeper_settings():
    """The keywords of each test's zkcells.Server. Override this fixture to change them."""
    return {}


@pytest.fixture
def zookeeper(request, zookeeper_settings):
    """A new server with an empty tree: an instance of zkcells.Server.

    Its sessions end with the test. Expiring them on a shared server would not do: a client that the test has leaked,
    such as Kazoo, opens a new session, and would write into the next test's tree.

    A marker such as `@pytest.mark.zookeeper(members=3)` adds settings. The markers of the module, the class and the
    test all apply; for the same keyword, the closest wins.
    """
    options = []
    settings = dict(zookeeper_settings)
    for marker in reversed(list(request.node.iter_markers("zookeeper"))):
        options.extend(marker.args)
        settings.update(marker.kwargs)
    with Server(*options, **settings) as server:
        yield server
