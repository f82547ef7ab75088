"""Programs that run as attempts: a slot starts each one as a child process, and ends everything that it leaves."""

from __future__ import annotations

import errno
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import IO

from msgspec.structs import replace

from raftd.base.measured import Measured, Usage
from raftd.scheduler.state.file_names import PROJECT, SHELL_VARIABLE, from_utf8
from raftd.slot import syscalls
from raftd.slot.attempt_link import AttemptLink
from raftd.slot.children import ChildReaper
from raftd.slot.frames import EndReport, describe_error, shorten
from raftd.slot.launch import Launch, min_rlimit, set_limits
from raftd.slot.log_files import COPY_INTERVAL_MS, LogFiles, open_log_files
from raftd.slot.resource_limits import (
    USAGE_CHECK_MS,
    ResourceLimits,
    UsageMonitor,
    describe_status,
    is_sigkill,
    shell_status,
)
from raftd.slot.scripts import describe_exec_error, diagnose_script, exec_error_status, with_shell
from raftd.slot.work_dirs import visible_files
from raftd.tasks.context import TaskFailed

_INTERRUPTED_WAIT_MS = 500
"""How long to wait for the other processes of a stopped or interrupted program. They have got the signal, too."""

_NO_FILES = LogFiles({})


class ProgramRunner:
    """Runs the programs of a slot, one after the other.

    Args:
        link: the connection of the running attempt.
        children: the child processes of the slot.
    """

    def __init__(self, link: AttemptLink, children: ChildReaper) -> None:
        self._link = link
        self._children = children
        self._submitter_limits: object = None
        """The limits that the submitter of the last program has sent."""
        self._limits: Mapping[int, tuple[int, int]] = {}
        """Those of them that this slot itself does not have."""

    def run(self, argv: Sequence[str], launch: Launch) -> EndReport:
        """Run a program with copies of its input files, and store its output files.

        A program with input or output files runs in a new directory of its own. In the directory from which the task
        was submitted, it could overwrite the user's files, or return files that it has not written.

        Raises:
            BuildFailed: the packages of the program's Python project cannot be installed.
        """
        request, context = launch.request, launch.context
        if shell := launch.env.pop(SHELL_VARIABLE.encode(), b""):
            argv = with_shell(argv, os.fsdecode(shell), search_path(launch.env))
        if not context.files and not request.outputs:  # the names of these are in the encoding of the node
            argv = list(map(launch.recode, argv))
        if not request.files and not request.outputs:
            directory = launch.directory()
            with open_log_files(launch, directory) as logs:
                if directory:
                    return self.execute(argv, launch, directory, logs=logs)
                workdir = self._link.make_workdir()
                return _flag_new_files(self.execute(argv, launch, workdir, logs=logs), workdir, set())
        workdir = self._link.make_workdir()
        if context.files or request.outputs:
            directory = None
            context.files.write_to(workdir)
        else:
            directory = launch.directory()
        with ExitStack() as stack:
            logs = stack.enter_context(open_log_files(launch, directory))
            variables = self.enter_project(launch, workdir, stack) if PROJECT in request.files else {}
            if request.outputs:
                context.files.note_old(request.outputs, workdir)
            elif not directory:
                existing = set(visible_files(workdir))
                return _flag_new_files(
                    self.execute(argv, launch, workdir, variables, logs), workdir, existing
                )
            report = self.execute(argv, launch, directory or workdir, variables, logs)
        if report.outcome == "succeeded" and request.outputs:
            try:
                context.files.add_matching(request.outputs, workdir)
            except TaskFailed as error:  # a killed process may be the reason
                return EndReport(
                    request.token,
                    "failed",
                    shorten(str(error)),
                    killed=report.killed,
                    measured=Measured(usage=report.measured.usage),
                )
            report.output_files = context.output_files
        return report

    def enter_project(self, launch: Launch, directory: Path, stack: ExitStack) -> dict[str, str]:
        """Return the environment variables with which programs use the packages of a Python project.

        If this node does not have the packages yet, install them first.

        Args:
            launch: the attempt that needs the project.
            directory: a copy of the project.
            until: the node keeps the packages at least until this stack is closed.

        Raises:
            BuildFailed: the packages cannot be installed.
        """
        from raftd.slot import projects  # import this only here, because few tasks belong to a project

        uv = projects.find_uv(search_path(launch.env))
        if uv is None:
            raise TaskFailed("this node needs uv to install the packages of a project: pip install uv")
        launch.env.pop(b"VIRTUAL_ENV", None)

        def build(command: Sequence[str], variables: dict[str, str]) -> None:
            report = self.execute(command, launch, directory, variables)
            if report.outcome != "succeeded":
                raise BuildFailed(report)
            if report.killed:
                print(f"raftd: {report.killed}", file=sys.stderr)

        cache = self._link.run_dir.parent.parent / "environments"
        variables = stack.enter_context(projects.environment(cache, directory, uv, build))
        path = os.pathsep.join((f"{variables['VIRTUAL_ENV']}/bin", search_path(launch.env)))
        return variables | {"PATH": path}

    def execute(
        self,
        argv: Sequence[str],
        launch: Launch,
        directory: Path | str,
        variables: Mapping[str, str] = MappingProxyType({}),
        logs: LogFiles = _NO_FILES,
    ) -> EndReport:
        """Run a program; its result is the last part of its stdout. No process of it is left afterwards.

        Args:
            variables: environment variables in addition to those of the attempt.
            logs: the files that get its output.
        """
        request, children = launch.request, self._children
        limits = request.limits
        extra_env = {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}
        env = launch.env_in(str(directory)) | extra_env
        path = search_path(env)
        children.was_terminated = False
        children.reset_usage()
        with hangup_pipe() as pipe, open_payload(request.payload, launch.context.payload_file) as stdin:
            try:
                child = subprocess.Popen(
                    list(map(from_utf8, argv)),
                    stdin=stdin,
                    stdout=logs.descriptors.get(1),
                    stderr=logs.descriptors.get(2),
                    cwd=directory,
                    env=env,
                    process_group=0,
                    pass_fds=[pipe],
                    umask=-1 if launch.umask is None else launch.umask,
                    preexec_fn=self._limits_setter(launch),  # noqa:PLW1509  # a slot has only one thread
                )
            except OSError as error:
                if error.filename is None or error.errno == errno.E2BIG:
                    raise  # the reason is not the file of the program
                reason = describe_exec_error(error, argv, str(directory), path)
                measured = Measured(exit_status=exec_error_status(error))
                return EndReport(request.token, "failed", reason=shorten(reason), measured=measured)
            syscalls.kill_group_on_hangup(pipe, child.pid)
            child.returncode = 0  # `children` reaps the process, so Popen must not wait for it
            try:
                usage = usage_monitor(limits, request.memory_bytes, children.others, lambda: children.cpu_ms)
                violation = self._wait_for(child.pid, usage, logs)
                status = children.pop_status(child.pid)
                if violation:  # the limit kills all processes, so do not name those that happen to die last
                    children.kill_others()
                is_interrupted = self._link.stopped or shell_status(status) == 128 + signal.SIGINT
                wait_ms = _INTERRUPTED_WAIT_MS if is_interrupted else request.leftover_wait_ms
                if self._link.stopped:  # a shell ends at once, while its child may write a checkpoint
                    wait_ms += request.grace_ms
                violation = self._wait_for_leftovers(child.pid, usage, wait_ms) or violation
            finally:
                killed = children.kill_others()  # before the pipe is closed, which would kill them unnamed
        reason = violation or describe_status(status, limits)
        peak_bytes = max(children.peak_bytes, 0 if usage is None else usage.peak_bytes)
        report = EndReport(
            request.token,
            "succeeded",
            result="stdout",
            sigterm=children.was_terminated or status == signal.SIGTERM,
            sigkill=not violation and is_sigkill(status),
            killed=_describe_killed(killed),
            measured=Measured(exit_status=shell_status(status), usage=Usage(peak_bytes, children.cpu_ms)),
        )
        if reason:
            only_status = reason == describe_status(status)
            if only_status and (problem := diagnose_script(argv, str(directory), path)):
                reason, only_status = shorten(f"{reason}: {problem}"), False
            report.outcome, report.result = "failed", "none"
            report.reason, report.only_status = reason, only_status
        return report

    def _limits_setter(self, launch: Launch) -> Callable[[], None] | None:
        """Return the function that sets the resource limits of a program in the new process.

        It is None if the program gets those of the slot. Then Python can start it without copying the slot's memory.
        """
        submitted = None if launch.runtime is None else launch.runtime.limits
        if (
            submitted is not self._submitter_limits
        ):  # most programs have the same submitter as the previous one
            limits = launch.limits().items()
            self._limits = {rlimit: pair for rlimit, pair in limits if pair != resource.getrlimit(rlimit)}
            self._submitter_limits = submitted
        rlimits = dict(self._limits)
        if file_bytes := launch.request.limits.file_bytes:
            soft, hard = rlimits.get(resource.RLIMIT_FSIZE) or resource.getrlimit(resource.RLIMIT_FSIZE)
            rlimits[resource.RLIMIT_FSIZE] = (min_rlimit(file_bytes, soft), hard)
        return partial(set_limits, rlimits) if rlimits else None

    def _wait_for(self, pid: int, usage: UsageMonitor | None, logs: LogFiles) -> str:
        """Wait until a program has ended, and pass on stops. Return the error text if it has exceeded a limit."""
        violation = ""
        self._forward_signals(pid)  # a stop may have arrived together with the attempt
        while not self._children.has_exited(pid):
            if usage is not None and (violation := violation or usage.exceeded()):
                # Repeat this until no process is left, because processes may fork.
                self._signal_all(signal.SIGKILL)
            if logs.descriptors:
                self._receive(0 if logs.copy() else COPY_INTERVAL_MS)
            else:
                self._receive(None if usage is None else USAGE_CHECK_MS)
            self._forward_signals(pid)
        return violation

    def _wait_for_leftovers(self, pid: int, usage: UsageMonitor | None, wait_ms: int) -> str:
        """Wait for the processes that an ended program has left, such as the gzip of ``tee >(gzip > all.gz)``.

        Returns:
            The error text if a stop, a signal or a limit has ended the wait. The attempt must not succeed then, because
            these processes may not have written everything.
        """
        deadline_ms = syscalls.boottime_ms() + wait_ms
        while self._children.has_others() and syscalls.boottime_ms() < deadline_ms:
            self._receive(USAGE_CHECK_MS)
            self._children.has_exited(pid)  # this reaps all children that have ended
            if self._link.take_stop() or self._link.take_signals():
                return "interrupted after the program had ended"
            if usage is not None and (violation := usage.exceeded()):
                return violation
        return ""

    def _receive(self, timeout_ms: int | None) -> None:
        """Wait until raftd sends a request, a child ends, or the time is over."""
        channel = self._link.channel
        if self._children.wait([channel.fileno()], timeout_ms) and not channel.receive():
            self._children.exit()  # raftd has ended

    def _forward_signals(self, pid: int) -> None:
        """Pass on signals to the process group of a program, as a terminal does, and stops to all processes."""
        for signum in self._link.take_signals():
            syscalls.send_signal((-pid,), signal.Signals(signum))
        if self._link.take_stop():
            self._signal_all(signal.SIGTERM)
            self._signal_all(signal.SIGCONT)  # a suspended process handles SIGTERM only after SIGCONT

    def _signal_all(self, signum: signal.Signals) -> None:
        table = syscalls.process_table()
        roots = self._children.others(table)
        syscalls.send_signal(roots | syscalls.descendants(roots, table), signum)


