"""Cuts one of three gateways off from nyc, behind HAProxy. Run it with tools/tests/long.d/haproxy."""

import asyncio
import contextlib
import json
import os
import re
import socket
import struct
import sys
import tempfile
from pathlib import Path

from relay import Relay

BALANCER = "127.0.0.10"
GATEWAYS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
SESSION_TIMEOUT = 18
CLIENTS = 12
CREATE, EXISTS = 1, 3
BROKEN = (OSError, EOFError, asyncio.TimeoutError)

CONTROL = """\
listen zookeeper
    mode tcp
    bind :2181,:2182
    timeout connect 1s
    option redispatch 1
    timeout client 60s
    timeout server 60s
    balance leastconn
    option httpchk GET /readyz
    default-server send-proxy-v2 check port 9090 check-ssl ca-file ca.pem
    server gateway1 gateway1
    server gateway2 gateway2
    server gateway3 gateway3
"""


def guide():
    section = Path("etc/docs/gateway.md").read_text().split("## Put a load balancer in front")[1]
    return re.search(r"```text\n(.*?)```", section, re.S)[1]


def localized(config, ports):
    """Replaces the addresses in `config`, and removes what the guide says to remove without TLS."""
    config = config.replace(" check-ssl ca-file ca.pem", "").replace("port 9090", f"port {ports[9090]}")
    config = re.sub(r":(218[12])\b", lambda found: f"{BALANCER}:{ports[int(found[1])]}", config)
    return re.sub(r"(?m) gateway(\d)$", lambda found: " " + GATEWAYS[int(found[1]) - 1], config)


def free_ports():
    with contextlib.ExitStack() as stack:
        return {
            port: stack.enter_context(socket.create_server((BALANCER, 0))).getsockname()[1]
            for port in (2181, 2182, 9090)
        }


def sized(data):
    return struct.pack(">i", len(data)) + data


class Client:
    """A ZooKeeper session that, unlike a library, shows each attempt to connect."""

    def __init__(self, address):
        self.address = address
        self.session = bytes(8) + sized(bytes(16))
        self.reader = self.writer = None
        self.was_disconnected = False

    async def exchange(self, payload):
        self.writer.write(sized(payload))
        length = await asyncio.wait_for(self.reader.readexactly(4), SESSION_TIMEOUT / 3)
        return await self.reader.readexactly(int.from_bytes(length, "big"))

    async def connect(self):
        """Makes one attempt to open or resume the session, and returns whether it has succeeded."""
        with contextlib.suppress(*BROKEN):
            self.reader, self.writer = await asyncio.open_connection(*self.address)
            reply = await self.exchange(struct.pack(">iqi", 0, 0, SESSION_TIMEOUT * 1000) + self.session + b"\0")
            if reply[4:8] != bytes(4):
                self.session = reply[8:36]
                return True
        self.close()
        return False

    def close(self):
        if self.writer:
            self.writer.close()

    async def succeeds(self, op, path, rest):
        reply = await self.exchange(struct.pack(">ii", 1, op) + sized(path.encode()) + rest)
        return reply[12:16] == bytes(4)

    async def exists(self, path):
        return await self.succeeds(EXISTS, path, b"\0")

    async def lock(self, path):
        open_acl = struct.pack(">ii", 1, 31) + sized(b"world") + sized(b"anyone")
        ephemeral = struct.pack(">i", 1)
        assert await self.succeeds(CREATE, path, sized(b"") + open_acl + ephemeral)

    async def keep_alive(self, turn):
        while True:
            await asyncio.sleep(0.5)
            try:
                await self.exists("/")
            except BROKEN:
                self.was_disconnected = True
                self.close()
                # One at a time, so that the control does not depend on how many attempts overlap.
                async with turn:
                    while not await self.connect():
                        await asyncio.sleep(0.5)


async def start(stack, *command, **options):
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, **options)
    stack.push_async_callback(process.wait)
    stack.callback(lambda: process.returncode is None and process.kill())
    return process


async def start_zk(stack, arguments, **variables):
    """Starts a server, and returns its host and port."""
    process = await start(stack, sys.argv[1], *arguments.split(), env=os.environ | {"RUST_LOG": "off"} | variables)
    host, port = (await process.stdout.readline()).decode().split()[-1].split(":")
    return host, int(port)


async def start_balancer(stack, file):
    await start(stack, "haproxy", "-db", "-n", "200", "-f", file)


async def connected(stack, address):
    client = Client(address)
    stack.callback(client.close)
    while not await client.connect():
        await asyncio.sleep(0.1)
    return client


async def drill(name, config):
    """Returns how many locks are lost, and how many new clients are refused."""
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports = free_ports()
        nyc = await start_zk(stack, "test-server --port 0")
        routes = [Relay(f"{nyc[0]}:{nyc[1]}") for _ in GATEWAYS]
        for host, route in zip(GATEWAYS, routes):
            cell = {"addrs": route.address, "root": "/", "gateway_port": ports[2182]}
            stack.callback(route.close)
            file = directory / f"{host}.json"
            file.write_text(json.dumps({"nyc": cell, "sjc": "memory:"}))
            arguments = f"gateway --address {host} --port {ports[2181]} --metrics {host}:{ports[9090]}"
            arguments += " --proxy-protocol-from 127.0.0.0/8"
            await start_zk(stack, arguments, ZK_CLIENT_CONFIG=str(file), ZK_CLIENT_LOCAL_CELL="nyc")
        (directory / "haproxy.cfg").write_text(localized(config, ports))
        await start_balancer(stack, directory / "haproxy.cfg")

        cell_port = (BALANCER, ports[2182])
        holders = {f"/lock{number}": await connected(stack, cell_port) for number in range(CLIENTS)}
        turn = asyncio.Lock()
        for path, holder in holders.items():
            await holder.lock(path)
            stack.callback(asyncio.create_task(holder.keep_alive(turn)).cancel)
        routes[0].close()
        await asyncio.sleep(SESSION_TIMEOUT + 5)

        direct = await connected(stack, nyc)
        lost = [await direct.exists(path) for path in holders].count(False)
        moved = sum(holder.was_disconnected for holder in holders.values())
        refused = 0
        for _ in range(CLIENTS):
            client = Client(cell_port)
            refused += not await client.connect()
            client.close()
        print(f"{name}: {moved} holders were disconnected, {lost} locks lost, {refused} new clients refused")
        assert moved > 0, "the fault has hit no holder"
        reader = await connected(stack, (BALANCER, ports[2181]))
        assert await reader.exists("/zk"), "the read port does not work"
        return lost, refused


async def main():
    lost, refused = await drill("control", CONTROL)
    assert lost > 0 and refused > 0, "the control was not caught"
    assert await drill("guide", guide()) == (0, 0)


if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(main(), 180))
