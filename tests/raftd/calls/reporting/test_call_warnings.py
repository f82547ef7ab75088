"""Tests for warnings returned with a call's result."""

import pickle
import warnings

from raftctl.calls.serialization.pickling import load_error, load_plain
from raftd.calls.reporting import call_warnings


def with_warnings(value: object, count: int) -> bytes:
    """Pickle ``value`` as the result of a call that issued ``count`` distinct warnings."""
    with warnings.catch_warnings(record=True, action="ignore"):
        warnings.filterwarnings("default", "number")
        call_warnings.collect()
        for number in range(count):
            warnings.warn(f"number {number}", stacklevel=1)
        return call_warnings.add_to(pickle.dumps(value))


def test_result_with_warnings_is_valid_pickle() -> None:
    assert load_plain(with_warnings([[1]] * 2, count=1)) == [[1], [1]]


def test_error_with_warnings_is_valid_pickle() -> None:
    error = load_error("t1", with_warnings((KeyError(), "traceback"), count=1))
    assert isinstance(error, KeyError)


def test_warnings_are_capped_and_issued_once_per_catch_block() -> None:
    result = with_warnings(None, count=call_warnings.MAX_WARNINGS + 1)
    for _ in range(2):
        with warnings.catch_warnings(record=True, action="ignore") as caught:
            warnings.filterwarnings("always", "number")
            call_warnings.issue(result)
            call_warnings.issue(result)
        assert len(caught) == call_warnings.MAX_WARNINGS
