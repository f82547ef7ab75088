"""The interpreters of a slot: how they are started, and when they end.

Usually the slot forks, which takes about a millisecond. A fork has the Python, the options, the hash seed, the
encoding and the editable installs of the slot. So a program that needs others gets an interpreter that is started anew,
and so do a Python project and tasks with GPUs.
"""

from __future__ import annotations

import importlib
import os
import site
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from raftd.scheduler.state.file_names import PROJECT
from raftd.slot import shared_memory, syscalls
from raftd.slot.children import ChildReaper
from raftd.slot.frames import Channel, Frame, InterpreterOwner, QueueReader, RunRequest, interpreter_owner
from raftd.slot.interpreter import Interpreter, main, serve
from raftd.slot.launch import Environment, Launch, with_gpus
from raftd.slot.own_packages import import_node_sdk
from raftd.slot.programs import ProgramRunner, hangup_pipe
from raftd.slot.resource_limits import UsageMonitor
from raftd.slot.stdio import task_fds
from raftd.slot.syscalls import HASH_SEED
from raftd.slot.work_dirs import remove_tree
from raftd.tasks.surroundings import MainProgram

KEEP_ALIVE_MS = 60_000
"""How long to keep an interpreter after its last attempt, because the next one may come soon, and imports are slow."""

ADDED_KEEP_ALIVE_MS = 4_000
"""The same in an added slot. The node kills that after 10 idle seconds, and its interpreters need time to exit."""

MAX_IDLE = 16
"""How many idle interpreters a slot keeps. If there are more, it ends the one that has been idle for longest."""

LOW_MEMORY_FRACTION = 0.1
"""If less than this part of the machine's memory is available, a slot keeps only one idle interpreter."""

_STARTUP_VARIABLES = (
    b"LD_",
    b"DYLD_",
    b"GLIBC_",
    b"MALLOC_",
    b"PYTHONIOENCODING",
    b"PYTHONMALLOC",
    b"PYTHONUTF8",
)
"""Programs read variables whose names begin like this only when they start."""

_LOCALE_VARIABLES = (b"LANG", b"LC_", b"LOCPATH", b"PYTHONUTF8", b"PYTHONCOERCECLOCALE")

_SKIPPED_OPTIONS = ("-I", "-E", "-B")
"""Options that are not passed to interpreters. With the first two, Python ignores ``PYTHONHASHSEED``, and functions on
different slots would compute other hashes. The last one can be set later (``raftd.tasks.main_program``)."""


class InterpreterProcess:
    """An interpreter of this slot.

    Attributes:
        owner: to whom it belongs.
        channel: the socket to it.
        tmp_dir: the directory for its files.
        program_fd: becomes readable when the submitter's program has ended; -1 if the program is not on this machine.
        idle_since_ms: when it gave back the queue.
        is_isolated: whether it runs only one attempt, of an isolated kind.
        was_terminated: whether the slot has received SIGTERM since it handed over the queue.
        usage: checks what its attempts use; None if they have no limit that needs this.
    """

    def __init__(
        self,
        owner: InterpreterOwner,
        pid: int,
        channel: Channel,
        tmp_dir: Path,
        program_fd: int,
        stack: ExitStack,
    ) -> None:
        self.owner = owner
        self.pid = pid
        self.channel = channel
        self.tmp_dir = tmp_dir
        self.program_fd = program_fd
        self.idle_since_ms = 0
        self.is_isolated = False
        self.was_terminated = False
        self.usage: UsageMonitor | None = None
        self._stack = stack

    def receive(self) -> Frame | None:
        """Return the next message from the interpreter, or None if there is none now."""
        if not self.channel.has_frames:
            with suppress(BlockingIOError):
                self.channel.receive(socket.MSG_DONTWAIT)
        return self.channel.take(Frame)

    def close(self) -> None:
        """Release what belongs to this process, which must have ended."""
        self._stack.close()


