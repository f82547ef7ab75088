"""Encoding of the messages that an executor exchanges with its slots and its supervisor."""

from itertools import cycle

from hypothesis import given
from hypothesis import strategies as st

from raftd.executor.supervisor import MESSAGE_BYTES, ExitCause, Op, SupervisorMessage, decode
from raftd.slot.protocol.channel import Decoder, encode
from raftd.slot.protocol.frames import AttemptReport, BlobResponse, RunRequest
from tests.support.reasons import task_error


@given(
    st.lists(st.builds(BlobResponse, st.text(), path=st.binary(max_size=300)), max_size=8),
    st.lists(st.integers(1, 50), min_size=1),
)
def test_frame_decoding_is_independent_of_chunk_boundaries(
    frames: list[BlobResponse], chunk_sizes: list[int]
) -> None:
    data = b"".join(map(encode, frames))
    decoder = Decoder()
    sizes = cycle(chunk_sizes)
    decoded = []
    while data:
        size = next(sizes)
        decoded += decoder.feed(data[:size])
        data = data[size:]
    assert decoded == frames


def test_request_and_report_round_trip() -> None:
    request = RunRequest(
        task_id=3,
        attempt=2,
        token="1.9",
        kind="noop",
        args=("a",),
        payload=b"p",
        env={"K": "v"},
        array_index=None,
        deadline_ms=5,
        inline_bytes=6,
        result_limit_bytes=7,
        node_limit_bytes=8,
    )
    report = AttemptReport(
        token="1.9",
        outcome="failed",
        reason=task_error("why"),
        result="file",
        data=b"",
        path=b"/some/where\xff",
        started_at_ms=1,
        finished_at_ms=2,
        sigterm=True,
    )
    assert Decoder().feed(encode(request) + encode(report)) == [request, report]


def test_supervisor_message_round_trip() -> None:
    message = SupervisorMessage(
        Op.EXITED, slot=3, serial=1 << 31, pid=4_000_000, value=-1, cause=ExitCause.EXPIRED
    )
    data = message.encode()
    assert len(data) == MESSAGE_BYTES
    decoded = decode(data)
    for name in message.__slots__:
        assert getattr(decoded, name) == getattr(message, name)
