"""Tests for version skew: incompatible RPCs are rejected with an error that names both versions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd import __version__
from raftd.errors import IncompatibleVersion
from raftd.pb.scheduler_pb2 import Submission, SubmitRequest
from raftd.rpc.grpc_status import check_unknown_fields
from raftd.transport.channels import VERSION_KEY, Metadata
from tests.raftd.services.servers import channel_to, make_host, rpc_failure, serving

LATER: Metadata = ((VERSION_KEY, "12.3.4"),)
LATER_FIELD = b"\xc0\x3e\x01"  # field 1000 with the value 1


def start(channel: grpc.aio.Channel, method: str, request: bytes, metadata: Metadata) -> Any:
    ask: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/raftd.v2.Scheduler/{method}")
    return ask(request, metadata=metadata, timeout=20)


async def details(channel: grpc.aio.Channel, method: str, request: bytes, metadata: Metadata) -> str:
    """Assert that an RPC is rejected for a version mismatch, and return the error message."""
    call = start(channel, method, request, metadata)
    code, pairs = await rpc_failure(call)
    assert (code, pairs["raftd-error"]) == (grpc.StatusCode.UNIMPLEMENTED, "incompatible_version")
    assert pairs["raftd-hint"]
    return str(await call.details())


async def test_errors_of_unknown_requests_name_both_versions(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address) as channel:
        unknown = await details(channel, "DoSomethingNew", b"", LATER)
        assert unknown == (
            f"this node runs raftd {__version__}, which does not support RPC DoSomethingNew of version 12.3.4"
        )
        option = await details(channel, "Submit", LATER_FIELD, LATER)
        assert option == (
            f"this node runs raftd {__version__}, which does not support an option sent by version 12.3.4"
        )
        code, _ = await rpc_failure(start(channel, "Submit", b"", LATER))
        assert code is grpc.StatusCode.UNAVAILABLE, "without a leader, that is the answer to a valid request"


async def test_rpc_from_0_5_0_is_rejected_without_being_decoded(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), channel_to(host.address) as channel:
        submit: Any = channel.unary_unary("/raftd.v1.Scheduler/Submit")
        call = submit(b"not protobuf", metadata=((VERSION_KEY, "0.5.0"),), timeout=20)
        _, trailers = await rpc_failure(call)
        message = await call.details()
    assert trailers["raftd-error"] == IncompatibleVersion.code
    assert "0.5.0" in message
    assert __version__ in message


def test_a_new_option_in_a_part_of_a_request_is_found() -> None:
    part = Submission.FromString(Submission(request_id="a").SerializeToString() + LATER_FIELD)
    request = SubmitRequest(submissions=[part])
    check_unknown_fields(request, __version__)
    check_unknown_fields(request, "")
    with pytest.raises(IncompatibleVersion):
        check_unknown_fields(request, "12.3.4")
    check_unknown_fields(SubmitRequest(submissions=[Submission(request_id="a")]), "12.3.4")
