"""A slot: the small process that starts everything that runs on one slot of a node, one attempt after the other.

The supervisor starts it as ``python -m raftd.slot.main``. It runs programs itself (``programs``), and starts an
interpreter for the Python tasks of each program that submits some (``interpreter_pool``). It has only one thread, and
imports neither large libraries nor code of users. So it can fork safely and within about a millisecond, and nothing
that a task does to its process can reach a task of another program.

Only one process at a time takes attempts from the slot's queue, and reads the socket to raftd: the interpreter that has
run the last attempt, or the slot itself.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from raftd.base.measured import Usage
from raftd.slot import syscalls
from raftd.slot.attempt_link import AttemptLink
from raftd.slot.children import ChildReaper
from raftd.slot.frames import (
    LEASE_EXPIRED,
    Channel,
    CommandLine,
    Continue,
    EndReport,
    Idle,
    Isolated,
    Outcome,
    ProcessExited,
    QueueReader,
    RunRequest,
    SlotReady,
    describe_error,
    read_report,
    shorten,
    take_request,
)
from raftd.slot.interpreter_pool import InterpreterPool, InterpreterProcess
from raftd.slot.launch import Environment, Launch, ThreadBudget
from raftd.slot.programs import (
    BuildFailed,
    ProgramRunner,
    describe_spawn_error,
    usage_monitor,
)
from raftd.slot.resource_limits import USAGE_CHECK_MS, ResourceLimits, describe_status, is_sigkill
from raftd.slot.stdio import ReservedFd, has_unread_output, open_placeholders, set_up_stdio
from raftd.slot.syscalls import LOCK_FD, QUEUE_FD, SOCKET_FD
from raftd.slot.work_dirs import make_run_dir
from raftd.tasks import builtin
from raftd.tasks.context import NotStarted, TaskCancelled, TaskFailed

T = TypeVar("T")

_AUTOGROUP_TIMEOUT_S = 3.0
_AUTOGROUP_RETRY_S = 0.03


class Slot:
    """Runs attempts, one after the other.

    Args:
        channel: the socket to raftd.
        queue: the attempts.
        lock_fd: the supervisor's lock.
        run_dir: the directory of this process.
        supervisor: the process id of the parent.
        is_added: see ``main``.
    """

    def __init__(
        self,
        channel: Channel,
        queue: QueueReader,
        lock_fd: int,
        run_dir: Path,
        supervisor: int,
        is_added: bool,
    ) -> None:
        self._channel = channel
        self._queue = queue
        self._run_dir = run_dir
        self._children = ChildReaper(supervisor)
        self._link = AttemptLink(channel, run_dir)
        self._programs = ProgramRunner(self._link, self._children)
        self._environment = Environment()
        self._thread_budget = ThreadBudget()
        self._interpreters = InterpreterPool(
            self._children, self._programs, channel, queue, lock_fd, run_dir, self._environment, is_added
        )

    def serve(self) -> None:
        """Run attempts until raftd closes the queue."""
        self._channel.send(SlotReady(bytes(self._run_dir)))
        while True:
            request: RunRequest | None = self._next_request()
            while request is not None:
                request = self._run(request)

    def _next_request(self) -> RunRequest:
        while True:
            self._interpreters.evict_idle()
            if self._children.wait([self._queue.fileno()], self._interpreters.timeout_ms()):
                try:
                    request = take_request(self._queue, self._channel, wait=False)
                except BlockingIOError:
                    continue  # raftd has taken the attempt back
                if request is None:
                    self._children.exit()
                return request

    # --- attempts ---------------------------------------------------------------------------------------------------

    def _run(self, request: RunRequest) -> RunRequest | None:
        """Run an attempt, or let an interpreter run it.

        Returns:
            The next attempt, if an interpreter has taken one of another program from the queue.
        """
        self._children.exit_grace_ms = request.exit_grace_ms
        syscalls.stop_interpreters(request.end_first, request.exit_grace_ms)
        # The slot knows only the kinds of this project. Those of other packages are imported by interpreters.
        kind = builtin.KINDS.get(request.kind)
        if kind is not None and kind.program is not None:
            self._report(self._run_program(kind.program(request.args), request))
            return None
        process = self._interpreters.find(request)
        if process is not None and self._children.has_exited(process.pid):
            self._interpreters.remove(process)
            process = None
        if process is None:
            threads = self._thread_budget.threads_for(request.slots)
            result = self._try_launch(request, lambda launch: self._interpreters.start(launch, threads))
            if isinstance(result, EndReport):
                self._report(result)
                return None
            process = result
            # The interpreter itself limits the CPU time of each attempt.
            self._monitor_usage(process, request, ResourceLimits(memory_bytes=request.limits.memory_bytes))
        # Do not forward the SIGTERM of an earlier attempt. The interpreter itself checks for a pending stop.
        self._children.was_terminated = process.was_terminated = False
        process.channel.send(request)
        return self._supervise(process, request)

    def _try_launch(self, request: RunRequest, work: Callable[[Launch], T]) -> T | EndReport:
        """Do some work for an attempt. If it fails, return the report of the attempt's end."""
        outcome: Outcome = "failed"
        try:
            context = self._link.begin(request)
            threads = self._thread_budget.threads_for(request.slots)
            return work(Launch(request, context, self._environment.original, threads))
        except BuildFailed as error:
            error.report.reason = f"the packages of the project cannot be installed: {error.report.reason}"
            return error.report
        except NotStarted as error:
            outcome, reason = "not_started", shorten(str(error))
        except TaskCancelled as error:
            outcome, reason = "stopped", describe_error(error)
        except TaskFailed as error:
            reason = shorten(str(error))
        except Exception as error:
            # For example, the program does not exist, or the disk is full. The attempt fails, but the slot must not
            # crash.
            reason = describe_spawn_error(error)
        return EndReport(request.token, outcome, reason=reason)

    def _run_program(self, argv: Sequence[str], request: RunRequest) -> EndReport:
        started_at_ms = syscalls.boottime_ms()
        if started_at_ms >= request.deadline_ms:
            return EndReport(request.token, "not_started", reason=LEASE_EXPIRED)
        report = self._try_launch(request, lambda launch: self._programs.run(argv, launch))
        # Some programs leave their output non-blocking, for example those for Node.js. The next program has the same
        # pipes, and would lose a part of its output.
        for fd in (1, 2):
            os.set_blocking(fd, True)
        self._link.clean_workdir()
        if self._link.stopped:
            report.outcome, report.result, report.only_status = "stopped", "none", False
        report.started_at_ms, report.ended_at_ms = started_at_ms, syscalls.boottime_ms()
        return report

    def _report(self, report: EndReport, *, from_interpreter: bool = False) -> None:
        """Report the end of an attempt of which no process is left, and wait until raftd has read its output."""
        # The slot cannot see whether the pipes of an interpreter are empty.
        report.has_output = report.has_output or from_interpreter or has_unread_output()
        if not self._channel.send(report):
            self._children.exit()
        if report.has_output:
            self._wait_for_raftd()

    def _wait_for_raftd(self) -> None:
        if self._channel.wait_for(Continue) is None:
            self._children.exit()

    # --- interpreters -----------------------------------------------------------------------------------------------

    def _monitor_usage(
        self, process: InterpreterProcess, request: RunRequest, limits: ResourceLimits
    ) -> None:
        process.usage = usage_monitor(limits, request.memory_bytes, lambda _: {process.pid})

    def _supervise(self, process: InterpreterProcess, request: RunRequest) -> RunRequest | None:
        """Wait until an interpreter gives back the queue.

        Args:
            process: the interpreter, which takes attempts from the queue.
            request: the last attempt that it got from this slot.

        Returns:
            The attempt of another program, if the interpreter has taken one from the queue.
        """
        started_at_ms = syscalls.boottime_ms()
        while True:
            has_exited = self._children.has_exited(process.pid)
            frame = process.receive()
            process.was_terminated |= self._children.was_terminated
            match frame:
                case RunRequest() | Idle():
                    self._interpreters.set_idle(process)
                    return frame if isinstance(frame, RunRequest) else None
                case CommandLine():
                    self._interpreters.set_idle(process)
                    self._report(self._run_program(frame.argv, request))
                    return None
                case EndReport():
                    self._finish_call(process, frame)
                    return None
                case Isolated():
                    process.is_isolated = True
                    self._monitor_usage(process, request, request.limits)
                    continue
            if has_exited:
                self._report_crash(process, request)
                return None
            if self._children.was_terminated:
                self._children.was_terminated, process.was_terminated = False, True
                syscalls.send_signal((process.pid,), signal.SIGTERM)
                syscalls.send_signal(
                    (process.pid,), signal.SIGCONT
                )  # a suspended process handles SIGTERM only then
            if process.usage is not None and (violation := process.usage.exceeded()):
                report = EndReport(request.token, "failed", violation, started_at_ms=started_at_ms)
                report.ended_at_ms = syscalls.boottime_ms()
                self._finish_call(process, report)
                return None
            timeout_ms = None if process.usage is None else USAGE_CHECK_MS
            self._children.wait([process.channel.fileno()], timeout_ms)

    def _finish_call(self, process: InterpreterProcess, report: EndReport) -> None:
        """Report the end of an attempt in an interpreter, with what it has used. Keep or end the interpreter."""
        report.sigterm = process.was_terminated
        if process.usage is not None:
            violation, used = process.usage.finish_call(process.pid)
            report.measured = replace(report.measured, usage=Usage(*used))
            if violation and report.outcome == "succeeded":
                report.outcome, report.reason, report.output_files = "failed", violation, {}
                if report.result == "file":
                    os.unlink(report.path)
                report.result = "none"
            if violation:
                report.interpreter = None
        if report.interpreter is None:
            self._interpreters.remove(process)
        else:
            self._interpreters.set_idle(process)
        self._report(report, from_interpreter=report.interpreter is None)

    def _report_crash(self, process: InterpreterProcess, request: RunRequest) -> None:
        """Tell raftd that an interpreter has ended while it had the queue."""
        status = self._children.pop_status(process.pid)
        report = read_report(process.tmp_dir)
        self._interpreters.remove(process)
        if report is None and process.is_isolated:
            reason = describe_status(status, request.limits) or "ended without a result"
            only_status = reason == describe_status(status)
            report = EndReport(
                request.token, "failed", reason=reason, only_status=only_status, sigkill=is_sigkill(status)
            )
        if report is not None:
            report.sigterm = process.was_terminated
            self._report(report, from_interpreter=True)
        else:
            self._channel.send(ProcessExited(status))
            self._wait_for_raftd()


