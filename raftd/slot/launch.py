"""What an attempt gets when it starts: environment variables, working directory, umask, and resource limits.

Most of it comes from the submitter (``raftd.tasks.surroundings``), the rest from the node.
"""

from __future__ import annotations

import locale
import os
import re
import resource
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache

from msgspec.structs import replace

from raftd.base import capacity
from raftd.scheduler.state.file_names import PROJECT, from_utf8
from raftd.slot import syscalls
from raftd.slot.frames import RunRequest
from raftd.tasks import builtin, surroundings
from raftd.tasks.context import TaskContext, TaskFailed
from raftd.tasks.surroundings import Surroundings

THREAD_VARIABLES = ("OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS", "POLARS_MAX_THREADS")
"""Numeric libraries read one of these variables to find out how many threads to start.

``OMP_NUM_THREADS`` is enough for OpenMP, OpenBLAS, MKL, BLIS, NumExpr and PyTorch.
"""

_THREAD_OVERRIDES = (
    *THREAD_VARIABLES,
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "GOTO_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "RAYON_NUM_THREADS",
)
"""If the user or the node has set one of these variables, the slot sets none of ``THREAD_VARIABLES``."""

_NOT_INHERITED = frozenset(
    b"""OLDPWD SHLVL _ GPG_TTY SSH_TTY SSH_CLIENT SSH_CONNECTION BASH_XTRACEFD NODE_CHANNEL_FD
    INVOCATION_ID JOURNAL_STREAM LISTEN_FDNAMES LISTEN_FDS LISTEN_PID NOTIFY_SOCKET SYSTEMD_EXEC_PID
    WATCHDOG_PID WATCHDOG_USEC""".split()
)
"""Attempts do not inherit these variables, because they describe the process of the submitter or of the node: its
shell, its terminal, its descriptors, and its service of systemd.

``SSH_CLIENT`` must go together with ``SHLVL``: if bash finds only the first one, it reads ``~/.bashrc``.
"""

_MAKE_FLAGS = frozenset((b"MAKEFLAGS", b"MFLAGS", b"CARGO_MAKEFLAGS"))
_JOBSERVER = rb"(-j\d* (-\S+ )*)?--jobserver-\S+"
"""The options with which make shares its limit of jobs with its children, through a pipe that attempts do not have."""

_GPU_ORDER = capacity.GPU_ORDER.encode()
_GPU_VARIABLES = frozenset(map(str.encode, capacity.GPU_VARIABLES))

_RECOUNT_INTERVAL_MS = 10_000


