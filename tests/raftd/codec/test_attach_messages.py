"""Tests for the Attach stream codec."""

import pytest
from msgspec.structs import replace

from raftd.base.attempt_stats import AttemptStats
from raftd.codec.attach_messages import DOWN, UP, decode_up
from raftd.errors import IncompatibleVersion
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.attach import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptFinished,
    AttemptLease,
    AttemptProgress,
    Heartbeat,
    Hello,
    Renewal,
    Stop,
    UsageSample,
    Waiting,
    Welcome,
)
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.records import BlobRef, FencingToken
from tests.support.reasons import task_error

TOKEN = FencingToken(3, 17)
FINISHED = AttemptFinished(17, 2, TOKEN, AttemptOutcome.FAILED, task_error("boom"), None, ("n1",), 5, 2**63)
HELLO = Hello(9, "w9", 1, "worker", 2, {"gpu": "yes"}, ("noop",), "w9:1", (TOKEN,), 7, 2**64 - 1, "1.0", 9)
ASSIGNMENT = Assignment(17, 1, TOKEN, 0, "noop", ())


@pytest.mark.parametrize(
    "message",
    [
        AttachUp(),
        AttachUp(hello=HELLO),
        AttachUp(heartbeat=Heartbeat(1, (AttemptProgress(TOKEN, -1.0, "soon"),), out_of_memory=True)),
        AttachUp(heartbeat=Heartbeat(1, (AttemptProgress(TOKEN, -1.0, "", usage=UsageSample(0, 0)),))),
        AttachUp(waiting=Waiting(()), leaving=True),
        AttachUp(
            finished=tuple(
                replace(FINISHED, result=result) for result in (b"seven", b"", BlobRef("ab", 7), None)
            )
        ),
        AttachUp(
            finished=(
                replace(FINISHED, stats=AttemptStats(exit_status=0), output_files=(("a", BlobRef("ab", 0)),)),
            ),
            clock_ms=9,
        ),
    ],
)
def test_executor_messages_round_trip(message: AttachUp) -> None:
    assert decode_up(pb.AttachUp.FromString(UP.to_message(message).SerializeToString()), "w9", 9) == message


def test_leader_messages_round_trip() -> None:
    full_assignment = replace(
        ASSIGNMENT, array_index=0, job_id=3, stop=StopReason.DRAINED, priority=-5, env={"A": ""}
    )
    message = AttachDown(
        Welcome(6_000, 2_000, (full_assignment,), "n1"),
        Renewal(1, (AttemptLease(TOKEN, 9_000),)),
        (ASSIGNMENT,),
        (Stop(TOKEN, StopReason.CANCELLED),),
        (TOKEN,),
    )
    assert (
        DOWN.from_message(pb.AttachDown.FromString(DOWN.to_message(message).SerializeToString())) == message
    )


def test_hello_identity_is_taken_from_authenticated_peer() -> None:
    hello = decode_up(UP.to_message(AttachUp(hello=HELLO)), "w8", 8).hello
    assert hello == replace(HELLO, name="w8", store_id=8)


def test_unknown_enum_value_is_rejected() -> None:
    with pytest.raises(IncompatibleVersion):
        DOWN.from_message(pb.AttachDown(stop=[pb.Stop(reason=pb.StopReason.ValueType(99))]))
