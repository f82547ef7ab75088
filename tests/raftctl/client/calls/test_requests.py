"""How the client splits a list of submissions into requests."""

from __future__ import annotations

import multiprocessing
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor

import pytest

from raftctl.client import wire
from raftctl.client.calls.requests import (
    MAX_BATCH_BYTES,
    MAX_SUBMISSION_BYTES,
    encode_submissions,
    new_request_id,
    split_batches,
)
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.submission import Submission
from raftd.errors import PayloadTooLarge
from raftd.pb import scheduler_pb2 as pb

ARRAY = Submission("noop", array=range(10_000))
LARGE = "x" * 17_000

TOO_MUCH = pytest.mark.parametrize(
    ("submission", "count"),
    [
        (ARRAY, 3),
        (Submission("noop", name=LARGE), 500),
        (Submission("noop", require={"a": LARGE}), 500),
    ],
    ids=["array", "name", "require"],
)


def check_batches(batches: Sequence[Sequence[pb.Submission]], count: int) -> None:
    assert sum(map(len, batches)) == count
    for batch in batches:
        assert sum(one.array.last_index + 1 for one in batch) <= 20_000
        assert sum(one.ByteSize() for one in batch) <= MAX_BATCH_BYTES


@TOO_MUCH
def test_a_long_list_is_split_into_batches(submission: Submission, count: int) -> None:
    found = [*split_batches([submission] * count)]
    check_batches([[wire.encode_submission(one) for one in batch] for batch in found], count)


def test_invalid_submissions_keep_their_position_in_a_batch() -> None:
    submissions = [
        Submission("noop", name="t1"),
        *[Submission("noop")] * 501,
        Submission("noop", cron="never"),
    ]
    assert [one for batch in split_batches(submissions) for one in batch] == submissions
    assert not [*split_batches([])]


def test_a_submission_that_fits_into_no_message_is_refused_alone() -> None:
    """A node would close the connection, on which other submissions wait for answers."""
    large = Submission("noop", stdin=bytes(MAX_SUBMISSION_BYTES))
    messages, invalid, _ = encode_submissions([Submission("noop"), large], RuntimeEnvPacker(None, ""))
    assert [len(one.payload) for one in messages] == [0]
    assert isinstance(invalid[1], PayloadTooLarge)


def test_blobs_in_arguments_are_kept_until_the_task_has_ended() -> None:
    digest = "ab" * 32
    message = wire.encode_submission(Submission("render-tile", ("7", f"blob:{digest}", "blob:short")))
    assert dict(message.files) == {f"blob:{digest}": digest}


def test_request_ids_differ_also_in_forks() -> None:
    ids = {new_request_id() for _ in range(100)}
    assert len(ids) == 100
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        others = {one.partition("-")[2] for one in pool.map(_new_request_id, range(20))}
    assert len(others) == 20
    assert others.isdisjoint({one.partition("-")[2] for one in ids | {new_request_id() for _ in range(100)}})


def _new_request_id(_: int) -> str:
    return new_request_id()