class ThreadBudget:
    """Divides the cores of this machine among the slots of all nodes on it."""

    def __init__(self) -> None:
        self._core_count = capacity.cores()
        self._slot_count = 0
        self._recount_at_ms = 0

    def threads_for(self, slots: int) -> int:
        """Return how many threads an attempt should start that occupies this many slots."""
        now_ms = syscalls.boottime_ms()
        if now_ms >= self._recount_at_ms:
            self._slot_count = max(1, syscalls.count_slots())
            self._recount_at_ms = now_ms + _RECOUNT_INTERVAL_MS
        return max(1, self._core_count * slots // self._slot_count)


@cache
def _rlimits_by_name() -> dict[str, int]:
    names = (name for name in dir(resource) if name.startswith("RLIMIT_") and name != "RLIMIT_RTTIME")
    return {name: getattr(resource, name) for name in names}


class Launch:
    """What one attempt gets.

    Args:
        request: the attempt.
        context: its context, which fetches blobs.
        node_env: the environment variables of this node.
        threads: how many threads numeric libraries should start.

    Attributes:
        found: what the submitter has sent; None if that is nothing.
        env: the environment variables of the attempt. Processes get them from ``env_in``, which corrects ``PWD``.

    Raises:
        OSError, ValueError: what the submitter has sent cannot be read.
    """

    def __init__(
        self, request: RunRequest, context: TaskContext, node_env: dict[bytes, bytes], threads: int
    ) -> None:
        runtime = surroundings.read(request.env, request.surroundings, context.input)
        if not request.allows_code:
            request, runtime = _strip_code(request, runtime)
        self.request = request
        self.context = context
        self.runtime = runtime
        submitter_env = runtime.env if runtime is not None else {}
        self.env: dict[bytes, bytes] = dict(node_env if runtime is None else runtime.environment(node_env))
        for stale in self.env.keys() & _NOT_INHERITED:
            if stale.decode() not in request.env:  # these are the names that the user has set with --env
                del self.env[stale]
        for flags in self.env.keys() & _MAKE_FLAGS:
            self.env[flags] = re.sub(_JOBSERVER, b"", self.env[flags])
        # Output goes to a pipe. Python would keep it until it has 8 KiB, and `raftctl logs -f` would show nothing.
        self.env.setdefault(b"PYTHONUNBUFFERED", b"1")
        for name, value in request.environment(submitter_env).items():
            self.env[os.fsencode(name)] = os.fsencode(value)
        if self.env.keys().isdisjoint(_encoded_thread_overrides()):
            self.env.update(dict.fromkeys(map(str.encode, THREAD_VARIABLES), b"%d" % threads))
        if request.gpus:
            self.env = with_gpus(self.env, request, node_env)

    def env_in(self, directory: str) -> dict[bytes, bytes]:
        """Return the environment variables for a process in this directory, which must be an absolute path.

        Some programs trust ``PWD``, for example Blender. The inherited value stays if it names this directory, perhaps
        through a symbolic link, or if the user has set it.
        """
        path, inherited = os.fsencode(directory), self.env.get(b"PWD", b"")
        if inherited == path or "PWD" in self.request.env:
            return self.env
        with suppress(OSError):  # this machine does not have the inherited directory
            if os.path.isabs(inherited) and os.path.samefile(inherited, path):
                return self.env
        return self.env | {b"PWD": os.path.realpath(path) if b"/.." in path else path}

    def directory(self) -> str | None:
        """Return the working directory of the submitter, or None for a private one.

        Raises:
            TaskFailed: the task requires a directory that this node does not have.
        """
        return None if self.runtime is None else self.runtime.directory()

    def recode(self, text: str) -> str:
        """Return a path or an argument of the task so that it has the same bytes as in the submitter's locale."""
        return from_utf8(text) if self.runtime is None else self.runtime.recode(from_utf8(text))

    @property
    def umask(self) -> int | None:
        """The umask of the submitter; None for that of the node."""
        return None if self.runtime is None else self.runtime.umask

    def limits(self) -> dict[int, tuple[int, int]]:
        """Return the resource limits of the submitter: (soft, hard) by number.

        Only root can raise a hard limit. For other users, they are reduced to what this process may set.
        """
        rlimits = {}
        for name, (soft, hard) in ({} if self.runtime is None else self.runtime.limits).items():
            number = _rlimits_by_name().get(name)
            if number is not None:  # None: the submitter runs another operating system
                ceiling = hard if os.geteuid() == 0 else min_rlimit(hard, resource.getrlimit(number)[1])
                rlimits[number] = (min_rlimit(soft, ceiling), ceiling)
        return rlimits


def with_gpus(
    env: dict[bytes, bytes], request: RunRequest, node_env: dict[bytes, bytes]
) -> dict[bytes, bytes]:
    """Return these variables, changed so that a process sees only the GPUs of an attempt."""
    gpu_env = {name: value for name, value in env.items() if name not in _GPU_VARIABLES}
    gpu_env[request.gpu_variable.encode()] = ",".join(request.gpus).encode()
    if request.gpu_variable == capacity.NVIDIA and capacity.NVIDIA.encode() not in node_env:
        gpu_env[_GPU_ORDER] = b"PCI_BUS_ID"  # as nvidia-smi counts; CUDA would begin with the fastest GPU
    elif _GPU_ORDER in node_env:  # with the order of its submitter, GPU 0 could be GPU 1 of other tasks
        gpu_env[_GPU_ORDER] = node_env[_GPU_ORDER]
    return gpu_env


def _strip_code(request: RunRequest, runtime: Surroundings | None) -> tuple[RunRequest, Surroundings | None]:
    """Leave out all with which a submitter could run code in a task of any kind: modules, pickles and variables.

    Only the kinds of other packages keep their variables. They can refuse them (``TaskKind.env``).
    """
    if PROJECT in request.files:
        raise TaskFailed("this node cannot install a project, because it allows neither shell nor python")
    if request.kind in builtin.KINDS:
        return replace(request, env={}), None
    return request, None if runtime is None else Surroundings(env=runtime.env, with_node_env=True)


_LOCALE_VARIABLES = (b"TZ", b"LC_ALL", b"LC_CTYPE", b"LANG")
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
        self._locale_values = tuple([self._data.get(name) for name in _LOCALE_VARIABLES])

    def set(self, env: dict[bytes, bytes]) -> None:
        """Set these variables, and remove all others."""
        os.environ = self._environ  # noqa:B003  # a task may have replaced the object
        data = self._data
        get = data.get
        # Most values are the same objects as for the previous attempt of the program.
        for name in [name for name, value in env.items() if get(name) is not value]:
            os.putenv(name, env[name])
            data[name] = env[name]
        if len(data) > len(env):
            for name in data.keys() - env.keys():
                os.unsetenv(name)
                del data[name]
        locale_values = tuple([data.get(name) for name in _LOCALE_VARIABLES])
        if locale_values != self._locale_values:
            # Python and the C library read these variables only at the start of a process.
            self._locale_values = locale_values
            time.tzset()
            with suppress(locale.Error):  # this machine does not have the language
                locale.setlocale(locale.LC_CTYPE, "")


def set_limits(limits: Mapping[int, tuple[int, int]]) -> None:
    """Set resource limits of this process, which its children inherit."""
    for number, pair in limits.items():
        resource.setrlimit(number, pair)


@cache
def _encoded_thread_overrides() -> tuple[bytes, ...]:
    return tuple(name.encode() for name in _THREAD_OVERRIDES)


def min_rlimit(first: int, second: int) -> int:
    """Return the lower one of two resource limits."""
    if resource.RLIM_INFINITY in (first, second):
        return second if first == resource.RLIM_INFINITY else first
    return min(first, second)
