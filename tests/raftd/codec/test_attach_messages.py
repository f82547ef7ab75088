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
ENDED = AttemptFinished(17, 2, TOKEN, AttemptOutcome.FAILED, task_error("boom"), None, ("n1",), 5, 2**63)
HELLO = Hello(9, "w9", 1, "worker", 2, {"gpu": "yes"}, ("noop",), "w9:1", (TOKEN,), 7, 2**64 - 1, "1.0", 9)
PLAIN = Assignment(17, 1, TOKEN, 0, "noop", ())


@pytest.mark.parametrize(
    "message",
    [
        AttachUp(),
        AttachUp(hello=HELLO),
        AttachUp(heartbeat=Heartbeat(1, (AttemptProgress(TOKEN, -1.0, "soon"),), out_of_memory=True)),
        AttachUp(heartbeat=Heartbeat(1, (AttemptProgress(TOKEN, -1.0, "", usage=UsageSample(0, 0)),))),
        AttachUp(waiting=Waiting(()), leaving=True),
        AttachUp(
            finished=tuple(replace(ENDED, result=one) for one in (b"seven", b"", BlobRef("ab", 7), None))
        ),
        AttachUp(
            finished=(
                replace(ENDED, stats=AttemptStats(exit_status=0), output_files=(("a", BlobRef("ab", 0)),)),
            ),
            clock_ms=9,
        ),
    ],
)
def test_messages_of_an_executor_arrive_unchanged(message: AttachUp) -> None:
    assert decode_up(pb.AttachUp.FromString(UP.to_message(message).SerializeToString()), "w9", 9) == message


def test_messages_of_the_leader_arrive_unchanged() -> None:
    full = replace(PLAIN, array_index=0, job_id=3, stop=StopReason.DRAINED, priority=-5, env={"A": ""})
    message = AttachDown(
        Welcome(6_000, 2_000, (full,), "n1"),
        Renewal(1, (AttemptLease(TOKEN, 9_000),)),
        (PLAIN,),
        (Stop(TOKEN, StopReason.CANCELLED),),
        (TOKEN,),
    )
    assert (
        DOWN.from_message(pb.AttachDown.FromString(DOWN.to_message(message).SerializeToString())) == message
    )


def test_an_executor_cannot_attach_in_the_name_of_another_node() -> None:
    hello = decode_up(UP.to_message(AttachUp(hello=HELLO)), "w8", 8).hello
    assert hello == replace(HELLO, name="w8", store_id=8)


def test_an_unknown_value_of_an_enum_raises_an_error() -> None:
    with pytest.raises(IncompatibleVersion):
        DOWN.from_message(pb.AttachDown(stop=[pb.Stop(reason=pb.StopReason.ValueType(99))]))
