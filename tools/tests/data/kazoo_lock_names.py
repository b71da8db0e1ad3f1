"""Shares a lock and an election of Kazoo with `zk`. Kazoo has its default settings.

Arguments: the server, a new path, and the binary `zk`.
"""

import subprocess
import sys
import threading

from kazoo.client import KazooClient

server, root, binary = sys.argv[1:]
client = KazooClient(server, timeout=60)
client.start(timeout=60)


def zk(*arguments):
    pipe = subprocess.PIPE
    command = [binary, "--server", server, *arguments]
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


def until_queued(lock):
    """Waits until Kazoo counts a second contender."""
    queued = threading.Event()

    @client.ChildrenWatch(lock.path)
    def changed(_):
        if len(lock.contenders()) == 2:
            queued.set()

    assert queued.wait(60), f"Kazoo does not see zk among {client.get_children(lock.path)}"


for options, recipe in [([], client.Lock), (["--write"], client.Lock), (["--shared"], client.WriteLock)]:
    path = f"{root}/lock{''.join(options)}"
    first = recipe(path)
    first.acquire()
    output, errors = zk("lock", *options, path, "--", "echo", "held").communicate(timeout=60)
    assert output == "" and "the kazoo layout" in errors and "--names" in errors, (options, output, errors)
    job = zk("lock", "--names", "kazoo", *options, path, "--", "sh", "-c", "echo held; cat")
    until_queued(first)
    first.release()
    first_line = job.stdout.readline()
    assert first_line == "held\n", f"{options}: expected 'held', found {first_line!r}"
    assert not recipe(path).acquire(blocking=False), f"Kazoo holds beside zk lock {options}"
    _, errors = job.communicate(timeout=60)
    assert job.returncode == 0, f"{options}: expected exit code 0, found {job.returncode}: {errors}"


def lead():
    output, errors = zk("elect", f"{root}/election", "--", "echo", "led").communicate(timeout=60)
    assert output == "" and "the kazoo layout" in errors, f"zk elect leads beside Kazoo: {errors}"


client.Election(f"{root}/election").run(lead)
client.delete(root, recursive=True)
client.stop()
