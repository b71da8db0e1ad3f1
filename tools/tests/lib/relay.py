"""A TCP relay that injects faults or latency. All relays share one thread."""

import asyncio
import collections
import contextlib
import random
import threading
import time

CHUNK_BYTES = 16 * 1024

# The opcodes of the four creates, delete, setData and multi.
WRITES = {1, 15, 19, 21, 2, 5, 14}

LOOP = asyncio.new_event_loop()
threading.Thread(target=LOOP.run_forever, daemon=True).start()


def in_relay_thread(method):
    """Turns a coroutine into a function that other threads call and wait for."""

    def call(*arguments):
        return asyncio.run_coroutine_threadsafe(method(*arguments), LOOP).result(timeout=60)

    return call


class FrameCounter:
    """Counts the ZooKeeper frames from one client, and the writes among them."""

    def __init__(self):
        self.unparsed = bytearray()
        self.frames = 0
        self.writes = 0

    def feed(self, data):
        self.unparsed += data
        while len(self.unparsed) >= 4:
            length = 4 + int.from_bytes(self.unparsed[:4], "big")
            if len(self.unparsed) < length:
                return
            if self.frames > 0 and int.from_bytes(self.unparsed[8:12], "big") in WRITES:
                self.writes += 1
            del self.unparsed[:length]
            self.frames += 1


