"""An interpreter: the process that runs the Python tasks of one program, one after the other.

Its slot starts it for the first task of a program. So functions of one program can see what earlier ones have left in
the process, as in a process pool, but nothing of other programs. The interpreter takes the next attempts directly from
the slot's queue, and reports directly to raftd. When it finds an attempt of another program, it gives that attempt and
the queue back to the slot.

An interpreter with GPUs or a memory limit gives back the queue after each attempt, and the slot passes its report on.
So the slot can measure each attempt, and another slot can kill the idle interpreter without hitting the next attempt.

Threads and child processes stay between attempts, too. They end with the interpreter, and the slot ends it before it
reports an attempt that was stopped or may run again.

stdout and stderr are pipes that raftd reads. So raftd gets all output, also that of native code and child processes,
and can limit it without an error in the task. When raftd receives an ``EndReport``, all that the attempt wrote is in
the pipes already. Each interpreter has its own pipes, because its threads and children may print while the slot runs a
task of another program.
"""

from __future__ import annotations

import _thread
import atexit
import gc
import os
import signal
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

from raftd.base.measured import Measured
from raftd.slot import normal_exit, syscalls
from raftd.slot.attempt_link import AttemptLink
from raftd.slot.frames import (
    LEASE_EXPIRED,
    Channel,
    CommandLine,
    Continue,
    EndReport,
    Idle,
    Isolated,
    OutputPipes,
    QueueReader,
    RunRequest,
    add_failure_result,
    add_result,
    describe_error,
    interpreter_owner,
    shorten,
    take_request,
    write_report,
)
from raftd.slot.launch import Environment, Launch, set_limits
from raftd.slot.own_packages import hide_node_packages
from raftd.slot.programs import open_payload, search_path
from raftd.slot.resource_limits import ProcessLimits, ResourceLimits
from raftd.slot.shared_memory import SharedMemoryTracker
from raftd.slot.stdio import (
    ReservedFd,
    are_descriptors_intact,
    has_unread_output,
    open_placeholders,
    restore_stdio,
    set_up_stdio,
    use_new_pipes,
)
from raftd.slot.syscalls import LOCK_FD, QUEUE_FD, SOCKET_FD
from raftd.slot.work_dirs import WorkDir
from raftd.tasks import call_warnings, registry, surroundings
from raftd.tasks.context import (
    LimitExceeded,
    NotStarted,
    TaskCancelled,
    TaskContext,
    TaskFailed,
    set_current_context,
)
from raftd.tasks.kind import TaskKind

MAX_CHILDREN = 500
"""An interpreter with more children ends after the attempt. Orphans of its tasks stay its children also when they have
ended. It cannot reap them, because that could take the exit status of a child from the task that has started it."""


