"""Gives a Linux Python the known differences of macOS. See ``tests/support/macos.py``.

They come from Python's documentation and the source of XNU, Apple's kernel. None was observed on a real Mac.
"""

import builtins
import ctypes
import errno
import fcntl
import functools
import importlib
import io
import os
import resource
import select
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

MISSING_NAMES = {
    "fcntl": "F_GETPIPE_SZ F_SETPIPE_SZ F_SETSIG",
    "os": "O_DIRECT O_NOATIME O_PATH O_TMPFILE P_PIDFD copy_file_range eventfd fdatasync getxattr listxattr "
    "memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity setxattr splice "
    "waitid",  # macOS has waitid since Python 3.13
    "resource": "RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_OFILE RLIMIT_RTPRIO RLIMIT_RTTIME RLIMIT_SIGPENDING "
    "RUSAGE_THREAD prlimit",
    "select": "POLLRDHUP epoll",
    "signal": "SIGPOLL SIGPWR SIGRTMAX SIGRTMIN SIGSTKFLT pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "MSG_CMSG_CLOEXEC SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
MISSING_C_FUNCTIONS = ("prctl", "syncfs", "tgkill")
MISSING_DIRECTORIES = ("/proc/", "/sys/")
F_FULLFSYNC = 51


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function with `wrapper`, which receives the original as its first argument."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, replacement)
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(replacement)


def get_sys_attribute(name: str) -> str:
    """Show "darwin" only to our packages. The standard library and wheels would look for macOS's native modules."""
    if name != "platform":
        raise AttributeError(f"module 'sys' has no attribute {name!r}")
    package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
    return "darwin" if package in ("raftd", "raftctl", "tests") else "linux"


def remove_linux_names() -> None:
    for module_name, names in MISSING_NAMES.items():
        module = importlib.import_module(module_name)
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    if sys.version_info >= (3, 13):
        vars(os)["process_cpu_count"] = os.cpu_count  # the original calls sched_getaffinity


def hide_directories(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    path = os.fsdecode(args[0]) if args and isinstance(args[0], str | bytes | os.PathLike) else ""
    if f"{path}/".startswith(MISSING_DIRECTORIES):
        args = (f"/not-on-macos{path}", *args[1:])
    return original(*args, **kwargs)


def find_c_function(original: Callable[..., Any], library: ctypes.CDLL, name: str) -> Any:
    if name in MISSING_C_FUNCTIONS:
        raise AttributeError(name)
    return original(library, name)


def find_c_variable(original: Callable[..., Any], library: ctypes.CDLL, name: str) -> Any:
    return original(library, {"__stdoutp": "stdout", "stdout": "__stdoutp"}.get(name, name))


def support_full_fsync(original: Callable[..., Any], fd: int, command: int, *args: Any) -> Any:
    return os.fsync(fd) if command == F_FULLFSYNC else original(fd, command, *args)


def reject_stack_limit(original: Callable[..., Any], rlimit: int, pair: tuple[int, int]) -> None:
    """Reject even the current value (CPython issue 142317)."""
    if rlimit == resource.RLIMIT_STACK:
        raise ValueError("current limit exceeds maximum limit")
    original(rlimit, pair)


def lower_session_priority(original: Callable[[int], int], increment: int) -> int:
    """Make niceness count across sessions. On Linux, that takes the session's autogroup (sched(7))."""
    niceness = original(increment)
    if increment and os.getsid(0) == os.getpid():
        with suppress(OSError), io.FileIO("/proc/self/autogroup", "w") as file:  # unsupported or rate-limited
            file.write(b"%d" % niceness)
    return niceness


class Poll:
    """An empty event mask reports nothing, not even a hangup."""

    def __init__(self, original: Callable[[], Any]) -> None:
        self._poll = original()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._poll, name)

    def register(self, fd: Any, mask: int = select.POLLIN | select.POLLPRI | select.POLLOUT) -> None:
        if mask:
            self._poll.register(fd, mask)


def limit_datagrams() -> None:
    """A local datagram must fit into the receiver's buffer. For simplicity, a process's sockets share one size."""
    buffer_bytes = 4096

    def is_local_datagram(sock: socket.socket) -> bool:
        return (sock.family, sock.type) == (socket.AF_UNIX, socket.SOCK_DGRAM)

    def setsockopt(original: Callable[..., Any], sock: socket.socket, *args: Any) -> None:
        nonlocal buffer_bytes
        if is_local_datagram(sock) and args[:2] == (socket.SOL_SOCKET, socket.SO_RCVBUF):
            buffer_bytes = args[2]
        original(sock, *args)

    def send(original: Callable[..., int], sock: socket.socket, data: bytes, *flags: int) -> int:
        if len(data) > buffer_bytes and is_local_datagram(sock):
            raise OSError(errno.ENOBUFS, os.strerror(errno.ENOBUFS))
        return original(sock, data, *flags)

    wrap(socket.socket, "setsockopt", setsockopt)
    wrap(socket.socket, "send", send)


def install() -> None:
    del sys.platform
    vars(sys)["__getattr__"] = get_sys_attribute
    remove_linux_names()
    for name in ("access", "listdir", "lstat", "open", "readlink", "scandir", "stat"):
        wrap(os, name, hide_directories)
    for module in (builtins, io):
        wrap(module, "open", hide_directories)
    wrap(ctypes.CDLL, "__getitem__", find_c_function)
    wrap(ctypes.c_void_p, "in_dll", find_c_variable)
    wrap(fcntl, "fcntl", support_full_fsync)
    wrap(os, "nice", lower_session_priority)
    wrap(resource, "setrlimit", reject_stack_limit)
    wrap(select, "poll", Poll)
    limit_datagrams()
    vars(fcntl)["F_FULLFSYNC"] = F_FULLFSYNC
    vars(time)["CLOCK_UPTIME_RAW"] = time.CLOCK_MONOTONIC_RAW
    vars(subprocess)["_USE_VFORK"] = False  # unlike vfork, fork runs native libraries' fork handlers


install()