class Relay:
    """Forwards each connection from `address` to one of `targets`, chosen at random.

    `loss` is the probability that a ZooKeeper frame is lost, which closes its connection.
    """

    def __init__(self, *targets, port=0, backlog=100, chunk_bytes=CHUNK_BYTES, loss=0):
        self.targets = targets
        # The seconds for which each chunk of replies is held. Pauses add up, because later chunks wait.
        self.reply_pause = 0
        self.losses = collections.Counter()
        self._loss = loss
        self._chunk_bytes = chunk_bytes
        self._is_abandoned = False
        self._abandoned_writers = []
        # What happens to a new connection: `_forward`, `_hang` or `_refuse`.
        self._admit = self._forward
        self._bytes_per_second = None
        self._busy_until = 0
        self._counters = []
        self._connections = set()
        self._hanging = set()
        self._listen(port, backlog)

    @property
    def requests(self):
        """The number of frames from clients so far, without their handshakes."""
        return sum(max(counter.frames - 1, 0) for counter in list(self._counters))

    @property
    def writes(self):
        return sum(counter.writes for counter in list(self._counters))

    @in_relay_thread
    async def cut(self):
        """Closes all connections."""
        self._cancel(self._connections)

    @in_relay_thread
    async def refuse(self):
        """Closes all connections, and each new one at once."""
        self._admit = self._refuse
        self._cancel(self._connections)

    @in_relay_thread
    async def hang_new_connections(self):
        """Accepts new connections, but never forwards them. Old connections keep working."""
        self._admit = self._hang

    @in_relay_thread
    async def stall(self):
        """Forwards nothing, and closes nothing."""
        self._admit = self._hang
        self._flowing.clear()

    @in_relay_thread
    async def throttle(self, bytes_per_second):
        """Limits the replies of all connections together. The connections share the rate fairly."""
        self._bytes_per_second = bytes_per_second

    @in_relay_thread
    async def heal(self):
        """Ends a refusal or a stall."""
        self._admit = self._forward
        self._flowing.set()
        self._cancel(self._hanging)

    @in_relay_thread
    async def abandon(self):
        """Like `refuse`, but leaves the servers' connections open."""
        self._is_abandoned = True
        self._admit = self._refuse
        self._cancel(self._connections)

    @in_relay_thread
    async def stop_listening(self):
        """Frees the port. Old connections keep working."""
        self._listener.close()

    @in_relay_thread
    async def close(self):
        self._listener.close()
        self._cancel(self._connections)

    @in_relay_thread
    async def _listen(self, port, backlog):
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", port, backlog=backlog)
        self.port = self._listener.sockets[0].getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"

    @staticmethod
    def _cancel(tasks):
        for task in tasks:
            task.cancel()

    async def _serve(self, reader, writer):
        task = asyncio.current_task()
        self._connections.add(task)
        try:
            await self._admit(reader, writer)
        except (OSError, asyncio.CancelledError):
            # A peer or a fault has ended the connection.
            pass
        finally:
            self._connections.discard(task)
            self._hanging.discard(task)
            writer.close()

    async def _refuse(self, _reader, writer):
        writer.transport.abort()

    async def _hang(self, reader, _writer):
        self._hanging.add(asyncio.current_task())
        while await reader.read(CHUNK_BYTES):
            pass

    async def _connect(self):
        host, port = random.choice(self.targets).split(":")
        return await asyncio.open_connection(host, port, limit=max(self._chunk_bytes, 1 << 16))

    async def _forward(self, client_reader, client_writer):
        server_reader, server_writer = await self._connect()
        counter = FrameCounter()
        self._counters.append(counter)
        directions = [
            asyncio.create_task(self._copy(client_reader, server_writer, counter)),
            asyncio.create_task(self._copy(server_reader, client_writer)),
        ]
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            # A stall hides the end of a connection, too.
            await self._flowing.wait()
        finally:
            self._cancel(directions)
            if self._is_abandoned:
                # Garbage collection would close the connection.
                self._abandoned_writers.append(server_writer)
            else:
                server_writer.close()

    async def _read(self, reader, direction):
        """Returns the next bytes to forward, or none if the connection must close."""
        if not self._loss:
            return await reader.read(self._chunk_bytes)
        head = await reader.readexactly(4)
        # A four-letter word and its reply are not frames.
        if head[:1].isalpha():
            return head + (await reader.read() if direction == "replies" else b"")
        body = await reader.readexactly(int.from_bytes(head, "big"))
        if random.random() < self._loss:
            self.losses[f"lost {direction}"] += 1
            return b""
        return head + body

    async def _copy(self, reader, writer, request_counter=None):
        """Copies one direction until it ends: requests if there is a `request_counter`, or else replies."""
        try:
            while data := await self._read(reader, "requests" if request_counter else "replies"):
                await self._flowing.wait()
                if request_counter:
                    request_counter.feed(data)
                elif self.reply_pause:
                    await asyncio.sleep(self.reply_pause)
                elif self._bytes_per_second:
                    await self._wait_for_turn(len(data))
                writer.write(data)
                await writer.drain()
        except (OSError, EOFError):
            # A reset ends the connection as a close does.
            pass

    async def _wait_for_turn(self, length):
        now = time.monotonic()
        self._busy_until = max(self._busy_until, now) + length / self._bytes_per_second
        await asyncio.sleep(self._busy_until - now)


class LatencyRelay(Relay):
    """Adds `round_trip` seconds without limiting throughput, and counts the `bytes` in both directions.

    Connecting takes `handshake` seconds. Chunks are pipelined, so stalls, throttling and pauses do not apply.
    """

    def __init__(self, target, round_trip, handshake=0):
        self.bytes = 0
        self._one_way = round_trip / 2
        self._handshake = handshake
        super().__init__(target, backlog=2048, chunk_bytes=1 << 20)

    async def _forward(self, client_reader, client_writer):
        await asyncio.sleep(self._handshake)
        server_reader, server_writer = await self._connect()
        await asyncio.gather(self._delay(client_reader, server_writer), self._delay(server_reader, client_writer))

    async def _delay(self, reader, writer):
        with contextlib.closing(writer):
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(self._chunk_bytes):
                    self.bytes += len(data)
                    LOOP.call_later(self._one_way, lambda data=data: writer.is_closing() or writer.write(data))
            # The close must follow the last chunk.
            await asyncio.sleep(self._one_way + 0.001)
