"""The encoding of log records and diagnostics in a call's stderr.

A message is encoded as one or more marked lines, each short enough for an atomic pipe write.
"""

import logging
import select
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.calls.reporting import call_output
from raftd.calls.reporting.call_logging import decode_record, encode_record
from raftd.calls.reporting.call_output import (
    MARK,
    Decoder,
    Diagnostic,
    Message,
    Record,
    encode,
    plain_text,
)

LONG = Diagnostic("é\n" * 1_500)  # encoded as several lines
# Ordinary output that resembles the framing of a message.
LOOKALIKES = [b"\x1e", MARK + b"x", MARK + b"1 1/1 [oops\x1f\n", b'\x1e{"a": 1}\n', b"\x1f\n", b"\xff", b"\n"]


def decode(data: bytes, chunk_bytes: int = 1 << 20) -> list[bytes | Message]:
    decoder = Decoder()
    items = []
    for start in range(0, len(data), chunk_bytes):
        items += decoder.feed(data[start : start + chunk_bytes])
    return items + decoder.flush()


@given(
    st.lists(st.sampled_from([*LOOKALIKES, LONG]) | st.builds(Diagnostic, st.text()), max_size=8),
    st.integers(1, 5_000),
)
def test_decoding_is_independent_of_chunk_boundaries(items: list[bytes | Message], chunk_bytes: int) -> None:
    data = b"".join(item if isinstance(item, bytes) else b"".join(encode(item)) for item in items)
    assert plain_text(decode(data, chunk_bytes)) == plain_text(items)


def test_concurrent_writers_can_interleave_lines() -> None:
    other = Diagnostic(LONG.text.upper())
    # Each line identifies the thread that encoded it.
    with ThreadPoolExecutor() as pool:
        other_lines = pool.submit(encode, other).result()
    pairs = zip(encode(LONG), other_lines, strict=True)
    lines = [line for pair in pairs for line in pair]

    assert max(map(len, lines)) <= select.PIPE_BUF
    assert decode(b"".join(lines)) == [LONG, other]


@pytest.mark.parametrize(
    ("start", "end"),
    [
        pytest.param(0, 3, id="start is lost"),
        pytest.param(100, 200, id="early gap"),
        pytest.param(5_000, 6_000, id="late gap"),
        pytest.param(50, -10, id="only both ends remain"),
    ],
)
def test_message_torn_by_a_gap_is_dropped(start: int, end: int) -> None:
    """The message is sent twice, and bytes ``start:end`` of the first copy are lost."""
    data = b"".join(encode(LONG))
    decoder = Decoder()

    items = decoder.feed(b"before\n" + data[:start])
    items += decoder.flush()  # the reader has noticed the gap
    items += decoder.feed(data[end:] + data)

    assert items == [b"before\n", LONG]


def test_oversized_message_is_replaced_by_a_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_output, "MAX_BUFFERED_BYTES", 20_000)
    oversized = Diagnostic("x" * 50_000)
    notice, *rest = decode(b"".join(encode(oversized) + encode(LONG) * 3))
    assert isinstance(notice, bytes)
    assert rest == [LONG] * 3


def test_log_record_keeps_its_attributes() -> None:
    error = KeyError, KeyError(1), None
    record = logging.LogRecord(
        name="app",
        level=logging.INFO,
        pathname="/src/job.py",
        lineno=7,
        msg="%s%%",
        args=("\udcff",),
        exc_info=error,
        func="work",
        sinfo="stack",
    )
    vars(record).update(loss=float("inf"), kind=int)  # as with `extra=`
    text = logging.Formatter(logging.BASIC_FORMAT).format(record)

    (message,) = decode(b"".join(encode(encode_record(record))))
    assert isinstance(message, Record)
    assert message.text == text + "\n"

    # Arguments are merged into the message, the traceback stays only as text, and arbitrary objects become strings.
    times = {name: pytest.approx(getattr(record, name), abs=1) for name in ("msecs", "relativeCreated")}
    converted = {"msg": "\udcff%", "args": None, "exc_info": None, "kind": str(int)}
    assert vars(decode_record(message)) == vars(record) | times | converted
