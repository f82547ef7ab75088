"""The gRPC server: binding, health, reflection and authentication.

A host is the real server of node n1 around fake services. ``make_host`` binds its port, and ``serving`` starts it.
A channel with ``token=""`` is unauthenticated.
"""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from raftd.errors import ConfigError
from raftd.pb import scheduler_pb2
from raftd.pb.admin_pb2 import NodeInfoRequest
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc import anonymous_limits
from tests.raftd.services.servers import (
    channel_to,
    make_host,
    rpc_error_code,
    rpc_failure,
    rpc_status,
    serving,
)
from tests.support.certificates import TOKEN
from tests.support.waiting import eventually

SERVICES = ("raftd.v2.Scheduler", "raftd.v2.Admin", "raftd.v2.Blobs", "raftd.v2.Consensus")
SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


def health_stub(channel: grpc.aio.Channel) -> Any:
    """Return an untyped stub: the package's stubs have no types for asynchronous clients."""
    return health_pb2_grpc.HealthStub(channel)


async def test_port_in_use_raises_config_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with pytest.raises(ConfigError, match=f"port in use.*{port}") as exc_info:
            make_host(tmp_path, listen=f"127.0.0.1:{port}")
    assert exc_info.value.hint


async def test_two_servers_do_not_share_a_port(tmp_path: Path) -> None:
    first = make_host(tmp_path)
    async with serving(first):
        with pytest.raises(ConfigError, match="port in use"):
            make_host(tmp_path, number=2, listen=first.address)


async def test_non_local_listen_address_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot listen on 192\.0\.2\.1:1"):
        make_host(tmp_path, listen="192.0.2.1:1")  # reserved for documentation (RFC 5737)


async def test_scheduler_health_requires_known_leader(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        stub = health_stub(channel)

        async def has_status(service: str, status: int) -> bool:
            response = await stub.Check(health_pb2.HealthCheckRequest(service=service))
            return bool(response.status == status)

        no_leader, this_node, other_node = 0, 1, 7
        for leader, expected in (
            (no_leader, NOT_SERVING),
            (other_node, SERVING),
            (no_leader, NOT_SERVING),
            (this_node, SERVING),
        ):
            host.node.set_leader(leader)
            for service in ("", "raftd.v2.Scheduler"):  # "" is the server as a whole
                await eventually(
                    partial(has_status, service, expected),
                    timeout_s=10,
                    what=f"the health of {service!r} to change",
                )
            for service in SERVICES[1:]:  # all but the scheduler
                assert await has_status(service, SERVING)


async def test_reflection_lists_every_service(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        stub: Any = reflection_pb2_grpc.ServerReflectionStub(cast("Any", channel))
        call = stub.ServerReflectionInfo()
        await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        response = await call.read()
        names = {service.name for service in response.list_services_response.service}
        assert {*SERVICES, "grpc.health.v1.Health"} <= names

        await call.write(reflection_pb2.ServerReflectionRequest(file_containing_symbol="raftd.v2.Scheduler"))
        response = await call.read()
        assert response.file_descriptor_response.file_descriptor_proto
        await call.done_writing()


@pytest.mark.parametrize(
    "header",
    [
        pytest.param(None, id="no header"),
        pytest.param("", id="empty"),
        pytest.param("Bearer", id="no token"),
        pytest.param("Bearer wrong", id="wrong token"),
        pytest.param(TOKEN, id="no scheme"),
        pytest.param(f"Basic {TOKEN}", id="wrong scheme"),
    ],
)
async def test_rpc_without_valid_token_is_rejected(tmp_path: Path, header: str | None) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        metadata = () if header is None else (("authorization", header),)
        code, trailing = await rpc_failure(AdminStub(channel).NodeInfo(NodeInfoRequest(), metadata=metadata))
        assert code is grpc.StatusCode.UNAUTHENTICATED
        assert trailing["raftd-error"] == "unauthenticated"
        watch = SchedulerStub(channel).Watch(scheduler_pb2.WatchRequest(), metadata=metadata)
        assert await rpc_status(watch.read()) is grpc.StatusCode.UNAUTHENTICATED


async def test_unauthenticated_rpc_is_rejected_before_request_body(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        call: Any = channel.stream_unary("/raftd.v2.Scheduler/Submit")()  # sends only the method
        assert await rpc_status(asyncio.wait_for(call, timeout=20)) is grpc.StatusCode.UNAUTHENTICATED


async def test_anonymous_streams_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anonymous_limits, "MAX_OPEN_RPCS", 2)
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:

        async def watch(*metadata: tuple[str, str]) -> Any:
            call = health_stub(channel).Watch(health_pb2.HealthCheckRequest(), metadata=metadata)
            await call.read()
            return call

        first, _ = await watch(), await watch()
        assert await rpc_status(watch()) is grpc.StatusCode.RESOURCE_EXHAUSTED

        # Authenticated streams are exempt.
        await watch(("authorization", f"Bearer {TOKEN}"))

        # Closing a stream frees its place.
        first.cancel()

        async def can_open_stream() -> bool:
            try:
                await watch()
            except grpc.aio.AioRpcError:
                return False
            return True

        await eventually(can_open_stream, timeout_s=20, what="capacity for another stream")


async def test_pending_anonymous_health_checks_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # One admitted check has to wait for its turn, and must count toward the limit too.
    monkeypatch.setattr(anonymous_limits, "MAX_OPEN_RPCS", anonymous_limits.MAX_CONCURRENT_CHECKS + 1)
    monkeypatch.setattr(anonymous_limits, "REQUEST_TIMEOUT_S", 60)  # stalled checks stay open
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        check: Any = channel.stream_unary("/grpc.health.v1.Health/Check")
        calls = [check() for _ in range(anonymous_limits.MAX_OPEN_RPCS + 1)]  # none of them sends its request
        await eventually(lambda: any(call.done() for call in calls), timeout_s=20, what="a rejection")
        assert [await call.code() for call in calls if call.done()] == [grpc.StatusCode.RESOURCE_EXHAUSTED]
        for call in calls:
            call.cancel()


@pytest.mark.steady_time
async def test_anonymous_request_has_size_limit(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        large = health_pb2.HealthCheckRequest(service="s" * anonymous_limits.MAX_REQUEST_BYTES)
        assert await rpc_error_code(health_stub(channel).Check(large)) == "payload_too_large"


@pytest.mark.steady_time
async def test_anonymous_request_has_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anonymous_limits, "REQUEST_TIMEOUT_S", 0.05)
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address, token="") as channel:
        stalled: Any = channel.stream_unary("/grpc.health.v1.Health/Check")()  # never sends its request
        assert await rpc_status(asyncio.wait_for(stalled, timeout=20)) is grpc.StatusCode.DEADLINE_EXCEEDED
