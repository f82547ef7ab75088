"""Sending frames to a slot process that does not read them."""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import cast

from raftd.executor.slot_link import LinkHandler, SlotLink
from raftd.executor.supervisor_client import SlotPipes
from raftd.slot.frames import CommandLine, Continue, encode


@contextmanager
def linked() -> Iterator[tuple[SlotLink, socket.socket]]:
    """Yield a link, and the slot's end of its socket. The slot sends nothing, so the link needs no owner."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)
    reader, writer = os.pipe()
    pipes = SlotPipes(0, 1, 0, ours, reader, os.dup(reader), *socket.socketpair())
    with theirs, os.fdopen(writer, "wb"), closing(SlotLink(pipes, cast(LinkHandler, None))) as link:
        yield link, theirs


async def test_frames_for_a_full_socket_arrive_later_and_in_order() -> None:
    with linked() as (link, slot):
        expected = received = b""
        with suppress(BlockingIOError):
            while True:
                expected += bytes(link._sock.send(bytes(65_536)))
        for frame in (CommandLine(("x" * 500_000,)), Continue()):
            link.send(frame)
            expected += encode(frame)
        while len(received) < len(expected):
            received += await asyncio.get_running_loop().sock_recv(slot, 65_536)
        assert received == expected


async def test_frames_for_a_dead_slot_are_dropped() -> None:
    with linked() as (link, slot):
        slot.close()
        link.send(Continue())
    link.send(Continue())
    assert not link._send_buffer
