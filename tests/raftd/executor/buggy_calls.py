"""Functions that hang or crash in a slot. Those that hang print "up" first, so that tests can wait for them."""

import ctypes
import gc
import os
import signal
import sys
import threading

import cloudpickle

cloudpickle.register_pickle_by_value(sys.modules[__name__])  # slots need not be able to import the tests

LEAKED_BYTES = 300_000_000


def deadlock() -> None:
    print("up", flush=True)
    threading.Event().wait()


def deadlock_with_thread() -> None:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    print("up", flush=True)
    threading.Event().wait()


def deadlock_without_dump_handlers() -> None:
    signal.signal(signal.SIGURG, signal.SIG_DFL)
    signal.signal(signal.SIGWINCH, signal.SIG_DFL)
    deadlock()


def hold_gil() -> None:
    print("up", flush=True)
    sum(range(10**15))


def block_without_gil() -> None:
    print("up", flush=True)
    empty_pipe, _writer = os.pipe()
    ctypes.CDLL(None).read(empty_pipe, ctypes.create_string_buffer(1), 1)


def leave_gil_to_one_thread() -> None:
    print("up", flush=True)
    sys.setswitchinterval(1000)  # seconds
    block_without_gil()


def segfault() -> None:
    ctypes.string_at(0)


def exit_abruptly() -> None:
    os._exit(3)


def leak_memory() -> None:
    _leaked = b"x" * LEAKED_BYTES
    threading.Event().wait()


def abort_during_gc() -> None:
    gc.callbacks.append(lambda *_: os.abort())
    gc.collect()


def abort_in_native_thread() -> None:
    threading.Thread(target=threading.Event().wait, daemon=True).start()  # must not be blamed
    libc = ctypes.CDLL(None)
    thread = ctypes.c_void_p()
    libc.pthread_create(ctypes.byref(thread), None, libc.abort, None)
    libc.pthread_join(thread, None)


def enter_debugger() -> None:
    breakpoint()  # noqa: T100  # under test
    threading.Event().wait()