class Interpreter:
    """Runs the attempts of one owner.

    Args:
        slot: the socket to the slot.
        channel: the socket to raftd.
        queue: the attempts of the slot.
        run_dir: the directory of the slot, where raftd finds large results.
        tmp_dir: the directory of this process.
        environment: the environment variables of this process.
        threads: how many threads numeric libraries should start.
        project_dir: a copy of a Python project in which all attempts run; None: each has its own directory.
    """

    def __init__(
        self,
        slot: Channel,
        channel: Channel,
        queue: QueueReader,
        run_dir: Path,
        tmp_dir: Path,
        environment: Environment,
        threads: int,
        project_dir: Path | None = None,
    ) -> None:
        self._slot = slot
        self._channel = channel
        self._queue = queue
        self._run_dir = run_dir
        self._tmp_dir = tmp_dir
        self._modules_dir = tmp_dir / "modules"
        self._environment = environment
        self._threads = threads
        workdir = WorkDir(tmp_dir, project_dir, keep=project_dir is not None)
        self._link = AttemptLink(channel, tmp_dir, workdir)
        self._project_dir = project_dir
        self._project_path = [
            path for path in sys.path if project_dir and Path(path).is_relative_to(project_dir)
        ]
        self._pid = os.getpid()
        self._shared_memory = SharedMemoryTracker(tmp_dir)
        self._kind: TaskKind | None = None
        self._limits: ProcessLimits | None = None  # None if the node sets no limits
        self.must_exit = False
        self._has_program = False  # whether functions can import the modules of their program
        self._applied_rlimits: object = None  # the resource limits of the submitter that were set last

    def serve(self) -> None:
        """Run attempts until the slot or raftd closes its socket, or until this process cannot run another one."""
        self._link.install_sigterm_handler()
        self._link.prepare_for_forks()
        signal.signal(syscalls.EXIT_SIGNAL, self._on_exit_signal)
        atexit.register(normal_exit.final_cleanup)
        request = self._receive_from_slot()
        if request is None:
            return
        owner = interpreter_owner(request)
        with use_new_pipes() as readers:
            self._channel.send(
                OutputPipes(owner.kind, owner.program, syscalls.process_id(self._pid)), readers
            )
        while request is not None:
            if interpreter_owner(request) != owner:
                self._slot.send(request)
                request = self._receive_from_slot()
                continue
            result = self._run(request)
            self._link.end()
            if isinstance(result, CommandLine):
                self._slot.send(result)
                request = self._receive_from_slot()
                continue
            report, can_continue = result
            report.has_output = has_unread_output()
            can_continue = can_continue and not owner.token
            is_monitored = request.gpus or request.memory_bytes or request.limits.memory_bytes
            # If the task replaced the handler, only the slot knows whether a SIGTERM came from outside raftd.
            if can_continue and (is_monitored or self._link.handler_was_replaced):
                report.interpreter = syscalls.process_id(self._pid)
                self._slot.send(report)
                request = self._receive_from_slot()
                continue
            if not can_continue or not self._channel.send(report):
                # The slot passes the report on when nothing of this process is left, threads included.
                if self._slot.intact and self._slot.send(report):
                    # Wait to be killed together with all children, so that none reacts to the end of this process.
                    self._slot.wait_for(Continue)
                else:
                    write_report(self._tmp_dir, report)  # the task has closed all descriptors
                return
            if report.has_output and self._channel.wait_for(Continue) is None:
                return
            request = self._next_request()

    def _on_exit_signal(self, *_: object) -> None:
        # An exception could lose an attempt that this process has just taken from the queue.
        if not self.must_exit:
            self.must_exit = True
            self._queue.detach()
            self._slot.stop_receiving()

    def _next_request(self) -> RunRequest | None:
        try:
            if (request := take_request(self._queue, self._channel)) or not self.must_exit:
                return request
        except BlockingIOError:
            pass  # the queue was empty for a while
        self._slot.send(Idle())
        return self._receive_from_slot()

    def _receive_from_slot(self) -> RunRequest | None:
        request = self._slot.wait_for(RunRequest)
        # The slot may have received the signal of a stop for this attempt before it passed the attempt on.
        self._link.expect_stop()
        return request

    # --- attempts ---------------------------------------------------------------------------------------------------

    def _run(self, request: RunRequest) -> CommandLine | tuple[EndReport, bool]:
        """Run an attempt.

        Returns:
            The report of its end, and whether this process can run another attempt. For a program, its command line.
        """
        context = self._link.begin(request)
        try:
            if self._kind is None:
                self._kind = registry.find(request.kind)
            kind = self._kind
        except Exception as error:  # the module of a user's kind may raise anything when it is imported
            return EndReport(request.token, "not_started", reason=describe_error(error)), True
        if syscalls.boottime_ms() >= request.deadline_ms:
            return EndReport(request.token, "not_started", reason=LEASE_EXPIRED), True
        if kind.program is not None:
            try:
                kind.check_env(request.env)
                return CommandLine(tuple(kind.program(request.args)))
            except Exception as error:  # the function of a user's kind may raise anything
                return EndReport(request.token, "failed", reason=describe_error(error)), True
        return self._call(kind, request, context)

    def _call(self, kind: TaskKind, request: RunRequest, context: TaskContext) -> tuple[EndReport, bool]:
        """Call the function of a kind; return the report of its end, and whether this process can continue."""
        report = EndReport(request.token, "failed", started_at_ms=syscalls.boottime_ms())
        result: Any = None
        violation = ""  # the error text of the limit that the task has exceeded
        try:
            try:
                kind.check_env(request.env)
                if kind.isolated:
                    self._isolate(request, context)
                self._enter_runtime_env(
                    kind, Launch(request, context, self._environment.original, self._threads)
                )
                set_current_context(context)
                if request.outputs:
                    context.files.note_old(request.outputs, context.workdir)
                self._apply_limits(request.limits)
                self._link.enable_interrupts()
                result = kind.run(context, request.args)
                if request.outputs:
                    context.files.add_matching(request.outputs, context.workdir)
                report.output_files = context.output_files
            finally:
                _exit_if_forked(self._pid)
                self._link.disable_interrupts()
                _stop_timers()
                self._remove_limits()
                set_current_context(None)
                restore_stdio()  # the task may have replaced stderr, and its error is printed next
        except TaskCancelled as error:
            report.reason = describe_error(error)
        except NotStarted as error:
            report.outcome, report.reason = "not_started", shorten(str(error))
        except LimitExceeded as error:
            report.reason = violation = shorten(str(error))
            print(violation, file=sys.stderr)
        except BaseException as error:  # also SystemExit: a task must not end its interpreter
            violation = request.limits.error_for_exception(error)
            report.reason, result = self._describe_failure(error, violation)
            report.traceback_bytes = getattr(error, "traceback_bytes", None)
            if isinstance(error, TaskFailed) and error.missing_module:
                report.measured = Measured(missing_module=shorten(error.missing_module))
        else:
            report.outcome = "succeeded"
        is_clean = self._complete(report, kind.result, request, result)
        # A stop or an exceeded limit may have interrupted the task anywhere, so its modules may be in a broken state.
        # And if the task runs again, no thread or child of this attempt may run at the same time.
        is_final = report.outcome == "succeeded" or (report.outcome == "failed" and request.is_last)
        if report.measured.missing_module:
            # The task may run again. The next interpreter repeats the warnings of this result.
            is_final = False
        can_continue = (
            is_clean and is_final and not (kind.isolated or violation or _has_excess_leftovers(request))
        )
        report.ended_at_ms = syscalls.boottime_ms()
        return report, can_continue

    def _isolate(self, request: RunRequest, context: TaskContext) -> None:
        """Prepare for a kind that has a process of its own: its payload is its standard input."""
        self._slot.send(Isolated())
        with open_payload(request.payload, context.payload_file) as stdin:
            os.dup2(stdin.fileno(), 0)

    def _enter_runtime_env(self, kind: TaskKind, launch: Launch) -> None:
        """Set what the attempt gets from its submitter: environment, directory, limits and Python modules."""
        if launch.umask is not None:
            os.umask(launch.umask)
        if launch.runtime is not None and launch.runtime.limits is not self._applied_rlimits:
            self._applied_rlimits = launch.runtime.limits
            set_limits(launch.limits())
        request = launch.request
        # A task that returns files runs in a private directory, so that it cannot return files from its submitter's
        # directory. If the task was submitted with a project (--project), the project's files are in the private
        # directory, too, and Python imports the project's modules from there.
        is_private = self._project_dir is not None or bool(request.outputs)
        directory = None if is_private else launch.directory()
        # Stay there after the attempt: a thread that it has started may still open files with relative paths.
        os.chdir(directory or (self._link.make_workdir() if kind.workdir or is_private else self._tmp_dir))
        if self._project_dir is not None:  # those of the submitter name another virtual environment
            launch.env[b"VIRTUAL_ENV"] = os.fsencode(sys.prefix)
            launch.env[b"PYTHONPATH"] = os.fsencode(os.pathsep.join(self._project_path))
            launch.env[b"PATH"] = os.fsencode(f"{sys.prefix}/bin{os.pathsep}{search_path(launch.env)}")
        self._environment.set(launch.env_in(os.getcwd()))
        if launch.runtime is not None:
            surroundings.enter(
                launch.runtime,
                self._modules_dir,
                launch.context.input,
                program=request.program,
                project=self._project_dir,
            )
            if launch.runtime.main is not None:
                from raftd.tasks import main_program  # not at the top, because it imports cloudpickle

                copy_dir = self._project_dir or (self._modules_dir if launch.runtime.modules else None)
                main_program.enter(launch.runtime.main, copy_dir)
            if not self._has_program:
                self._has_program = True
                if launch.runtime.main is not None:
                    call_warnings.collect()
                if self._project_dir is None:  # otherwise `import_first` has done it
                    hide_node_packages()
            if launch.runtime.packages:
                from raftd.tasks.package_versions import compare  # importlib.metadata loads slowly

                compare(
                    launch.runtime.packages,
                    os.environ["RAFTD_NODE"],
                    in_project=self._project_dir is not None,
                )

    def _describe_failure(self, error: BaseException, violation: str) -> tuple[str, bytes]:
        """Return the reason and the result of a task that has raised an exception, and print the traceback."""
        if isinstance(error, TaskFailed):
            return shorten(str(error), violation), error.result
        trace = error.__traceback__  # skip the first entry: it is _call, not the task's code
        traceback.print_exception(type(error), error, trace.tb_next if trace else None)
        return describe_error(error, violation), b""

    def _complete(self, report: EndReport, mode: str, request: RunRequest, result: Any) -> bool:
        """Clean up after an attempt, and add its result to the report. Return whether this process can continue."""
        is_clean = False
        try:
            is_clean = self._clean_up()
            if self._link.stopped:
                report.outcome = "stopped"
            elif report.outcome == "succeeded":
                self._shared_memory.untrack_closed()
                add_result(report, result, mode, request, self._run_dir)
            elif report.outcome == "failed" and result:
                add_failure_result(report, result, request, self._run_dir)
        except Exception as error:  # for example a full disk: the attempt fails, but the slot must not crash
            report.outcome = "stopped" if self._link.stopped else "failed"
            report.reason = report.reason or describe_error(error)
        return is_clean

    def _clean_up(self) -> bool:
        """Clean up after an attempt; return whether the descriptors of this process are intact."""
        self._link.install_sigterm_handler()
        self._link.poll_stop()
        self._link.clean_workdir()
        return are_descriptors_intact()

    # --- limits -----------------------------------------------------------------------------------------------------

    def _apply_limits(self, limits: ResourceLimits) -> None:
        if not limits:
            return

        def on_cpu(*_: object) -> None:
            self._link.limit_error = limits.cpu_error()
            if self._link.is_interruptible:
                raise LimitExceeded(self._link.limit_error)

        self._limits = ProcessLimits(limits, on_cpu)
        self._link.without_file_limit = self._limits.without_file_limit
        self._limits.apply()

    def _remove_limits(self) -> None:
        if self._limits is not None:
            self._limits.remove()
            self._limits = None


