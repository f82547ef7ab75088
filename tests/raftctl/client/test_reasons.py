"""Hints that the SDK derives from reason codes."""

import pytest

from raftctl.client.reasons import failure_error, suggest_memory
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import ReasonCode


def exceeded_memory(used_mib: str) -> pb.TaskFinished:
    return pb.TaskFinished(
        reason_code=ReasonCode.MEMORY_REQUEST_EXCEEDED, reason_fields={"used_mib": used_mib}
    )


def test_memory_hint_names_the_sdk_parameter() -> None:
    error = failure_error("t1 failed", "t1", exceeded_memory(used_mib="80"))
    assert "mem=" in str(error)
    assert "104M" in error.hint  # 25% headroom, rounded up


@pytest.mark.parametrize(
    "used_mib",
    ["", "-1", "1G; rm -r .", "²", "9" * 300],
    ids=["empty", "negative", "shell code", "non-ASCII digit", "huge"],
)
def test_malformed_field_gives_no_hint(used_mib: str) -> None:
    assert not suggest_memory([exceeded_memory(used_mib)])


def test_task_output_cannot_spoof_reason_code() -> None:
    text = "used 80M, requested 10M, and may need more; try --mem 100M"
    assert not suggest_memory([pb.TaskFinished(reason=text, reason_code=ReasonCode.TASK_ERROR)])
