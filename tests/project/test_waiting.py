"""The polling helpers return the predicate's value or raise a descriptive error."""

import asyncio
import socket
import threading

import pytest

from tests.support.ports import free_ports
from tests.support.waiting import eventually, wait_until


def test_wait_until_returns_first_truthy_value() -> None:
    values = iter(["", "", "leader"])
    assert wait_until(lambda: next(values), 5, "a leader") == "leader"


def test_wait_until_timeout_names_condition() -> None:
    with pytest.raises(AssertionError, match="a leader"):
        wait_until(lambda: False, 0, "a leader")


async def test_eventually_accepts_functions_and_coroutine_functions() -> None:
    values = iter([0, 7, 0, 8])

    async def next_value() -> int:
        return next(values)

    assert await eventually(lambda: next(values), 5, "seven") == 7
    value: int = await eventually(next_value, 5, "eight")
    assert value == 8


async def test_eventually_timeout_names_condition() -> None:
    with pytest.raises(AssertionError, match="a leader"):
        await eventually(lambda: None, 0, "a leader")


def test_free_ports_are_distinct_and_can_be_bound() -> None:
    ports = free_ports(3)
    assert len(set(ports)) == 3
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()  # a plain bind fails after a closed connection


@pytest.mark.steady_time
async def test_steady_clock_advances_only_while_idle() -> None:
    def block() -> None:
        threading.Event().wait(0.05)

    async with asyncio.timeout(0.02):
        block()
        await asyncio.to_thread(block)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.02)
