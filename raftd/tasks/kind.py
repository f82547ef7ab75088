"""``TaskKind`` and the ``@task`` decorator. Other packages import both from ``registry``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from raftd.base.extras import install_hint, is_installed_copy
from raftd.errors import InvalidArguments
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE
from raftd.tasks.context import TaskContext

Args: TypeAlias = tuple[str, ...]
Result: TypeAlias = bytes | str | None
Run: TypeAlias = Callable[[TaskContext, Args], Result]
Check: TypeAlias = Callable[[Sequence[str]], None]
ResultMode: TypeAlias = Literal["auto", "inline", "blob"]

_NAME = re.compile(r"[a-z][a-z0-9-]{0,62}")


@dataclass(frozen=True, slots=True)
class TaskKind:
    """A task type and its execution options.

    A name consists of lowercase letters, digits and dashes, and cannot be that of a built-in kind. An exception fails
    the attempt with the reason ``Type: message``, and its traceback goes to stderr. Input files are not copied into a
    function's directory; it finds them in ``ctx.files``. The files that a ``program`` writes are its outputs.

    Attributes:
        name: as in ``raftctl submit NAME``.
        run: the task function, which runs in a slot and returns bytes, str (stored as UTF-8) or None. Ignored if
            ``program`` is set.
        check: validates the arguments at submission, raising ``InvalidArguments``. It runs in the server, so it must be
            fast and avoid heavy imports.
        isolated: whether each attempt runs in a fresh process.
        result: where the result is stored. ``inline``: in the task record, failing the attempt if it is too large.
            ``blob``: in a blob. ``auto``: inline if it fits, otherwise in a blob.
        opt_in: whether nodes must enable this kind with ``--allow``.
        workdir: whether the task starts in a private working directory. ``ctx.workdir`` is available either way.
        program: builds a command line for the slot to execute. The payload is its stdin, and its stdout is the result.
        env: whether the submitter may set environment variables. A kind whose libraries load code from a path in the
            environment must either disable this or be ``opt_in``.
        package: an optional dependency. Only nodes that have it installed offer the kind.
        install: the installation hint for that package. Defaults to a command for the environment's pip, uv or pipx.
    """

    name: str
    run: Run
    check: Check
    isolated: bool = False
    result: ResultMode = "auto"
    opt_in: bool = False
    workdir: bool = True
    program: Callable[[Args], Sequence[str]] | None = None
    env: bool = True
    package: str = ""
    install: str = ""

    def __call__(self, ctx: TaskContext, args: Args) -> Result:
        """Call the decorated function."""
        return self.run(ctx, args)


def is_installed(kind: TaskKind) -> bool:
    """Return whether the kind's optional dependency, if any, is installed."""
    # Lazy: slots never need this import.
    from importlib.util import find_spec

    return not kind.package or find_spec(kind.package) is not None


def enable_hint(kind: TaskKind) -> str:
    """Return a hint for enabling the kind on a local cluster."""
    if not is_installed(kind):
        restart = "raftctl cluster restart --install" if is_installed_copy() else "raftctl cluster restart"
        return f"{kind.install or install_hint(kind.package)}, then {restart}"
    return f"raftctl cluster restart --allow {kind.name}" if kind.opt_in else "raftctl cluster restart"


def check_env(kind: TaskKind, names: Collection[str]) -> None:
    """Raise ``InvalidArguments`` if environment variables are set but the kind forbids them."""
    if names and not kind.env:
        # Prefer a user-defined variable to the internal one in the message.
        example = min(names, key=lambda name: (name == RUNTIME_ENV_VARIABLE, name))
        raise InvalidArguments(
            f"{kind.name} accepts no environment variables, got {example[:80]}",
            hint="omit them",
            parameter="env",
        )


def accept_any(args: Sequence[str]) -> None:
    """Accept any arguments. This is the default ``check``."""


def task(
    name: str,
    *,
    check: Check = accept_any,
    isolated: bool = False,
    result: ResultMode = "auto",
    opt_in: bool = False,
    workdir: bool = True,
    program: Callable[[Args], Sequence[str]] | None = None,
    env: bool = True,
    package: str = "",
    install: str = "",
) -> Callable[[Run], TaskKind]:
    """Declare a task kind. The decorated function becomes a ``TaskKind`` that an entry point can refer to.

    See ``TaskKind`` for the options.

    Raises:
        ValueError: the name is not made of lowercase letters, digits and dashes.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"invalid kind name {name!r}: expected up to 63 lowercase letters, digits and dashes"
        )

    def decorator(run: Run) -> TaskKind:
        return TaskKind(
            name,
            run,
            check,
            isolated,
            result,
            opt_in,
            workdir,
            program,
            env,
            package,
            install,
        )

    return decorator
