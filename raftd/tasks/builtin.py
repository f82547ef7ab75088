"""The built-in task kinds: noop, sleep, shell, render-tile and python.

Servers import this module to validate submissions, so Mitsuba and cloudpickle are imported lazily.

The ``python`` kind calls a function serialized with cloudpickle. Unpickling runs arbitrary code, so it happens only in
slots on nodes that allow this kind, and in the SDK for results. The ``raftd`` process itself never unpickles.

- Arguments: the submitter's Python version (``3.11``).
- Payload: the pickled tuple ``(function, args, kwargs)`` (``raftd.tasks.pickles``).
- Result: the pickled return value, or ``(exception, formatted traceback)`` on failure. Either can carry warnings
  (``raftd.tasks.call_warnings``).
"""

from __future__ import annotations

import math
import os
import re
import shlex
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from raftd import __version__
from raftd.errors import InvalidArguments
from raftd.spec.file_names import from_utf8
from raftd.tasks import call_output, call_warnings, render, unsent_state
from raftd.tasks.context import AttemptCancelled, AttemptFailed, TaskContext
from raftd.tasks.coroutines import invoke
from raftd.tasks.failure import NotStarted
from raftd.tasks.kind import Args, TaskKind, task
from raftd.tasks.render import frame
from raftd.tasks.runtime_env import SETUP
from raftd.tasks.tracebacks import INTERNAL_MODULE, format_traceback

MAX_SLEEP_S = 7 * 24 * 3600.0
MAX_PROGRAM_NAME = 4096

PROGRESS_INTERVAL_S = 0.5

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
"""For example 3.11. Pickled functions are portable only within a minor version."""

_VERSION = re.compile(r"[0-9]{1,2}\.[0-9]{1,3}")


def _check_noop(args: Sequence[str]) -> None:
    if args:
        raise InvalidArguments(f"noop takes no arguments, got {len(args)}", hint="raftctl submit noop")


def _check_sleep(args: Sequence[str]) -> None:
    _parse_duration_s(args)


def _check_shell(args: Sequence[str]) -> None:
    if not args or not args[0]:
        raise InvalidArguments("shell requires a program to run", hint="raftctl run -d echo hello")
    if args[0] == "cd":
        raise InvalidArguments(
            "cd is a shell builtin, not a program",
            hint=f"raftctl run --cwd {shlex.join(args[1:2] or ['DIR'])} PROGRAM",
        )
    if "/" not in args[0] and any(character.isspace() for character in args[0]):
        line = shlex.quote(" ".join(args))
        raise InvalidArguments(
            f"shell: {args[0][:80]!r} is a command line, not a program name", hint=f"raftctl run -d {line}"
        )
    if len(args[0]) > MAX_PROGRAM_NAME:
        raise InvalidArguments(f"shell: program name exceeds {MAX_PROGRAM_NAME} characters")
    if any("\0" in from_utf8(arg) for arg in args):
        raise InvalidArguments("shell: an argument contains a NUL character")


def _parse_duration_s(args: Sequence[str]) -> float:
    if len(args) != 1:
        raise InvalidArguments(
            f"sleep takes one argument, a number of seconds, got {len(args)}", hint="raftctl submit sleep 2.5"
        )
    try:
        seconds = float(args[0])
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds <= MAX_SLEEP_S:  # also rejects NaN
        excerpt = args[0] if len(args[0]) <= 80 else args[0][:77] + "..."
        raise InvalidArguments(f"invalid sleep duration {excerpt!r}: expected 0 to {MAX_SLEEP_S:.0f} seconds")
    return seconds


@task("noop", check=_check_noop, workdir=False)
def noop(ctx: TaskContext, args: Args) -> None:
    """Do nothing, for benchmarks and tests.

    Arguments: none.

    Examples:
      raftctl submit noop
      raftctl submit noop --array 0-99
    """


@task("sleep", check=_check_sleep, workdir=False)
def sleep(ctx: TaskContext, args: Args) -> None:
    """Sleep for a number of seconds.

    Arguments: SECONDS, which may be fractional.

    Examples:
      raftctl submit sleep 2.5
      raftctl submit sleep {} --array 1-10
    """
    total_s = _parse_duration_s(args)
    deadline = time.monotonic() + total_s
    while (remaining_s := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining_s, PROGRESS_INTERVAL_S))
        ctx.progress(min(1.0, 1.0 - (deadline - time.monotonic()) / total_s))


def _argv(args: Args) -> Sequence[str]:
    return args


@task("shell", check=_check_shell, isolated=True, opt_in=True, program=_argv)
def shell(ctx: TaskContext, args: Args) -> None:
    """Run a program.

    Arguments: PROGRAM ARGS... (passed verbatim). The result is the tail of
    stdout. `raftctl run` submits this kind, and runs a quoted command line in
    a shell.

    Examples:
      raftctl run -d python train.py --epochs 3
      raftctl run -d 'cat *.csv > all.csv'
    """
    raise InvalidArguments("a shell task must run as a separate program, not inside a slot")