class BuildFailed(Exception):
    """The packages of a project could not be installed. ``report`` says how uv has failed."""

    def __init__(self, report: EndReport) -> None:
        super().__init__(report.reason)
        self.report = report


def _flag_new_files(report: EndReport, workdir: Path, existing: set[str]) -> EndReport:
    """Add to the report whether a program has left new files in its directory, which is going to be deleted."""
    if report.outcome == "succeeded" and not existing.issuperset(visible_files(workdir)):
        report.measured = replace(report.measured, files_deleted=True)
    return report


def _describe_killed(names: Mapping[int, str]) -> str:
    """Name killed processes in one line. Their arguments are left out, because they may contain passwords."""
    summary = ", ".join(f"{name} (pid {pid})" for pid, name in sorted(names.items()))
    return summary and shorten(f"killed what the program had left running: {summary}")


def search_path(env: Mapping[bytes, bytes]) -> str:
    """Return where programs are looked for, if they get these environment variables."""
    return os.fsdecode(env.get(b"PATH", os.defpath.encode()))


@contextmanager
def hangup_pipe() -> Iterator[int]:
    """Create a pipe for ``kernel.kill_group_on_hangup``.

    Only this slot has the write end, and the program has the read end. So the kernel kills the program and its process
    group when this slot dies. This works even if raftd, the supervisor and the guard (the supervisor's parent) are
    killed at the same time.
    """
    reader, writer = os.pipe()
    reader = syscalls.move_to_high_fd(reader)
    try:
        yield reader
    finally:
        os.close(reader)
        os.close(writer)


