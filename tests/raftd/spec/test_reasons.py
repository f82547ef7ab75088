"""Reason records, their messages and their documentation."""

import re
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from raftd.spec.encoding import encoded_bytes
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import MAX_REASON_CHARS, Reason, ReasonCode

REFERENCE = Path(__file__).parents[3] / "docs/reference/reasons.md"

CODES = st.sampled_from([code.value for code in ReasonCode]) | st.text(min_size=1)
NAMES = st.sampled_from(["cause", "timeout_ms", "item", "node", "self", "code"]) | st.text()
VALUES = st.sampled_from(["{", "{0.x}", "nan", "9" * 5_000]) | CODES


def test_reference_lists_every_code() -> None:
    documented = re.findall(r"(?m)^\| `(\w+)` \|", REFERENCE.read_text(encoding="utf-8"))
    assert sorted(documented) == sorted(ReasonCode)


def test_unknown_code_falls_back_to_text() -> None:
    assert describe_reason(Reason("gpu_fault", (("gpu", "0"),), "GPU 0 failed")) == "GPU 0 failed"
    assert describe_reason(Reason("gpu_fault")) == "gpu fault"


def test_wrapped_reason_includes_its_cause() -> None:
    cause = Reason.of(ReasonCode.NODE_LOST, "details", node="n1", item=0)
    message = describe_reason(cause.wrapped(ReasonCode.CRASH_LIMIT, count=5))
    assert message.endswith(f"5 times: {describe_reason(cause)}")
    assert "item 0" in message


@given(CODES, st.dictionaries(NAMES, VALUES), VALUES)
def test_any_reported_reason_can_be_rendered(code: str, fields: dict[str, str], text: str) -> None:
    reason = Reason(code, tuple(fields.items()), text)
    assert text in describe_reason(reason)
    assert describe_reason(reason.wrapped(ReasonCode.CRASH_LIMIT, count=1))


def test_truncation_bounds_every_part() -> None:
    long = "x" * 10_000
    reason = Reason(code=long, fields=((long, long),) * 1_000, text=long)
    assert encoded_bytes(reason.truncated()) < 2 * MAX_REASON_CHARS
