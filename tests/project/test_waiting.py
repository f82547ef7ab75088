"""Test support code: the polling helpers, free ports, and the event loop clock of the steady_time marker."""

import asyncio
import socket
import threading

import pytest

from tests.support.ports import free_ports
from tests.support.waiting import eventually, wait_until


def test_wait_until_returns_first_truthy_value() -> None:
    values = iter(["", "", "leader"])
    assert wait_until(lambda: next(values), timeout_s=5, what="a leader") == "leader"


def test_wait_until_timeout_names_condition() -> None:
    with pytest.raises(AssertionError, match="a leader"):
        wait_until(lambda: False, timeout_s=0, what="a leader")


async def test_eventually_accepts_functions_and_coroutine_functions() -> None:
    values = iter([0, 7, 0, 8])

    async def next_value() -> int:
        return next(values)

    assert await eventually(lambda: next(values), timeout_s=5, what="seven") == 7
    value: int = await eventually(next_value, timeout_s=5, what="eight")
    assert value == 8


async def test_eventually_timeout_names_condition() -> None:
    with pytest.raises(AssertionError, match="a leader"):
        await eventually(lambda: None, timeout_s=0, what="a leader")


def test_free_ports_are_distinct_and_can_be_bound() -> None:
    ports = free_ports(3)
    assert len(set(ports)) == 3
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()  # a plain bind fails after a closed connection


@pytest.mark.steady_time
async def test_steady_clock_advances_only_while_idle() -> None:
    def block() -> None:
        threading.Event().wait(0.05)

    # Blocking work takes longer than the timeout, but does not advance the clock.
    async with asyncio.timeout(0.02):
        block()
        await asyncio.to_thread(block)

    # Idle waiting does.
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.02)
