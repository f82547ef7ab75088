"""Sending frames to a slot process that does not read them."""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import cast

from raftd.executor.slot_link import LinkHandler, SlotLink
from raftd.executor.supervisor_client import SlotPipes
from raftd.slot.protocol.channel import encode
from raftd.slot.protocol.frames import CommandLine, Continue


@contextmanager
def open_link() -> Iterator[tuple[SlotLink, socket.socket]]:
    """Yield a link, and the slot's end of its socket. The slot sends nothing, so the link needs no owner."""
    node_end, slot_end = socket.socketpair()
    slot_end.setblocking(False)
    reader, writer = os.pipe()
    queue_writer, queue_reader = socket.socketpair()
    pipes = SlotPipes(
        slot=0,
        serial=1,
        pid=0,
        sock=node_end,
        stdout=reader,
        stderr=os.dup(reader),
        queue_writer=queue_writer,
        queue_reader=queue_reader,
    )
    with slot_end, os.fdopen(writer, "wb"), closing(SlotLink(pipes, cast(LinkHandler, None))) as link:
        yield link, slot_end


async def test_frames_are_buffered_in_order_when_socket_is_full() -> None:
    with open_link() as (link, slot):
        expected = received = b""

        # Fill the socket buffer with zeros.
        with suppress(BlockingIOError):
            while True:
                sent_bytes = link._sock.send(bytes(65_536))
                expected += bytes(sent_bytes)

        for frame in (CommandLine(("x" * 500_000,)), Continue()):
            link.send(frame)
            expected += encode(frame)

        while len(received) < len(expected):
            received += await asyncio.get_running_loop().sock_recv(slot, 65_536)
        assert received == expected


async def test_frames_for_a_dead_slot_are_dropped() -> None:
    with open_link() as (link, slot):
        slot.close()
        link.send(Continue())
    link.send(Continue())  # now the link is closed too
    assert not link._send_buffer