def enter_session(nice: int) -> None:
    """Start a new session with a lower priority.

    The kernel limits how often the priority of a session can change, so retry that for up to 3 s.
    """
    os.setsid()
    syscalls.lower_priority(nice)
    deadline = time.monotonic() + _AUTOGROUP_TIMEOUT_S
    while not syscalls.lower_autogroup(nice) and time.monotonic() < deadline:
        time.sleep(_AUTOGROUP_RETRY_S)


def main(arguments: list[str]) -> None:
    """Run a slot. Arguments: ``SERIAL NICE SUPERVISOR_PID IS_ADDED COUNTS_SLEEP HASH_SEED WORK_DIR``.

    ``IS_ADDED`` is 1 if the node has added the slot because attempts wait for other tasks. ``COUNTS_SLEEP`` is 0 if the
    time that the machine sleeps does not count for leases. ``HASH_SEED`` is the value
    of ``PYTHONHASHSEED`` on this node. The socket to raftd, the lock and the queue are the descriptors ``SOCKET_FD``,
    ``LOCK_FD`` and ``QUEUE_FD``.
    """
    serial, nice, supervisor, is_added, with_suspend, hash_seed, work = arguments
    if not int(with_suspend):
        syscalls.exclude_suspend()
    enter_session(int(nice))
    syscalls.set_process_name(syscalls.ADDED_SLOT_NAME if int(is_added) else syscalls.SLOT_NAME)
    syscalls.raise_oom_score()
    syscalls.become_subreaper()
    set_up_stdio()
    run_dir = make_run_dir(Path(work), int(supervisor), int(serial))
    os.chdir(run_dir)
    # The supervisor has set this variable for the slot itself.
    del os.environ["PYTHONHASHSEED"]
    if hash_seed:
        os.environ["PYTHONHASHSEED"] = hash_seed
    channel = Channel(SOCKET_FD)
    # Programs that a task starts must not inherit the supervisor's lock. They may live a moment longer than the slot,
    # and the next supervisor can start only when the lock is free.
    lock = ReservedFd(LOCK_FD)
    queue = QueueReader(QUEUE_FD)
    open_placeholders(SOCKET_FD, LOCK_FD, QUEUE_FD)
    slot = Slot(channel, queue, lock.fd, run_dir, int(supervisor), bool(int(is_added)))
    gc.collect()
    gc.freeze()
    slot.serve()


if __name__ == "__main__":
    main(sys.argv[1:])
