"""Memory-mapped arrays in joblib calls and results.

In joblib calls on a local cluster, a memmap is pickled as a reference to its file. Other calls get a copy, so pickling
warns if writes to it would be lost. The test suite turns warnings into errors: a bare `dump_call` checks that there
is none. The called function, `id`, is a placeholder.
"""

import mmap
import multiprocessing
import pickle
import sys
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raftctl.calls.serialization.pickling import dump_call
from raftctl.calls.serialization.probes import probe_small
from raftd.calls.pickling import shared_tensors
from raftd.calls.pickling.pickles import dump_result
from raftd.calls.wrappers import memmaps
from raftd.errors import InvalidArguments


def serialize(array: Any) -> bytes:
    """Pickle a joblib call for a local cluster, with the array as its argument."""
    with memmaps.in_calls(is_local=True):
        return dump_call(id, args=(array,), kwargs={})


def round_trip(array: Any) -> Any:
    """Return the array as a called function receives it."""
    _function, [received], *_ = pickle.loads(serialize(array))
    return received


def test_views_share_memory_after_round_trip(tmp_path: Path) -> None:
    array: Any = np.memmap(tmp_path / "file", dtype="i2", mode="w+", shape=(4, 6), offset=5000)
    for view in (
        array.T,
        array[::-1, ::-2],
        array[1, 2, ...],  # zero-dimensional
        array.view("i2,i4")["f1"],  # one field of a structured view
        np.asarray(array)[1:],  # a plain ndarray
    ):
        array.flat = range(24)
        first_hop = round_trip(view)
        second_hop = round_trip(first_hop)
        assert type(second_hop) is type(view)
        assert second_hop.tolist() == view.tolist()
        second_hop.fill(99)
        assert (view == 99).all()


def test_deleted_file_is_rejected_in_calls_but_copied_in_results(tmp_path: Path) -> None:
    file = tmp_path / "file"
    array = np.memmap(file, mode="w+", shape=2)
    serialize(array)  # accepted while the file exists
    file.unlink()
    with pytest.raises(InvalidArguments, match="its file was deleted"):
        serialize(array)

    result = dump_result(memmaps.joblib_batch(lambda: array, is_local=True))
    assert pickle.loads(result).tolist() == [0, 0]


def test_replaced_file_is_rejected_on_load(tmp_path: Path) -> None:
    file = tmp_path / "file"
    array = np.memmap(file, mode="w+", shape=2)
    call = serialize(array)

    file.unlink()
    file.write_bytes(b"ab")
    with pytest.raises(InvalidArguments, match="was replaced"):
        pickle.loads(call)


def test_copying_writable_memmap_warns(tmp_path: Path) -> None:
    array = np.memmap(tmp_path / "file", mode="w+", shape=2)
    # Copies and read-only memmaps do not warn.
    dump_call(id, args=(array.copy(), np.memmap(tmp_path / "file", mode="r")), kwargs={})
    assert probe_small(("__main__", "array"), array)  # a global that calls might never use
    with pytest.warns(RuntimeWarning, match="mode='r'"):
        dump_call(lambda: array.fill(1), args=(), kwargs={})


def test_writable_shared_memory_view_warns(tmp_path: Path) -> None:
    views: list[Any] = [
        np.asarray(np.memmap(tmp_path / "file", mode="w+", shape=8)),
        np.ndarray(1, buffer=memoryview(mmap.mmap(-1, 8))),  # like SharedMemory.buf
        np.frombuffer(memoryview(multiprocessing.RawArray("d", 2)))[1:],
    ]
    for view in views:
        with pytest.warns(RuntimeWarning, match="a copy"):
            dump_call(id, args=({"nested": [view]},), kwargs={})

        # Read-only views and copies do not warn.
        view.flags.writeable = False
        dump_call(id, args=(view, view.copy()[:1]), kwargs={})


def test_inherited_shared_array_is_read_only_unless_joblib_shares_it(tmp_path: Path) -> None:
    array: Any = np.memmap(tmp_path / "file", mode="w+", shape=(2, 3))
    array.flat = range(6)
    with memmaps.in_inherited_state(), pytest.warns(RuntimeWarning, match="a copy"):
        call = dump_call(id, args=(array.T, array.copy(), np.zeros(1)), kwargs={})
    view, *private = pickle.loads(call)[1]
    assert view.tolist() == array.T.tolist()
    assert [item.flags.writeable for item in (view, *private)] == [False, True, True]

    with memmaps.in_calls(is_local=True), memmaps.in_inherited_state():
        call = dump_call(id, args=(array,), kwargs={})
    pickle.loads(call)[1][0].fill(9)
    assert (array == 9).all()


def test_private_memory_view_does_not_warn(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(8))
    copy_on_write = np.asarray(np.memmap(tmp_path / "file", mode="c"))
    dump_call(id, args=(copy_on_write, np.frombuffer(bytearray(8))), kwargs={})


@dataclass
class FakeTensor:
    """Stands in for ``torch.Tensor``. ``tests/external/test_pytorch.py`` tests the real one."""

    shared: bool
    is_cpu: bool = True
    __array__ = None

    def is_shared(self) -> bool:
        return self.shared


def test_only_a_shared_cpu_tensor_is_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(Tensor=FakeTensor))
    assert shared_tensors.is_shared(FakeTensor(shared=True))
    assert not shared_tensors.is_shared(FakeTensor(shared=False))
    # CUDA tensors always claim to be shared.
    assert not shared_tensors.is_shared(FakeTensor(shared=True, is_cpu=False))
