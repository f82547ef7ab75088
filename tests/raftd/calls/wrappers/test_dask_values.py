"""Storing and loading Dask's intermediate values, with a stand-in for Dask."""

import errno
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raftd.calls.wrappers.chunks import run_chunk
from raftd.calls.wrappers.dask_values import MIN_STORED_BYTES, StoredValue, dask_tasks
from raftd.tasks.context import BlobUnavailable, TaskContext, set_current_context
from raftd.tasks.failure import NotStarted
from raftd.tasks.testing import _LocalLink

LARGE = bytes(MIN_STORED_BYTES)


class FaultyLink(_LocalLink):
    error: OSError | None = None

    def fetch_blob(self, digest: str) -> Path:
        if self.error:
            raise self.error
        return super().fetch_blob(digest)

    def store_blob(
        self, source: bytes | Path, *, is_intermediate: bool = False, is_temporary: bool = False
    ) -> str:
        if self.error:
            raise self.error
        return super().store_blob(source)


@pytest.fixture(autouse=True)
def link(tmp_path: Path) -> Iterator[FaultyLink]:
    link = FaultyLink(tmp_path, lambda *_: None)
    context = TaskContext(link, task_id="t1", attempt=1, fencing_token="1.1")
    set_current_context(context)
    yield link
    set_current_context(None)
    assert not list(context.workdir.iterdir())


def execute(tasks: list[tuple[str, tuple[Callable[..., Any], Any]]]) -> list[Any]:
    return [(key, (function(inputs), None), False) for key, (function, inputs) in tasks]


def copy_to(key: str, value: object) -> Any:
    """Run a task that returns its input. Only the key ``output`` is requested."""
    [(_, (result, _), _)] = dask_tasks(
        execute, ["output"], [(key, (lambda inputs: inputs["x"], {"x": value}))]
    )
    return result


def test_arrays_load_as_private_writable_copies() -> None:
    array = np.arange(40_000.0).reshape(100, 400)
    arrays = [array, array.T, array[::2, 1:], array[0], array[:0]]
    stored = copy_to("step", arrays)
    assert stored.part_sizes[1:3] == (array.nbytes, array.nbytes)
    for _ in range(2):
        for loaded, expected in zip(copy_to("output", stored), arrays, strict=True):
            np.testing.assert_array_equal(loaded, expected)
            loaded.fill(0)


def test_only_large_intermediate_values_are_stored() -> None:
    assert type(copy_to("step", LARGE)) is StoredValue
    assert copy_to("step", b"small") == b"small"
    assert copy_to("output", LARGE) == LARGE


def test_value_with_a_main_program_class_is_not_stored() -> None:
    value = [LARGE, type("Block", (), {"__module__": "__main__"})]
    assert copy_to("step", value) is value


def test_value_that_cannot_be_stored_is_returned(link: FaultyLink) -> None:
    link.error = OSError(errno.ENOSPC, "No space left on device")
    assert copy_to("step", LARGE) == LARGE


def test_unavailable_input_requeues_the_task(link: FaultyLink) -> None:
    stored = copy_to("step", LARGE)
    link.error = BlobUnavailable("no replica is reachable")
    with pytest.raises(NotStarted):
        copy_to("output", stored)


def test_input_error_fails_the_attempt_instead_of_one_call_in_a_batch(link: FaultyLink) -> None:
    """Only a failed attempt is rerun after a disk error."""
    small, stored = [pickle.dumps(("output", value)) for value in (1, copy_to("step", LARGE))]
    link.error = OSError("storing a blob failed: Read-only file system")
    with pytest.raises(OSError, match="Read-only"):
        run_chunk(lambda: (copy_to, (), {}), [stored, small])

    outcomes, _ = run_chunk(lambda: (copy_to, (), {}), [small, stored])
    assert [has_succeeded for has_succeeded, _ in outcomes] == [True]


def test_truncated_input_requeues_the_task(link: FaultyLink) -> None:
    stored = copy_to("step", np.ones(MIN_STORED_BYTES))
    path = link.fetch_blob(stored.digest)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(NotStarted, match="truncated"):
        copy_to("output", stored)
