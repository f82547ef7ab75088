"""Tests for mapping errors to gRPC statuses and back."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # the stubs leave it out

from raftd import __version__, errors
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc.grpc_status import DEFAULT_DEADLINE_S, MAX_CHARS, status_code
from raftd.storage.errors import StorageFull
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import PeerClient, Purpose, RpcFailed, wrap_rpc_error
from tests.raftd.services.servers import CLUSTER, Host, channel_to, make_host, rpc_failure, serving

Code = grpc.StatusCode


def every_error(kind: type[errors.RaftdError] = errors.RaftdError) -> Iterator[type[errors.RaftdError]]:
    if kind in errors._REMOTE_ERRORS.values():
        yield kind
        for branch in kind.__subclasses__():
            yield from every_error(branch)


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (errors.UnknownKind, Code.INVALID_ARGUMENT),
        (errors.PayloadTooLarge, Code.INVALID_ARGUMENT),
        (errors.TaskNotFound, Code.NOT_FOUND),
        (errors.NoLeader, Code.UNAVAILABLE),
        (errors.NotLeader, Code.UNAVAILABLE),
        (errors.NoQuorum, Code.UNAVAILABLE),
        (errors.OutcomeUnknown, Code.ABORTED),
        (errors.DeadlineExceeded, Code.DEADLINE_EXCEEDED),
        (errors.QueueFull, Code.RESOURCE_EXHAUSTED),
        (errors.TooManyUncommitted, Code.RESOURCE_EXHAUSTED),
        (errors.RequestIdConflict, Code.ALREADY_EXISTS),
        (errors.RequestExpired, Code.FAILED_PRECONDITION),
        (errors.StaleToken, Code.FAILED_PRECONDITION),
        (errors.Unauthenticated, Code.UNAUTHENTICATED),
        (errors.WrongIdentity, Code.PERMISSION_DENIED),
        (errors.StorageError, Code.INTERNAL),
        (errors.IncompatibleVersion, Code.UNIMPLEMENTED),
        (errors.RaftdError, Code.UNKNOWN),
    ],
)
def test_each_error_class_has_a_grpc_status(kind: type[errors.RaftdError], code: Code) -> None:
    assert status_code(kind("x")) is code


def test_only_errors_that_are_safe_to_repeat_have_the_status_unavailable() -> None:
    """Generic clients retry UNAVAILABLE automatically."""
    unavailable = {kind for kind in every_error() if status_code(kind("x")) is Code.UNAVAILABLE}
    assert errors.OutcomeUnknown not in unavailable
    assert all(kind.retryable for kind in unavailable)


async def provoke_error(host: Host, error: Exception) -> tuple[grpc.aio.AioRpcError, dict[str, str]]:
    host.node.follow(1, leads=True)
    host.scheduler.fail = lambda: error
    async with channel_to(host.address) as channel:
        try:
            await SchedulerStub(channel).Submit(pb.SubmitRequest())
        except grpc.aio.AioRpcError as failed:
            return failed, dict(wrap_rpc_error(failed).trailing)
    raise AssertionError("the call was answered")


async def test_every_error_keeps_its_type_over_grpc(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host):
        for kind in every_error():
            if kind in (errors.NoLeader, errors.NotLeader):
                continue  # tests/raftd/services/test_forwarding.py tests these two errors
            failed, _ = await provoke_error(host, kind("it did not work", hint="try this"))
            error = wrap_rpc_error(failed).error()
            assert (type(error), error.message, error.hint) == (kind, "it did not work", "try this")


async def test_errors_with_text_that_headers_do_not_allow_can_be_sent(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host):
        failed, trailing = await provoke_error(
            host, errors.InvalidRequest("naïve\n" * 5_000, hint="füge\n\tzu " * 5_000)
        )
        assert failed.code() is Code.INVALID_ARGUMENT
        assert (failed.details() or "").startswith("naïve\nnaïve")
        assert trailing["raftd-hint"].startswith("f?ge??zu")
        assert len(trailing["raftd-hint"]) == MAX_CHARS


async def test_a_full_disk_during_a_snapshot_is_reported_as_disk_full(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host):
        failed, trailing = await provoke_error(
            host, StorageFull("/data/snapshots", "the snapshot of entry 7")
        )
        assert failed.code() is Code.RESOURCE_EXHAUSTED
        assert failed.details() == "no space for the snapshot of entry 7 in /data/snapshots"
        assert trailing["raftd-error"] == "disk_full"
        assert trailing["raftd-hint"].startswith("free disk space")


async def test_a_bug_is_logged_and_its_details_are_not_sent(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    host = make_host(tmp_path)
    async with serving(host):
        failed, trailing = await provoke_error(host, ZeroDivisionError("a secret"))
        assert failed.code() is Code.INTERNAL
        assert "secret" not in (failed.details() or "")
        assert trailing == {"raftd-error": errors.INTERNAL_CODE}
    assert "a secret" in caplog.text
    assert "Traceback" in caplog.text


async def test_a_call_that_ends_with_the_server_is_not_logged_as_a_bug(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A stopping server ends the streams of other nodes, whatever they wait for."""

    stopped: Exception = cygrpc._ServerStoppedError("Server already stopped.")
    host, met = make_host(tmp_path), asyncio.Event()

    def meet() -> Exception:
        met.set()
        return stopped

    host.node.follow(1, leads=True)
    host.scheduler.fail = meet
    async with channel_to(host.address) as channel:
        async with serving(host):
            call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest()))
            await met.wait()
        with pytest.raises(grpc.aio.AioRpcError):
            await call
    # asyncio may log errors about late gRPC events from the loop of an earlier test.
    loud = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert not [record for record in loud if record.name != "asyncio"]