class InterpreterPool:
    """Starts, keeps and ends the interpreters of a slot.

    Args:
        children: the child processes of the slot.
        programs: installs the packages of Python projects.
        channel: the socket to raftd.
        queue: the attempts of the slot.
        lock_fd: the supervisor's lock, which every process of a slot holds.
        run_dir: the directory of the slot.
        environment: the environment variables of the slot.
        is_added: whether the node has added the slot because attempts wait for other tasks.
    """

    def __init__(
        self,
        children: ChildReaper,
        programs: ProgramRunner,
        channel: Channel,
        queue: QueueReader,
        lock_fd: int,
        run_dir: Path,
        environment: Environment,
        is_added: bool,
    ) -> None:
        self._children = children
        self._programs = programs
        self._channel = channel
        self._queue = queue
        self._lock_fd = lock_fd
        self._run_dir = run_dir
        self._environment = environment
        self._by_owner: dict[InterpreterOwner, InterpreterProcess] = {}
        self._serial = 0
        self._keep_alive_ms = ADDED_KEEP_ALIVE_MS if is_added else KEEP_ALIVE_MS
        self._pth_mtimes = _pth_mtimes()

    def find(self, request: RunRequest) -> InterpreterProcess | None:
        """Return the interpreter for this attempt, if there is one. It is not idle any more."""
        process = self._by_owner.get(interpreter_owner(request))
        if process is not None:
            self._children.idle.pop(process.pid, None)
            while process.pid in self._children.exiting and not self._children.has_exited(process.pid):
                self._children.wait(())
        return process

    def start(self, launch: Launch, threads: int) -> InterpreterProcess:
        """Start the interpreter for an attempt.

        Args:
            launch: the attempt.
            threads: how many threads numeric libraries should start in it.

        Raises:
            BuildFailed: the packages of its Python project cannot be installed.
            OSError: there is no process, memory or descriptor left.
        """
        self._serial += 1
        tmp_dir = self._run_dir / f"python-{self._serial}"
        tmp_dir.mkdir(0o700)
        owner = interpreter_owner(launch.request)
        for old in self._by_owner.values():
            if old.owner.program == owner.program and old.owner.reloads < owner.reloads:
                self._children.request_exit(old.pid)  # its code is outdated, and it may hold much memory
        if not launch.request.allows_code:  # LD_PRELOAD would act before the kind can refuse it
            launch.env = dict(self._environment.original)
        with ExitStack() as stack:
            stack.callback(remove_tree, tmp_dir)
            ours, theirs = socket.socketpair()
            stack.callback(ours.close)
            pipe = stack.enter_context(hangup_pipe())
            with theirs:
                command = self._command(launch, tmp_dir, stack)
                if command is None:
                    pid = self._fork(owner.kind, theirs.detach(), pipe, tmp_dir, threads)
                else:
                    pid = self._spawn(command, launch, theirs.fileno(), pipe, tmp_dir, threads)
            syscalls.kill_group_on_hangup(pipe, pid)
            self._children.interpreters.add(pid)
            program_fd = _open_submitter_pidfd(launch)
            if program_fd >= 0:
                stack.callback(os.close, program_fd)
            channel = Channel(ours.detach())
            stack.callback(channel.close)
            process = InterpreterProcess(owner, pid, channel, tmp_dir, program_fd, stack.pop_all())
        self._by_owner[owner] = process
        return process

    def remove(self, process: InterpreterProcess) -> None:
        """Forget an interpreter, and kill it with everything that it has started. No program may run in the slot."""
        self._by_owner.pop(process.owner, None)
        self._children.kill(process.pid)
        self._children.kill_others()
        shared_memory.remove_leaked((process.tmp_dir,))
        process.close()

    # --- idle interpreters ------------------------------------------------------------------------------------------

    def set_idle(self, process: InterpreterProcess) -> None:
        """Keep an interpreter that has given back the queue. An interpreter for a single attempt ends."""
        process.idle_since_ms = syscalls.boottime_ms()
        if process.owner.token:
            self.remove(process)
        elif process.program_fd >= 0:
            self._children.idle[process.pid] = process.program_fd

    def evict_idle(self) -> None:
        """Remove interpreters that have ended, and ask those to exit that were idle for too long.

        No interpreter may have the queue.
        """
        now_ms = syscalls.boottime_ms()
        by_age = sorted(self._by_owner.values(), key=lambda process: process.idle_since_ms, reverse=True)
        is_memory_low = len(by_age) > 1 and syscalls.available_memory() < LOW_MEMORY_FRACTION
        max_idle = 1 if is_memory_low else MAX_IDLE
        for position, process in enumerate(by_age):
            if self._children.has_exited(process.pid):
                self.remove(process)
            elif now_ms - process.idle_since_ms >= self._keep_alive_ms or position >= max_idle:
                self._children.request_exit(process.pid)

    def timeout_ms(self) -> int | None:
        """Return after which time ``evict_idle`` must be called, or None if no interpreter is idle."""
        since_ms = [
            proc.idle_since_ms for proc in self._by_owner.values() if proc.pid not in self._children.exiting
        ]
        return max(0, min(since_ms) + self._keep_alive_ms - syscalls.boottime_ms()) if since_ms else None

    # --- starting ---------------------------------------------------------------------------------------------------

    def _command(self, launch: Launch, tmp_dir: Path, stack: ExitStack) -> Sequence[str] | None:
        """Return the command of a new interpreter, without arguments; None if a fork is as good."""
        if PROJECT in launch.request.files:
            directory = tmp_dir / "project"
            launch.context.files.write_to(directory)
            variables = self._programs.enter_project(launch, directory, stack)
            modules = variables["PYTHONPATH"].split(os.pathsep)
            return f"{variables['VIRTUAL_ENV']}/bin/python", "-c", _startup_code(modules)
        program = _main_program(launch)
        options = (
            () if program is None else tuple(flag for flag in program.options if flag not in _SKIPPED_OPTIONS)
        )
        if program is not None and _has_own_python(launch):
            return program.executable, *options, "-c", _startup_code([], with_node_packages=False)
        if (
            syscalls.LINUX
            and not options
            and not launch.request.gpus
            and not _has_own_encoding(launch)
            and _pth_mtimes() == self._pth_mtimes
            and _hash_seed(launch) == HASH_SEED
            and _startup_variables(launch.env) == _startup_variables(self._environment.original)
        ):
            return None
        return sys.executable, *options, "-c", _startup_code([])

    def _fork(self, kind: str, slot_fd: int, pipe: int, tmp_dir: Path, threads: int) -> int:
        import_node_sdk()
        if kind == "python":
            # Import this before the fork, so that not every interpreter has to do it.
            importlib.import_module("raftd.tasks.pickles")
        slot = os.getpid()
        pid = os.fork()
        if pid:
            os.close(slot_fd)
            return pid
        try:
            self._children.release()
            self._close_slot_fds(slot_fd, pipe)
            serve(
                slot,
                Interpreter(
                    Channel(slot_fd),
                    self._channel,
                    self._queue,
                    self._run_dir,
                    tmp_dir,
                    self._environment,
                    threads,
                ),
            )
        finally:
            os._exit(1)

    def _close_slot_fds(self, *needed: int) -> None:
        """Close the descriptors that belong to the slot and to other interpreters.

        Objects that use them still exist in this process. They are never deleted, because it ends without returning
        from the functions that refer to them. So no object closes a number that is used again.
        """
        keep = {*needed, self._channel.fileno(), self._queue.fileno(), self._lock_fd, *task_fds()}
        for fd in map(int, os.listdir("/proc/self/fd")):
            if fd not in keep:
                with suppress(OSError):  # one of them is that of the directory, which is closed already
                    os.close(fd)

    def _spawn(
        self, command: Sequence[str], launch: Launch, slot_fd: int, pipe: int, tmp_dir: Path, threads: int
    ) -> int:
        fds = (slot_fd, self._channel.fileno(), self._queue.fileno(), self._lock_fd)
        in_project = PROJECT in launch.request.files
        numbers = (os.getpid(), *fds, threads, int(in_project), int(syscalls.includes_suspend()))
        env = self._environment.original | _startup_variables(launch.env)
        if in_project:  # the packages in these directories would replace those of the project
            env.pop(b"PYTHONPATH", None)
        if _has_own_encoding(launch):
            env = {name: value for name, value in env.items() if not name.startswith(_LOCALE_VARIABLES)}
            env |= {name: value for name, value in launch.env.items() if name.startswith(_LOCALE_VARIABLES)}
        if _has_own_python(launch):  # it may need any variable of its program, and none of the node
            env = launch.env_in(str(tmp_dir))
        if launch.request.gpus:  # the module of a kind may use them as soon as it is imported
            env = with_gpus(env, launch.request, self._environment.original)
        process = subprocess.Popen(
            [*command, *map(str, numbers), str(self._run_dir), str(tmp_dir)],
            stdin=subprocess.DEVNULL,
            cwd=tmp_dir,
            env=env | {b"PYTHONHASHSEED": os.fsencode(_hash_seed(launch))},
            pass_fds=(*fds, pipe),
        )
        process.returncode = 0  # `children` reaps the process, so Popen must not wait for it
        return process.pid


