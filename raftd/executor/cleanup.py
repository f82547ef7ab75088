"""Cleaning up after an attempt: its directory, environment, timers, and the descriptors that it may have changed.

This happens after each attempt, so checking that nothing is left must be cheap.

``<data>/work`` has one directory for each slot process. It contains:

- ``TOKEN``: the working directory of a program. If the program leaves it empty, the next one uses it, too
- ``TOKEN.result``: a result on its way to the result store
- ``python-N``: the directory of an interpreter, with the working directories of its attempts (``TOKEN``), bytes on
  their way to the blob store (``TOKEN.blob``), and the report of the last attempt, if the task has closed all sockets
  (``ended``). ``*.shm`` are the notes of ``shared_memory``

A slot removes these itself. raftd does it for a slot that was killed.

A task can close, replace or write to any descriptor of its interpreter. For example, libraries that turn a process into
a daemon close all of them. So the interpreter's own descriptors have high numbers, and each is checked before it is
used.

Slots load this module, so it imports only what is cheap.
"""

from __future__ import annotations

import faulthandler
import io
import locale
import os
import signal
import sys
import time
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftd.executor import kernel, shared_memory


def make_run_dir(work: Path, supervisor_pid: int, serial: int) -> Path:
    """Create the directory of a slot process. Its name has a random part, because containers reuse process ids."""
    run_dir = work / f"{supervisor_pid}-{serial}-{os.urandom(4).hex()}"
    run_dir.mkdir(0o700, parents=True)
    return run_dir


def remove_tree(path: Path) -> None:
    """Remove a directory with its read-only parts, such as Go's module cache. Files of other users may stay."""
    import shutil  # slow to import, and few attempts need it

    shutil.rmtree(path, ignore_errors=True)
    if path.is_symlink():
        path.unlink()
    elif path.exists():
        _make_writable(str(path))
        for parent, names, _ in os.walk(path):
            for name in names:  # change them now, because os.walk reads them after this loop
                _make_writable(os.path.join(parent, name))
        shutil.rmtree(path, ignore_errors=True)


def _make_writable(directory: str) -> None:
    if os.path.islink(directory):
        return
    try:
        os.chmod(directory, 0o700)
    except OSError:  # the directory belongs to another user and cannot be changed
        return


def remove_trees(paths: Iterable[Path]) -> None:
    """Remove the directories of slot processes that have ended."""
    for path in paths:
        shared_memory.remove_left(path.glob("python-*"))
        remove_tree(path)


class WorkDir:
    """The working directory of the running attempt.

    An attempt that leaves it empty passes it on to the next one: for a short task, creating and removing a directory
    takes several times as long as everything else.

    Args:
        parent: the directory in which working directories are created.
        made: an existing directory for the first attempt; None: create one.
        keep: whether later attempts use ``made``, too, and see what earlier ones have changed in it.
    """

    def __init__(self, parent: Path, made: Path | None = None, *, keep: bool = False) -> None:
        self._parent = parent
        self._keep = keep
        self._path = made
        self._status: tuple[int, ...] = ()
        self._used = made is not None

    def use(self, name: str) -> Path:
        """Return the directory. If there is none yet, create one with this name."""
        if self._path is None:
            path = self._parent / name
            path.mkdir(0o700)
            self._path, self._status = path, _status_of(path)
        self._used = True
        return self._path

    def clean(self) -> None:
        """Remove the directory if the attempt has changed it."""
        if self._path is not None and self._used and not self._keep:
            self._used = False
            if not self._is_unchanged(self._path):
                remove_tree(self._path)
                self._path = None

    def _is_unchanged(self, path: Path) -> bool:
        try:
            return not os.listdir(path) and _status_of(path) == self._status
        except OSError:
            return False


def _status_of(path: Path) -> tuple[int, ...]:
    status = os.lstat(path)
    return status.st_dev, status.st_ino, status.st_mode, status.st_uid, status.st_gid


_OF_PLACE = (b"TZ", b"LC_ALL", b"LC_CTYPE", b"LANG")
"""The variables for the time zone and for the encoding of text."""


