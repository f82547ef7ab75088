"""Setting environment variables without leaking their previous values.

``os.putenv`` calls setenv(3), and glibc keeps every value that it is given. Each attempt has a new task id and new
tokens, so a busy interpreter would grow without bound. putenv(3) instead uses the caller's buffer, which we can reuse.

Buffers are never freed: native code may hold a pointer from getenv(3), even after Python is finalized.
"""

from __future__ import annotations

import ctypes

_GROWTH_FACTOR = 2
"""Geometric growth keeps a variable's outgrown buffers smaller in total than its current one."""

_libc = ctypes.PyDLL(None)  # holds the GIL like `os.putenv`, because the environment is not thread-safe
_libc.calloc.argtypes = (ctypes.c_size_t, ctypes.c_size_t)
_libc.calloc.restype = ctypes.c_void_p

_buffers: dict[bytes, ctypes.Array[ctypes.c_char]] = {}


def set_variable(name: bytes, value: bytes) -> None:
    """Set a variable in libc's environment, but not in ``os.environ``. Call this only from the main thread.

    Raises:
        ValueError: the name is empty or contains ``=``, or either argument contains a null byte.
    """
    entry = name + b"=" + value
    if not name or ord("=") in name or 0 in entry:
        raise ValueError(f"invalid environment variable {name!r}: malformed name or embedded null byte")
    buffer = _buffers.get(name)
    if buffer is None or len(buffer) <= len(entry):  # the terminator needs a byte too
        buffer = _buffers[name] = _allocate(_GROWTH_FACTOR * len(entry))
    buffer.value = entry
    # Register a reused buffer too: the variable may have been replaced or removed since.
    if _libc.putenv(buffer) != 0:
        raise MemoryError


def _allocate(size_bytes: int) -> ctypes.Array[ctypes.c_char]:
    """Return a zeroed buffer that Python does not own."""
    address = _libc.calloc(size_bytes, 1)
    if address is None:
        raise MemoryError
    return (ctypes.c_char * size_bytes).from_address(address)