def open_payload(payload: bytes, payload_file: Path | None) -> IO[bytes]:
    """Return the payload as an open file.

    A small payload is in the record of the task. It becomes a file and not a pipe, because a
    pipe may not have room for it: the slot would have to write the rest while the task runs.

    Args:
        payload_file: the file with the payload, if it is not in the record.
    """
    if payload_file is not None:
        return payload_file.open("rb")
    if not payload:
        return open(os.devnull, "rb", buffering=0)
    if hasattr(os, "memfd_create"):
        file: IO[bytes] = os.fdopen(os.memfd_create("stdin"), "w+b")
    else:
        from tempfile import mkstemp  # slow to import, and needed only on macOS

        fd, path = mkstemp()
        os.unlink(path)
        file = os.fdopen(fd, "w+b")
    file.write(payload)
    file.seek(0)
    return file


def usage_monitor(
    limits: ResourceLimits,
    requested_bytes: int,
    find_roots: Callable[[Mapping[int, int]], set[int]],
    reaped_ms: Callable[[], int] = lambda: 0,
) -> UsageMonitor | None:
    """Return a ``UsageMonitor``; None if there is nothing to check, or on systems without /proc."""
    if (
        not (requested_bytes or limits.cpu_ms or limits.memory_bytes or limits.processes)
        or not syscalls.LINUX
    ):
        return None
    return UsageMonitor(limits, requested_bytes, find_roots, reaped_ms)


def describe_spawn_error(error: Exception) -> str:
    """Return why an attempt could not start a process, if the reason is not the file of the program."""
    if isinstance(error, OSError) and error.errno == errno.E2BIG:
        return "an argument or environment variable is too long for this system; use an input file instead"
    return describe_error(error)
