"""A pytest plugin that keeps the server of Kazoo 2.11.0's test suite between its classes. See tools/tests/long.d/kazoo.

Each test has its own chroot. The suite still replaces the server when its settings change, and stops it at the end.
"""

from kazoo.testing import harness

del harness.KazooTestCase.tearDownClass
