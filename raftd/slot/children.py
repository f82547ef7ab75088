"""The child processes of a slot: waiting for them, and killing what a task has left.

A slot has one thread and runs no code of users. So only this module starts no process, but sees every end.
"""

from __future__ import annotations

import os
import resource
import select
import signal
from collections.abc import Iterable, Mapping
from typing import NoReturn

from raftd.slot import syscalls

_PARENT_CHECK_MS = 1_000
"""How often to check whether the supervisor is alive. macOS sends no signal when a parent process dies."""

_EXIT_CHECK_MS = 50

_MAXRSS_BYTES = 1024 if syscalls.LINUX else 1
_RSS_SLACK_BYTES = 2 << 20
"""The kernel's counts of resident memory may be wrong by about this much."""


class ChildReaper:
    """Waits for the children of this process.

    While it waits, it also ends this process and everything below it if the supervisor dies.

    Args:
        supervisor: the process id of the parent.

    Attributes:
        kept: the children that ``kill_others`` spares, with everything below them: the interpreters.
        idle: the interpreters that ``wait`` ends when their program ends, each with a descriptor that shows this.
        exiting: the interpreters that ``wait`` asks to exit, each with the time at which it kills them.
        exit_grace_ms: how long they may take.
        was_terminated: whether this process has received SIGTERM since the caller last set this to False. The
            supervisor sends it to stop the attempt, and systemd to stop the node.
        cpu_ms, peak_bytes: the CPU time of the processes that have ended since ``reset_usage``, and the peak memory
            of the largest one. Interpreters do not count.
    """

    def __init__(self, supervisor: int) -> None:
        self.interpreters: set[int] = set()
        self.idle: dict[int, int] = {}
        self.exiting: dict[int, int] = {}
        self.exit_grace_ms = 0
        self.was_terminated = False
        self.cpu_ms = self.peak_bytes = 0
        self._counts_orphans = True  # False if they may be those of an interpreter that has ended
        self._supervisor = supervisor
        self._pid = os.getpid()
        self._statuses: dict[
            int, int
        ] = {}  # of children in ``interpreters`` and awaited ones that have ended
        self._denied: set[int] = set()  # the processes of other users that ``kill_others`` could not kill
        self._wakeup_reader, self._wakeup_writer = os.pipe()
        for fd in (self._wakeup_reader, self._wakeup_writer):
            os.set_blocking(fd, False)
        signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)
        for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGCHLD):
            signal.signal(signum, lambda *_: None)
        signal.signal(signal.SIGTERM, self._on_term)
        syscalls.die_with_parent(signal.SIGTERM)
        self._exit_if_orphaned()

    def release(self) -> None:
        """Give up signals and descriptors in a forked child, which becomes an interpreter."""
        signal.set_wakeup_fd(-1)
        os.close(self._wakeup_reader)
        os.close(self._wakeup_writer)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    def _on_term(self, *_: object) -> None:
        if os.getpid() != self._pid:
            return  # this is a forked interpreter, which has not installed its own handler yet
        self.was_terminated = True
        self._exit_if_orphaned()

    def _exit_if_orphaned(self) -> None:
        if os.getppid() != self._supervisor:
            self.exit(1)

    def exit(self, status: int = 0) -> NoReturn:
        """Kill everything below this process, and end it."""
        self.interpreters.clear()
        self.kill_others()
        os._exit(status)

    def wait(self, fds: Iterable[int], timeout_ms: int | None = None) -> list[int]:
        """Wait until one of these descriptors is readable, a signal arrives, a child ends, or the time is over.

        Returns:
            The descriptors that are readable, or closed at the other end.
        """
        poll = select.poll()
        for fd in (self._wakeup_reader, *fds, *self.idle.values()):
            poll.register(fd, select.POLLIN)
        if not syscalls.LINUX:
            timeout_ms = _PARENT_CHECK_MS if timeout_ms is None else min(timeout_ms, _PARENT_CHECK_MS)
        if self.exiting:
            syscalls.send_signal(self.exiting, syscalls.EXIT_SIGNAL)
            timeout_ms = _EXIT_CHECK_MS if timeout_ms is None else min(timeout_ms, _EXIT_CHECK_MS)
        readable = [fd for fd, _ in poll.poll(timeout_ms)]
        if self._wakeup_reader in readable:
            readable.remove(self._wakeup_reader)
            os.read(self._wakeup_reader, 4096)
        for pid, fd in list(self.idle.items()):
            if fd in readable:
                readable.remove(fd)
                self.request_exit(pid)
        for pid, deadline_ms in list(self.exiting.items()):
            if syscalls.boottime_ms() >= deadline_ms:
                # `kill_others` would also find them, but a program may be running.
                syscalls.send_signal(syscalls.descendants((pid,), syscalls.process_table()), signal.SIGKILL)
                self.kill(pid)
                self._counts_orphans = False
        if not syscalls.LINUX:
            self._exit_if_orphaned()
        return readable

    def request_exit(self, pid: int) -> None:
        """Let an idle interpreter run its exit handlers, while the slot goes on with other attempts. Idempotent."""
        self.idle.pop(pid, None)
        if pid not in self._statuses:
            self.exiting.setdefault(pid, syscalls.boottime_ms() + self.exit_grace_ms)

    def reset_usage(self) -> None:
        """Begin to count what the processes of the next program use."""
        self.cpu_ms = self.peak_bytes = 0
        self._counts_orphans = True

    def _add_usage(self, usage: resource.struct_rusage) -> None:
        self.cpu_ms += round(1000 * (usage.ru_utime + usage.ru_stime))
        # The peak of a child begins with that of this process, also after exec. So a small one says nothing.
        peak_bytes = usage.ru_maxrss * _MAXRSS_BYTES
        if peak_bytes > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_BYTES + _RSS_SLACK_BYTES:
            self.peak_bytes = max(self.peak_bytes, peak_bytes)

    def has_exited(self, pid: int) -> bool:
        """Return whether a child has ended. ``pop_status`` returns its status then."""
        while True:
            try:
                reaped_pid, status, usage = os.wait4(-1, os.WNOHANG)
            except ChildProcessError:
                break
            if reaped_pid == 0:
                break
            if reaped_pid == pid or reaped_pid in self.interpreters:
                self._statuses[reaped_pid] = status
            if reaped_pid in self.interpreters:
                self.exiting.pop(reaped_pid, None)
                # Its children are now those of this process. They must not count as those of a running program.
                syscalls.send_signal((-reaped_pid,), signal.SIGKILL)
                self._counts_orphans = False
            elif reaped_pid == pid or self._counts_orphans:
                self._add_usage(usage)
        return pid in self._statuses or not _is_child(pid)

    def pop_status(self, pid: int) -> int | None:
        """Return the wait status of a child that has ended, and forget the child.

        None means that the status is unknown: something else has reaped the child, or SIGCHLD was ignored.
        """
        self.interpreters.discard(pid)
        return self._statuses.pop(pid, None)

    def kill(self, pid: int) -> None:
        """Kill one child with its process group, and wait for the end of the child."""
        self.idle.pop(pid, None)
        self.exiting.pop(pid, None)
        self.interpreters.discard(pid)
        if self._statuses.pop(pid, None) is None and _is_child(pid):
            syscalls.send_signal((-pid, pid), signal.SIGKILL)
            _reap(pid)

    def others(self, table: Mapping[int, int]) -> set[int]:
        """Return the children that are not in ``interpreters``. The argument is the process table."""
        return syscalls.children(os.getpid(), table) - self.interpreters

    def has_others(self) -> bool:
        """Return whether there is a child that ``kill_others`` can kill. Zombies count until they are reaped."""
        return bool(syscalls.own_children() - self.interpreters - self._denied)

    def kill_others(self) -> dict[int, str]:
        """Kill everything below this process except the children in ``interpreters``, and wait until it is gone.

        Orphans become children of this process. So the caller finds daemons, too.

        Returns:
            The names of the killed processes, by id.
        """
        names: dict[int, str] = {}
        denied = self._denied = set()
        while to_kill := syscalls.own_children() - self.interpreters - denied:
            table = syscalls.process_table()
            tree = to_kill | syscalls.descendants(to_kill, table)
            names |= {pid: name for pid in tree if pid in table and (name := syscalls.process_name(pid))}
            denied |= syscalls.send_signal(tree, signal.SIGKILL)
            for pid in to_kill - denied:
                if (usage := _reap(pid)) is not None and self._counts_orphans:
                    self._add_usage(usage)
        return {pid: name for pid, name in names.items() if pid not in denied}


def _is_child(pid: int) -> bool:
    """Return whether a process is a child of this one, running or ended, that nothing has reaped."""
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _reap(pid: int) -> resource.struct_rusage | None:
    try:
        return os.wait4(pid, 0)[2]
    except ChildProcessError:
        return None  # something else has reaped it