def _startup_code(project: Sequence[str], *, with_node_packages: bool = True) -> str:
    """Return the code with which a new interpreter starts.

    Args:
        project: directories with the modules of a Python project. The interpreter also has the project's packages. If
            the project needs other versions of some packages than raftd, both get their own (``own_packages``).
        with_node_packages: whether tasks can import the node's packages if the interpreter lacks them.

    The interpreter may have another version of raftd. It must use that of the node, to understand its messages.
    ``import_first`` then loads the matching raftctl.
    """
    version = sys.version_info[:2]
    message = f"the project must use Python {version[0]}.{version[1]}, because raftd uses this version to run functions"
    node_path = [os.path.abspath(path) for path in sys.path]
    return f"""import sys
if sys.version_info[:2] != {version}: sys.exit({message!r})
sys.path[:] = [{str(Path(__file__).parents[2])!r}, *filter(None, sys.path)]
import raftd
del sys.path[0]
from raftd.slot.own_packages import import_first
import_first({main.__module__!r}, {node_path!r}, {list(project)!r}, {with_node_packages}).main(sys.argv[1:])"""


def _has_own_python(launch: Launch) -> bool:
    """Return whether the submitter runs on this machine, but in another Python or virtual environment than the node."""
    program = _main_program(launch)
    if (
        launch.runtime is None
        or program is None
        or not launch.runtime.path
        or PROJECT in launch.request.files
    ):
        return False
    # A virtual environment is chosen by the directory of the link, and has several links, such as python and python3.
    theirs, ours = (
        (path.parent.resolve(), path.resolve()) for path in map(Path, (program.executable, sys.executable))
    )
    # In a program that contains Python, for example one made by PyInstaller, `sys.executable` is that program.
    is_python = os.path.basename(program.executable).startswith("python")
    return theirs != ours and is_python and os.access(program.executable, os.X_OK)