# env=False: Mitsuba loads the library named by DRJIT_LIBLLVM_PATH, which would allow arbitrary code execution.
@task(
    "render-tile",
    check=frame.check,
    env=False,
    package=render.PACKAGE,
)
def render_tile(ctx: TaskContext, args: Args) -> bytes:
    """Render one tile of an image.

    `raftctl render` submits all tiles and assembles them.

    Arguments: TILE (its number, from 0) and options. The defaults are:
      --width 400 --height 225 --samples 256 --tiles 8x8 --seed 1 --scene spheres

    Examples:
      raftctl submit render-tile 42
      raftctl submit render-tile -- 42 --samples 16 --tiles 8x8
    """
    from raftd.tasks.render.tile import run

    return run(ctx, args)


class RemoteError(Exception):
    """A stand-in for a task exception that cannot be pickled.

    Args:
        name: the original exception's qualified type name.
        text: its message.
    """

    def __init__(self, name: str, text: str) -> None:
        super().__init__(name, text)
        self.name = name
        self.text = text

    def __str__(self) -> str:
        return f"{self.name}: {self.text}" if self.text else self.name


def _check_python(args: Sequence[str]) -> None:
    """Raise ``InvalidArguments`` unless the only argument is a Python version."""
    if args and args[0].endswith(".py"):
        raise InvalidArguments(
            "the python kind runs functions; scripts use the shell kind",
            hint=f"raftctl run -d python {shlex.join(args)}",
        )
    if len(args) != 1 or not _VERSION.fullmatch(args[0]):
        raise InvalidArguments(
            "a python task requires the Python version that pickled its function",
            hint="submit Python functions with the SDK: Client().call or RaftExecutor()",
        )


@task("python", check=_check_python, opt_in=True)
def python(ctx: TaskContext, args: Args) -> bytes:
    """Call a Python function.

    Submit these tasks with the SDK, which pickles the function and
    unpickles its result. To run a script: raftctl run python FILE

    Examples:
      RaftExecutor().submit(function, argument)
      Client().call(function, argument).result()

    Raises:
        AttemptFailed: the function raised, or its result cannot be pickled. Contains the pickled exception.
    """
    pid = os.getpid()
    _check_python(args)
    if args[0] != PYTHON_VERSION:  # this node's `python` label is wrong
        raise InvalidArguments(
            f"the function was pickled by Python {args[0]}, but this node runs Python {PYTHON_VERSION}",
            hint=f"submit it from Python {PYTHON_VERSION}",
        )
    # Lazy: servers import this module to validate submissions.
    from raftd.tasks.call_logging import begin_call
    from raftd.tasks.main_program import load, missing_module, set_up
    from raftd.tasks.pickles import dump_result

    function: Any = None
    try:
        is_first_call = not SETUP.is_done
        begin_call(set_up)
        if is_first_call:
            ctx._leftovers.reset()  # what the initializer started is meant to last
        function, positional, keywords = load(ctx.payload)
        try:
            result = invoke(function, *positional, **keywords)
        finally:
            if unsent_state.UNCHECKED:
                unsent_state.check()
        return call_warnings.add_to(dump_result(result))
    except (NotStarted, AttemptCancelled):
        raise
    except BaseException as error:  # including SystemExit: the submitter is waiting for a result
        if os.getpid() != pid:
            raise  # in a forked child; only the parent reports a result
        if (
            function is None
            and isinstance(error, ImportError | AttributeError)
            and INTERNAL_MODULE.search(str(error))
        ):
            # The pickle refers to a name from a newer raftd or raftctl.
            raise NotStarted(f"raftd {__version__} on this node cannot read the function: {error}") from None
        pickled = describe_exception(error)
        reason = f"{type(error).__name__}: {error}"
        raise AttemptFailed(reason, pickled, missing_module=missing_module(error)) from error


def describe_exception(error: BaseException, hint: str = "") -> bytes:
    """Print a failed call's traceback. Return the pickled exception, including `hint`."""
    traceback_text = format_traceback(error)
    pickled = call_warnings.add_to(_pickle_error(error, traceback_text + hint))
    if not SETUP.runs_jobs:  # their interpreter passes the exception to `sys.excepthook`
        call_output.WRITER.write(call_output.Diagnostic(traceback_text))
    return pickled


def _pickle_error(error: BaseException, traceback_text: str) -> bytes:
    from raftd.tasks.main_program import add_advice, load
    from raftd.tasks.pickles import dump_result

    add_advice(error)
    if any(entry.f_code is dump_result.__code__ for entry, _ in traceback.walk_tb(error.__traceback__)):
        vars(error).setdefault("__notes__", []).append("the function's return value cannot be pickled")
    name = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
    try:
        data = dump_result((error, traceback_text))
        # Some exceptions can be pickled but not unpickled.
        if isinstance(load(data, is_call=False)[0], BaseException):
            return data
    except Exception as cause:  # custom pickling code can raise anything
        text = f"raftd: {name} cannot be pickled: {type(cause).__name__}: {cause}\n"
        with suppress(ValueError, OSError):  # the function may have closed stderr
            print(text, end="", file=sys.stderr)
    return dump_result((RemoteError(name, str(error)), traceback_text))


KINDS: Mapping[str, TaskKind] = {kind.name: kind for kind in (noop, sleep, shell, render_tile, python)}