def _exit_if_forked(parent: int) -> None:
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
        syscalls.flush_c_stdout()
    finally:
        os._exit(status & 0xFF)


def _stop_timers() -> None:
    """Stop the timers that a task has set, so that they do not interrupt the next task."""
    for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0)


def _has_excess_leftovers(request: RunRequest) -> bool:
    """Return whether the threads and children that tasks have left must not stay.

    If the node sets limits, none may stay, because nothing limits them between two attempts. The same applies if
    raftd may still let the attempt fail, and the task would run again.
    """
    is_strict = request.limits or (request.limits_output and not request.is_last)
    if is_strict and _thread._count():
        # The thread of a gRPC client ends when the client is deleted, and after joblib.Parallel that is the garbage
        # collector's work. This takes much less time than starting another process.
        gc.collect()
    children = syscalls.own_children()
    return bool(children or _thread._count()) if is_strict else len(children) > MAX_CHILDREN


def serve(slot: int, interpreter: Interpreter) -> NoReturn:
    """Run attempts in this process, which has just started, and end it.

    Args:
        slot: the process id of the slot. If the slot dies, the kernel kills this process.
    """
    syscalls.die_with_parent(signal.SIGKILL)
    if os.getppid() != slot:
        os._exit(1)
    os.setpgid(0, 0)
    syscalls.become_subreaper()
    syscalls.set_process_name("raftd-python")
    try:
        interpreter.serve()
        if interpreter.must_exit:
            normal_exit.exit_normally()
    except BaseException:  # for example from a signal handler that a task has left
        traceback.print_exc()
    finally:
        os._exit(1)  # a normal exit would wait for the threads that tasks have left


def main(arguments: list[str]) -> NoReturn:
    """Run an interpreter that was not forked from its slot.

    Arguments: the process id of the slot, the descriptors of the sockets to the slot and to raftd, of the queue and of
    the supervisor's lock, the number of threads for numeric libraries, 1 if the attempts run in a Python project (else
    0), 0 if the time that the machine sleeps does not count for leases (else 1), the directory of the slot, and that of
    this process.
    """
    *numbers, run_dir, tmp_dir = arguments
    slot, slot_fd, channel_fd, queue_fd, lock_fd, threads, in_project, with_suspend = map(int, numbers)
    if not with_suspend:
        syscalls.exclude_suspend()
    set_up_stdio()
    channels = Channel(slot_fd), Channel(channel_fd)
    queue = QueueReader(queue_fd)
    ReservedFd(lock_fd)
    open_placeholders(SOCKET_FD, LOCK_FD, QUEUE_FD)
    environment = Environment()
    directory = Path(tmp_dir)
    project_dir = directory / "project" if in_project else None
    serve(slot, Interpreter(*channels, queue, Path(run_dir), directory, environment, threads, project_dir))
