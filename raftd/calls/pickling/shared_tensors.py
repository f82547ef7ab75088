"""Detects writes to the copies of PyTorch tensors in shared memory, which a process pool's caller would have seen.

Tensors cannot be read-only, and updates through ``.data`` or NumPy bypass their version counter. So we compare CRCs.
"""

from __future__ import annotations

import pickle
import weakref
import zlib
from collections import deque
from contextlib import suppress
from typing import Any

from raftd.base.instances import is_instance
from raftd.tasks.pickled_names import pickled

_copies: deque[tuple[Any, int]] = deque()
"""The storage of each received tensor, and its checksum. Views and NumPy arrays can outlive the tensor itself."""


def is_shared(value: Any) -> bool:
    """Return whether this is a tensor in shared memory."""
    if is_instance(value, "torch", "Tensor"):
        with suppress(RuntimeError, ValueError):  # sparse and uninitialized tensors have no storage
            return bool(value.is_cpu and value.is_shared())  # always true for CUDA
    return False


def reduce_tensor(tensor: Any) -> tuple[Any, ...]:
    """Pickle a shared tensor so that `check_copies` covers its copy."""
    reduced: tuple[Any, ...] = tensor.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    # A subclass that has its own state pickles a plain tensor too.
    return (*reduced, True, None, None, watch_tensor) if len(reduced) == 2 else reduced


@pickled
def watch_tensor(tensor: Any, _state: object) -> None:
    """Record the contents of a tensor that has just been unpickled."""
    storage = tensor.untyped_storage()
    _copies.append((storage, _hash_storage(storage)))


def check_copies() -> None:
    """Raise RuntimeError if a copy has changed since the last check. Stop watching those that are no longer used."""
    has_changed = False
    for _ in range(len(_copies)):
        storage, old_checksum = _copies.popleft()
        checksum = _hash_storage(storage)
        has_changed |= checksum != old_checksum
        reference = weakref.ref(storage)
        del storage  # PyTorch keeps this object alive for as long as a tensor uses it
        if (storage := reference()) is not None:
            _copies.append((storage, checksum))
    if has_changed:
        raise RuntimeError(
            "the call changed its copy of a PyTorch tensor or model in shared memory, so the update is lost\n"
            "try: pass tensor.clone() or copy.deepcopy(model), also for a DataLoader's batch, and return the updates"
        )


def _hash_storage(storage: Any) -> int:
    import ctypes  # lazy: slow to import

    buffer = (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
    return zlib.crc32(buffer)  # the submitter's environment may lack blake3
