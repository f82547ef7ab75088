"""Finds the kinds of tasks: the built-in ones, and those in the entry-point group ``raftd.tasks``.

Importing this module must be cheap, because servers use it to check submissions, and slots use it to find the code of
their tasks. The built-in kinds need no entry point, so they also work in a checkout that is not installed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftd.errors import ConfigError, InvalidArguments, UnknownKind
from raftd.tasks import builtin
from raftd.tasks.kind import Args, Result, TaskKind, task

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

__all__ = ["GROUP", "Args", "Registry", "Result", "TaskKind", "find", "load", "task"]

GROUP = "raftd.tasks"


@dataclass(frozen=True, slots=True)
class Registry:
    """The task kinds of this installation.

    Attributes:
        kinds: by name.
        broken: reasons why entry points are not used, by name: loading failed, or the name is taken.
    """

    kinds: Mapping[str, TaskKind]
    broken: Mapping[str, str] = field(default_factory=dict)

    @property
    def opt_in_kinds(self) -> tuple[str, ...]:
        """The names of the kinds that a node offers only if it allows them, sorted."""
        return tuple(sorted(name for name, kind in self.kinds.items() if kind.opt_in))

    def offered(self, allow: Iterable[str] = ()) -> tuple[str, ...]:
        """Return the names of the kinds that a node with this ``allow`` list offers, sorted."""
        allowed = set(allow)
        return tuple(
            sorted(
                name
                for name, kind in self.kinds.items()
                if (not kind.opt_in or name in allowed) and kind.is_installed
            )
        )

    def stall_timeouts_ms(self) -> dict[str, int]:
        """Return the stall timeout of each kind that has one."""
        return {name: kind.stall_timeout_ms for name, kind in self.kinds.items() if kind.stall_timeout_ms}

    def check_allowed(self, allow: Iterable[str]) -> None:
        """Check the names that were given with ``--allow`` when a node was started.

        Raises:
            ConfigError: a kind does not exist, or every node runs it without ``--allow``.
        """
        known = self.opt_in_kinds
        for name in allow:
            if name not in known:
                detail = f" (it cannot be loaded: {self.broken[name]})" if name in self.broken else ""
                raise ConfigError(
                    f"--allow {name}: this is not one of the kinds that need --allow{detail}",
                    try_=" ".join(f"--allow {kind}" for kind in known),
                )

    def not_offered(self, name: str, offered: Iterable[str]) -> UnknownKind:
        """Return the error for a task of a kind that no node has ever offered.

        Args:
            name: the kind.
            offered: the kinds that the nodes of the cluster offer.
        """
        kind = self.kinds.get(name)
        if kind is not None and not kind.is_installed:
            return UnknownKind(
                f"no node can run tasks of kind {name!r}: they need the package {kind.package}, which is not installed",
                try_=f"{kind.how_to_offer()}; without raftctl: start raftd again",
            )
        if kind is not None and kind.opt_in:
            return UnknownKind(
                f"tasks of kind {name!r} must be allowed, and no node was started with --allow {name}",
                try_=f"{kind.how_to_offer()}; without raftctl: raftd run --allow {name}",
            )
        known = sorted({*offered, *self.kinds})
        import difflib  # not at the top, because slots load this module and never need difflib

        matches = difflib.get_close_matches(name, known, n=1)
        suggestion = f"did you mean {matches[0]}? " if matches else ""
        return UnknownKind(
            f"no node has ever offered tasks of kind {name!r}",
            try_=f"{suggestion}the kinds are: {', '.join(known)}",
        )

    def find(self, name: str) -> TaskKind:
        """Return the kind of this name. Raises ``UnknownKind`` if there is none, or if it cannot be loaded."""
        kind = self.kinds.get(name)
        if kind is not None:
            return kind
        detail = f" (it cannot be loaded: {self.broken[name]})" if name in self.broken else ""
        raise UnknownKind(
            f"no task kind {name!r}{detail}", try_=f"known kinds: {' '.join(sorted(self.kinds))}"
        )

    def check(self, name: str, args: Sequence[str], env: Collection[str] = ()) -> None:
        """Check a submission.

        Args:
            name: the kind.
            args: its arguments.
            env: the names of the environment variables that the submitter sets.

        Raises:
            UnknownKind: as for ``find``.
            InvalidArguments: the kind refuses the arguments or the variables.
        """
        kind = self.find(name)
        kind.check_env(env)
        try:
            kind.check(tuple(args))
        except InvalidArguments:
            raise
        except Exception as error:  # an error in a third-party check must not stop the server
            raise InvalidArguments(f"{name}: its check failed: {type(error).__name__}: {error}") from error


def load() -> Registry:
    """Load all kinds: the built-in ones, then those of installed packages, which cannot replace built-in ones."""
    # Not at the top: this import costs milliseconds and megabytes, and slots that run built-in kinds do not need it.
    from importlib.metadata import entry_points

    kinds = dict(builtin.KINDS)
    broken: dict[str, str] = {}
    owners = {kind: f"{builtin.__name__}:{kind.replace('-', '_')}" for kind in kinds}
    for entry in sorted(entry_points(group=GROUP), key=lambda entry: (entry.name, entry.value)):
        owner = owners.setdefault(entry.name, entry.value)
        if entry.name not in kinds:
            _load_into(entry, kinds, broken)
        elif entry.value != owner:
            broken[entry.name] = f"the name is taken by {owner}; {entry.value} is not used"
    return Registry(kinds, broken)


def find(name: str) -> TaskKind:
    """Return one kind without loading others, because slots must start fast. Raises ``UnknownKind``."""
    kinds = dict(builtin.KINDS)
    broken: dict[str, str] = {}
    if name not in kinds:
        # Not at the top, because this import is slow (see `load`).
        from importlib.metadata import entry_points

        for entry in sorted(entry_points(group=GROUP, name=name), key=lambda entry: entry.value):
            if name not in kinds:
                _load_into(entry, kinds, broken)
    return Registry(kinds, broken).find(name)


def _load_into(entry: EntryPoint, kinds: dict[str, TaskKind], broken: dict[str, str]) -> None:
    try:
        kind = entry.load()
    except (Exception, SystemExit) as error:  # a third-party module must not stop the node
        broken[entry.name] = f"{type(error).__name__}: {error}"
        return
    if not isinstance(kind, TaskKind):
        broken[entry.name] = f"{entry.value} is not declared with @task"
    elif kind.name != entry.name:
        broken[entry.name] = (
            f"the entry point has the name {entry.name!r}, but {entry.value} is declared with @task({kind.name!r}); "
            "both names must be equal"
        )
    else:
        kinds[entry.name] = kind
