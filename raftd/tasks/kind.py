"""A kind of task, and the ``@task`` decorator that declares one. Other packages import both from ``registry``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from raftd.errors import InvalidArguments
from raftd.scheduler.state.file_names import SURROUNDINGS_VARIABLE
from raftd.tasks.context import TaskContext

Args: TypeAlias = tuple[str, ...]
Result: TypeAlias = bytes | str | None
Run: TypeAlias = Callable[[TaskContext, Args], Result]
Check: TypeAlias = Callable[[Sequence[str]], None]
ResultMode: TypeAlias = Literal["auto", "inline", "blob"]

_NAME = re.compile(r"[a-z][a-z0-9-]{0,62}")


@dataclass(frozen=True, slots=True)
class TaskKind:
    """A kind of task.

    Attributes:
        name: as in ``raftctl submit NAME``.
        run: function that does the work in a slot. It returns bytes, text (UTF-8) or None. Not used if ``program`` is
            set.
        check: function that raises ``InvalidArguments`` for wrong arguments when a task is submitted. It runs in the
            server, so it must be fast and import little.
        isolated: whether each attempt gets a new process, instead of running in the process of its slot.
        result: where the result is stored. ``inline``: in the record of the task; the attempt fails if the result is
            over the limit. ``blob``: in a blob. ``auto``: inline up to the limit, otherwise in a blob.
        opt_in: whether a node runs tasks of this kind only if it was started with ``--allow``.
        workdir: whether the task starts in a private working directory. If not, it can still ask the context for one.
        program: function that returns a command line for the slot to execute. The payload is its stdin, and the end of
            its stdout is the result.
        env: whether the submitter may set environment variables. Some libraries load code from a path that a variable
            contains. A kind that uses such a library must be ``opt_in``, or must not allow variables.
        stall_timeout_ms: an attempt whose processes use no CPU time for this long is stopped and fails. 0: no limit,
            for kinds that may wait for something.
        package: a Python package that the kind needs and that may be missing. Nodes without it do not offer the kind.
        install: what to do if the package is missing. By default ``pip install PACKAGE``.
    """

    name: str
    run: Run
    check: Check
    isolated: bool = False
    result: ResultMode = "auto"
    opt_in: bool = False
    workdir: bool = True
    program: Callable[[Args], Sequence[str]] | None = None
    stall_timeout_ms: int = 0
    env: bool = True
    package: str = ""
    install: str = ""

    @property
    def is_installed(self) -> bool:
        """Whether this installation has the package that the kind needs."""
        # Not at the top, because slots load this module and never need it.
        from importlib.util import find_spec

        return not self.package or find_spec(self.package) is not None

    def how_to_offer(self) -> str:
        """Return what to do so that the nodes of a local cluster offer this kind."""
        if not self.is_installed:
            return f"{self.install or f'pip install {self.package}'}, then raftctl cluster restart"
        return f"raftctl cluster restart --allow {self.name}" if self.opt_in else "raftctl cluster restart"

    def __call__(self, ctx: TaskContext, args: Args) -> Result:
        """Call the decorated function."""
        return self.run(ctx, args)

    def check_env(self, names: Collection[str]) -> None:
        """Refuse environment variables if the kind does not allow them. Raises ``InvalidArguments``."""
        if names and not self.env:
            # If possible, name a variable that the user has set, and not the internal one.
            example = min(names, key=lambda name: (name == SURROUNDINGS_VARIABLE, name))
            raise InvalidArguments(
                f"{self.name} accepts no environment variables, got {example[:80]}", try_="leave out --env"
            )


def accept_any(args: Sequence[str]) -> None:
    """Accept all arguments. This is the default check of a kind."""


def task(
    name: str,
    *,
    check: Check = accept_any,
    isolated: bool = False,
    result: ResultMode = "auto",
    opt_in: bool = False,
    workdir: bool = True,
    program: Callable[[Args], Sequence[str]] | None = None,
    stall_timeout_ms: int = 0,
    env: bool = True,
    package: str = "",
    install: str = "",
) -> Callable[[Run], TaskKind]:
    """Declare a task kind. The decorated name becomes a ``TaskKind`` that an entry point can refer to.

    Raises:
        ValueError: the name contains other characters than lower-case letters, digits and dashes.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(f"kind name {name!r}: use lower-case letters, digits and dashes, at most 63")

    def declare(run: Run) -> TaskKind:
        return TaskKind(
            name,
            run,
            check,
            isolated,
            result,
            opt_in,
            workdir,
            program,
            stall_timeout_ms,
            env,
            package,
            install,
        )

    return declare
