"""Startup retries for dependencies that may not be ready right after boot: DNS, addresses, routes and members."""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from msgspec.structs import replace

from raftd.base.addresses import DEFAULT_PORT, split_address
from raftd.base.config import NodeConfig
from raftd.errors import Unavailable
from raftd.security.join_file import JoinFile, reread
from raftd.slot.system.lease_clock import boottime_ms

log = logging.getLogger(__name__)

RETRY_DELAY_S = 0.5

T = TypeVar("T")


async def retry_until(step: Callable[[], Awaitable[T]], until_ms: float) -> T:
    """Retry ``step`` on ``Unavailable``, logging each new reason. Re-raise once ``boottime_ms`` passes the deadline."""
    reason = ""
    while True:
        try:
            return await step()
        except Unavailable as error:
            if boottime_ms() >= until_ms:
                raise
            if error.message != reason:
                log.warning("%s; retrying. If this persists, %s", error.message, error.hint)
            reason = error.message
        await asyncio.sleep(RETRY_DELAY_S)


async def wait_for_network(config: NodeConfig, join_file: JoinFile, until_ms: float = math.inf) -> NodeConfig:
    """Wait until the listen addresses are assigned to this machine. Return the config with ``listen`` filled in."""

    def resolve() -> NodeConfig:
        for address in filter(None, (config.listen, config.metrics)):
            _check_local(address)
        if not config.any_host:
            return config
        members = [address for _, address in reread(config.join_file, join_file).addresses]
        return replace(config, listen=f"{_source_address(members)}:{DEFAULT_PORT}")

    return await retry_until(lambda: asyncio.to_thread(resolve), until_ms)


def _check_local(address: str) -> None:
    """Raise ``Unavailable`` unless the host resolves to a local address."""
    host, _ = split_address(address)
    with suppress(socket.gaierror, UnicodeError):
        for family, kind, proto, _, sockaddr in socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM):
            try:
                with socket.socket(family, kind, proto) as probe:
                    probe.bind(sockaddr)
            except OSError as error:  # the server reports any other error when it binds
                if error.errno == errno.EADDRNOTAVAIL:
                    continue
            return
    raise Unavailable(f"{host} is not a local hostname or address", hint="correct --listen or --metrics")


def _source_address(addresses: Sequence[str]) -> str:
    """Return the source IP address of the route to the members, at which they can also reach this machine.

    Raises:
        Unavailable: there is no route to any member.
    """
    for host, port in map(split_address, addresses):
        with suppress(socket.gaierror):
            for family, kind, proto, _, sockaddr in socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM):
                with suppress(OSError), socket.socket(family, kind, proto) as probe:
                    probe.connect(sockaddr)  # sends no packet; the kernel only selects a source address
                    ip: str = probe.getsockname()[0]
                    return f"[{ip}]" if ":" in ip else ip
    raise Unavailable(f"no route to {', '.join(addresses)}", hint="check the hostnames and the network")