async def test_the_error_of_another_node_is_passed_on_unchanged(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host):
        their_own = (("raftd-error", "queue_full"), ("raftd-hint", "later"), ("raftd-leader", "n3=h:1"))
        failed, trailing = await provoke_error(host, RpcFailed(Code.RESOURCE_EXHAUSTED, "full", their_own))
        assert (failed.code(), failed.details()) == (Code.RESOURCE_EXHAUSTED, "full")
        assert tuple(trailing.items()) == their_own


async def test_a_stream_that_fails_ends_with_the_status_of_the_error(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    host.scheduler.fail = lambda: errors.OutputLost("the output was lost with its node")
    async with serving(host), channel_to(host.address) as channel:
        watch = SchedulerStub(channel).Watch(pb.WatchRequest())
        first = await watch.read()
        assert isinstance(first, pb.WatchResponse)
        code, trailing = await rpc_failure(watch.read())
        assert (code, trailing["raftd-error"]) == (Code.NOT_FOUND, "output_lost")


async def test_the_work_ends_before_the_callers_deadline(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    host.node.follow(1, leads=True)
    async with serving(host), channel_to(host.address) as channel:
        stub = SchedulerStub(channel)
        await stub.Submit(pb.SubmitRequest(), timeout=40)
        assert 30 < host.scheduler.remaining_s < 40
        await stub.Submit(pb.SubmitRequest())
        assert host.scheduler.remaining_s == DEFAULT_DEADLINE_S


async def test_a_call_to_a_dead_node_reports_that_nothing_was_sent(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    gone = make_host(tmp_path, 2)
    async with serving(gone):
        remote = gone.remote
    with pytest.raises(errors.PeerUnreachable, match="n2"):
        await host.caller.unary(remote, "/raftd.v2.Admin/NodeInfo", b"", 10)
    with pytest.raises(errors.PeerUnreachable, match="n2"):
        async for _ in host.caller.stream(remote, "/raftd.v2.Scheduler/Watch", b"", Purpose.LOGS, 10):
            pass
    await host.caller.close()


async def test_cuts_in_both_directions_affect_calls(tmp_path: Path) -> None:
    host, other = make_host(tmp_path), make_host(tmp_path, 2)
    async with serving(host, other):
        method = "/raftd.v2.Admin/NodeInfo"
        await host.caller.unary(other.remote, method, b"", 10)
        for cut in (("n1", "n2"), ("n2", "n1")):
            host.faults.change([cut], [], heal=True)
            with pytest.raises(errors.PeerUnreachable, match="partitioned"):
                await host.caller.unary(other.remote, method, b"", 10)
        host.faults.change([], [], heal=True)
        await host.caller.unary(other.remote, method, b"", 10)


async def test_a_cut_ends_a_stream_from_another_node(tmp_path: Path) -> None:
    host, other = make_host(tmp_path), make_host(tmp_path, 2)
    async with serving(host, other):
        other.scheduler.hold.clear()
        responses = host.caller.stream(other.remote, "/raftd.v2.Scheduler/Watch", b"", Purpose.LOGS, 10)
        await anext(responses)
        other.faults.change([("n2", "n1")], [], heal=True)
        other.scheduler.hold.set()
        with pytest.raises(RpcFailed) as caught:
            await anext(responses)
        assert isinstance(caught.value.error(), errors.PeerUnreachable)


def test_a_failure_contains_the_known_leader() -> None:
    failed = RpcFailed(Code.UNAVAILABLE, "no", (("raftd-error", "not_leader"), ("raftd-leader", "n3=h:1")))
    error = failed.error()
    assert isinstance(error, errors.NotLeader)
    assert (error.leader, error.address) == ("n3", "h:1")


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (Code.UNAVAILABLE, errors.PeerUnreachable),
        (Code.DEADLINE_EXCEEDED, errors.DeadlineExceeded),
        (Code.RESOURCE_EXHAUSTED, errors.PayloadTooLarge),
    ],
)
def test_errors_of_grpc_itself_become_typed_errors(code: Code, kind: type[errors.RaftdError]) -> None:
    assert type(RpcFailed(code, "").error()) is kind


async def test_calls_between_nodes_contain_sender_and_receiver(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    assert isinstance(host.caller, PeerClient)
    pairs = dict(host.caller.metadata(RemoteNode("n2", 2, "h:1"), ("more", "x")))
    assert pairs == {
        "raftd-cluster": f"{CLUSTER:016x}",
        "raftd-from": "n1",
        "raftd-from-store": f"{1:016x}",
        "raftd-to-store": f"{2:016x}",
        "raftd-version": __version__,
        "more": "x",
    }


def test_response_cannot_pass_for_a_local_error() -> None:
    assert type(errors.from_code(errors.NodeUnreachable.code, "forged")) is errors.RaftdError
