"""Tests for the Attach stream codec."""

import pytest
from msgspec.structs import replace

from raftd.codec.attach_messages import DOWN, UP, decode_up
from raftd.errors import IncompatibleVersion
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.attach.messages import (
    Assignment,
    AttachDown,
    AttachUp,
    AttemptFinished,
    AttemptLease,
    AttemptProgress,
    DiskSpace,
    Heartbeat,
    Hello,
    Renewal,
    Stop,
    UsageSample,
    Waiting,
    Welcome,
)
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.records import BlobRef, FencingToken
from tests.support.reasons import task_error

TOKEN = FencingToken(epoch=3, counter=17)
FINISHED = AttemptFinished(
    task_id=17,
    attempt=2,
    token=TOKEN,
    outcome=AttemptOutcome.FAILED,
    reason=task_error("boom"),
    result=None,
    blob_locations=("n1",),
    started_at_ms=5,
    finished_at_ms=2**63,
)
HELLO = Hello(
    store_id=9,
    name="w9",
    incarnation=1,
    role="worker",
    slots=2,
    labels={"gpu": "yes"},
    kinds=("noop",),
    address="w9:1",
    running=(TOKEN,),
    start_id=2**64 - 1,
    version="1.0",
    format=9,
)
ASSIGNMENT = Assignment(task_id=17, attempt=1, token=TOKEN, slot=0, kind="noop", args=())


@pytest.mark.parametrize(
    "message",
    [
        AttachUp(),
        AttachUp(hello=HELLO),
        AttachUp(
            heartbeat=Heartbeat(
                sequence=1,
                progress=(AttemptProgress(TOKEN, fraction=-1.0, message="soon", output_line="epoch 3"),),
                out_of_memory=True,
                disk_space=DiskSpace(2**40, has_reflinks=True),
            )
        ),
        AttachUp(
            heartbeat=Heartbeat(
                sequence=1,
                progress=(
                    AttemptProgress(
                        TOKEN, fraction=-1.0, message="", usage=UsageSample(milli_cores=0, memory_bytes=0)
                    ),
                ),
            )
        ),
        AttachUp(waiting=Waiting(()), leaving=True),
        AttachUp(
            finished=tuple(
                replace(FINISHED, result=result)
                for result in (b"seven", b"", BlobRef("ab", size_bytes=7), None)
            )
        ),
        AttachUp(
            finished=(
                replace(
                    FINISHED,
                    stats=AttemptStats(exit_status=0),
                    output_files=(("a", BlobRef("ab", size_bytes=0)),),
                ),
            ),
            clock_ms=9,
        ),
    ],
    ids=["empty", "hello", "progress", "zero usage", "leaving", "result types", "stats and files"],
)
def test_executor_messages_round_trip(message: AttachUp) -> None:
    data = UP.to_message(message).SerializeToString()
    assert decode_up(pb.AttachUp.FromString(data), HELLO.name, HELLO.store_id) == message


def test_leader_messages_round_trip() -> None:
    full_assignment = replace(
        ASSIGNMENT, array_index=0, job_id=3, stop=StopReason.DRAINED, priority=-5, env={"A": ""}
    )
    message = AttachDown(
        welcome=Welcome(lease_ms=6_000, heartbeat_ms=2_000, desired=(full_assignment,)),
        renewal=Renewal(sequence=1, attempts=(AttemptLease(TOKEN, lease_ms=9_000),)),
        start=(ASSIGNMENT,),
        stop=(Stop(TOKEN, StopReason.CANCELLED),),
        recorded=(TOKEN,),
    )
    data = DOWN.to_message(message).SerializeToString()
    assert DOWN.from_message(pb.AttachDown.FromString(data)) == message


def test_hello_identity_is_taken_from_authenticated_peer() -> None:
    hello = decode_up(UP.to_message(AttachUp(hello=HELLO)), "w8", store_id=8).hello
    assert hello == replace(HELLO, name="w8", store_id=8)


def test_unknown_enum_value_is_rejected() -> None:
    with pytest.raises(IncompatibleVersion):
        DOWN.from_message(pb.AttachDown(stop=[pb.Stop(reason=pb.StopReason.ValueType(99))]))