class Environment:
    """The environment variables of this process. ``set`` writes only changed values: writing all takes 60 us.

    It calls the functions that ``os.environb`` calls, because that takes a third of the time.

    Attributes:
        original: the variables when this object was created.
    """

    def __init__(self) -> None:
        self._environ = os.environ
        # This is faster than os.environ itself, which decodes every value that it returns.
        self._data: dict[bytes, bytes] = vars(os.environ)["_data"]
        self.original = dict(self._data)
        self._place = tuple([self._data.get(name) for name in _OF_PLACE])

    def set(self, wanted: dict[bytes, bytes]) -> None:
        """Set these variables, and remove all others."""
        os.environ = self._environ  # noqa:B003  # a task may have replaced the object
        data = self._data
        get = data.get
        # Most values are the same objects as for the previous attempt of the program.
        for name in [name for name, value in wanted.items() if get(name) is not value]:
            os.putenv(name, wanted[name])
            data[name] = wanted[name]
        if len(data) > len(wanted):
            for name in data.keys() - wanted.keys():
                os.unsetenv(name)
                del data[name]
        place = tuple([data.get(name) for name in _OF_PLACE])
        if place != self._place:
            # Python and the C library read these variables only at the start of a process.
            self._place = place
            time.tzset()
            with suppress(locale.Error):  # this machine does not have the language
                locale.setlocale(locale.LC_CTYPE, "")


def remove_slot_files(run_dir: Path, token: str, with_result: bool) -> None:
    """Remove the files of a slot process that has died, and of its last attempt.

    Results of earlier attempts may not be stored yet. They stay, and so does the directory.

    Args:
        run_dir: the directory of the slot process.
        token: the attempt that died with it; empty if there was none.
        with_result: whether to remove that attempt's result, too.
    """
    try:
        shared_memory.remove_left(run_dir.glob("python-*"))
        for entry in run_dir.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                remove_tree(entry)
        if token:
            for suffix in (".blob", ".ended", ".result") if with_result else (".blob", ".ended"):
                (run_dir / f"{token}{suffix}").unlink(missing_ok=True)
        if not any(run_dir.iterdir()):
            run_dir.rmdir()
    except OSError as error:
        import logging  # not at the top: slots load this module, and never use logging

        logging.getLogger(__name__).warning(
            "cannot remove %s; raftd tries again at its next start: %s", run_dir, error
        )


class OwnDescriptor:
    """A descriptor that belongs to the slot, not to a task.

    Args:
        fd: the descriptor. It is moved to a high number.

    Attributes:
        fd: the new number.
    """

    def __init__(self, fd: int) -> None:
        self.fd = kernel.move_to_high_number(fd)
        self.file = _identify_file(self.fd)

    @property
    def intact(self) -> bool:
        """Whether the descriptor is open and still refers to the same file."""
        return _identify_file(self.fd) == self.file


_stdio: dict[int, OwnDescriptor] = {}
"""Copies of the descriptors 0, 1 and 2, made when the process started."""

_placeholders: dict[int, object] = {}
"""The descriptors that ``open_placeholders`` has opened: for each descriptor number, the identity of its file. If the
number refers to another file now, or to none, a task has closed the descriptor."""


def save_stdio() -> None:
    """Copy stdin, stdout and stderr, so that ``restore_descriptor`` can restore them."""
    for fd in (0, 1, 2):
        _stdio[fd] = OwnDescriptor(os.dup(fd))


@contextmanager
def use_new_pipes() -> Iterator[list[int]]:
    """Replace stdout and stderr, and their copies, by new pipes. Yield the read ends, and close them afterwards."""
    readers = []
    for fd in (1, 2):
        reader, writer = os.pipe()
        readers.append(reader)
        os.close(_stdio[fd].fd)
        _stdio[fd] = OwnDescriptor(writer)
        restore_descriptor(fd)
    yield readers
    for reader in readers:
        os.close(reader)