def _has_own_encoding(launch: Launch) -> bool:
    """Return whether the submitter encodes the names of files in another way than this process."""
    return launch.runtime is not None and launch.runtime.encoding not in ("", sys.getfilesystemencoding())


def _pth_mtimes() -> dict[str, float]:
    """Return the times of the ``.pth`` files. ``pip install -e`` writes one, and Python reads it only at its start."""
    mtimes: dict[str, float] = {}
    for directory in (*site.getsitepackages(), site.getusersitepackages()):
        with suppress(OSError), os.scandir(directory) as entries:  # not all of them exist
            mtimes.update((file.path, file.stat().st_mtime) for file in entries if file.name.endswith(".pth"))
    return mtimes


def _main_program(launch: Launch) -> MainProgram | None:
    """Return the main program of the submitter, or None."""
    return None if launch.runtime is None else launch.runtime.main


def _hash_seed(launch: Launch) -> str:
    """Return the seed of the hashes of texts. If the submitter has set none, it is the same on all nodes."""
    program = _main_program(launch)
    return HASH_SEED if program is None else program.hash_seed or HASH_SEED


def _startup_variables(env: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    return {name: value for name, value in env.items() if name.startswith(_STARTUP_VARIABLES)}


def _open_submitter_pidfd(launch: Launch) -> int:
    """Return a descriptor that becomes readable when the submitter's program has ended; -1 if that is unknown."""
    is_local = launch.runtime is not None and launch.runtime.is_local
    pid = launch.request.program.rpartition(".")[2]
    if not is_local or not pid.isdecimal() or not hasattr(os, "pidfd_open"):
        return -1
    try:
        return os.pidfd_open(int(pid))
    except ProcessLookupError:
        return os.open(os.devnull, os.O_RDONLY)  # it has ended, and this is always readable
    except OSError:  # a sandbox does not allow pidfd_open, or there are too many open files
        return -1