def open_placeholders(*numbers: int) -> None:
    """Open /dev/null at these numbers, which must be free.

    The slot has moved its socket and its lock from these numbers to higher ones. A task that writes to the old numbers
    now does no harm. If a task closes them, ``are_descriptors_intact`` sees it. Such a task has probably closed other
    descriptors, too. Python objects that still use those would close them again later, when the next task may already
    have opened files with the same numbers.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for number in numbers:
        if number != null:
            os.dup2(null, number, inheritable=False)
        _placeholders[number] = _identify_file(number)
    if null not in numbers:
        os.close(null)


def descriptors_of_tasks() -> set[int]:
    """Return the descriptors that a process needs to run tasks: stdin, stdout, stderr, their copies, and others."""
    return {0, 1, 2, *_placeholders, *(copy.fd for copy in _stdio.values())}


def restore_descriptor(fd: int) -> None:
    """Restore stdin, stdout or stderr from its copy; use /dev/null if a task has closed the copy, too."""
    try:
        os.dup2(_stdio[fd].fd, fd)
        os.set_blocking(fd, True)  # Node.js, for example, leaves pipes non-blocking
        return
    except OSError:
        pass
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)


def are_descriptors_intact() -> bool:
    """Return whether all descriptors of the slot are intact, so that another task can run in this process.

    Check only one low and one high number, which takes 2 us. That is usually enough: a task that closes descriptors of
    the slot usually closes all of them, for example with ``os.closerange(3, 1024)``. ``restore_stdio`` has already
    restored the descriptors 0 to 2.
    """
    low = max(_placeholders, default=-1)
    return _stdio[2].intact and _identify_file(low) == _placeholders.get(low)


def _identify_file(fd: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def exit_if_forked(parent: int) -> None:
    """Exit if this process is not ``parent``: it is then a child that the task has forked.

    A forked child that returns from the task's function ends here, as at the end of a script. Otherwise it would go on
    as a second slot, clean up while its parent still runs, and report the end of the attempt.
    """
    if os.getpid() == parent:
        return
    status = 1
    try:
        error = sys.exception()
        if error is None:
            status = 0
        elif isinstance(error, SystemExit) and (error.code is None or isinstance(error.code, int)):
            status = error.code or 0
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
        kernel.flush_c_stdout()
    finally:
        os._exit(status & 0xFF)


def set_up_stdio() -> None:
    """Write output line by line, escape characters that cannot be encoded, and save stdin, stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")
    save_stdio()
    faulthandler.enable()


def restore_stdio() -> None:
    """Restore stdin, stdout and stderr, which a task may have closed, replaced or redirected."""
    kernel.flush_c_stdout()
    for name, fd in (("stdout", 1), ("stderr", 2)):
        stream = getattr(sys, f"__{name}__")
        # The task may have replaced ``sys.stdout`` by an object that wraps the original stream. The next line makes
        # Python delete that object, which can close the original stream. The flush below then fails, and the stream is
        # opened again. So the order of the two lines matters.
        setattr(sys, name, stream)
        try:
            stream.flush()
        except ValueError:  # the stream is closed, or detached from its buffer
            raw = io.FileIO(fd, "w", closefd=False)
            stream = io.TextIOWrapper(
                io.BufferedWriter(raw), "utf-8", "backslashreplace", line_buffering=True
            )
            setattr(sys, f"__{name}__", stream)
            setattr(sys, name, stream)
        except OSError:
            restore_descriptor(fd)
            # The task had redirected this stream, for example to a full disk. Write the rest to the slot's own output.
            stream.flush()
        restore_descriptor(fd)
    restore_descriptor(0)


def has_unread_output() -> bool:
    """Return whether stdout or stderr contain output that raftd has not read; True if that is unknown."""
    try:
        return not kernel.LINUX or kernel.unread_bytes(1) > 0 or kernel.unread_bytes(2) > 0
    except OSError:
        # The task has closed stdout or stderr and its backup copy, so ``restore_descriptor`` has opened /dev/null.
        return True


def stop_timers() -> None:
    """Stop the timers that a task has set, so that they do not interrupt the next task."""
    for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0)
