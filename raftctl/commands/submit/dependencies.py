"""Resolution of the tasks and jobs that ``--after`` and ``--in`` refer to."""

import contextlib
import re
from collections.abc import Iterable

from raftctl.cli.options import GlobalOptions
from raftctl.cli.selectors import warn_ambiguous
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Condition, Dependency
from raftctl.client.reads import selectors
from raftctl.errors import UsageError
from raftd.errors import UnknownName

_GROUP_SEPARATOR = r"(?<=:ok),|(?<=:any),|(?<=:failed),"


class DependencyResolver:
    """Resolves selectors (names, ranges, lists and ``last``) to ids.

    Lookups are cached, because thousands of submissions in a file may use the same selector.
    """

    def __init__(self, options: GlobalOptions, client: AsyncClient) -> None:
        self._options = options
        self._client = client
        self._cache: dict[str, list[str]] = {}

    async def resolve(self, after: Iterable[str], after_each: Iterable[str] = ()) -> tuple[Dependency, ...]:
        """Resolve ``--after`` and ``--after-each`` values to dependencies.

        A condition applies to the list before it: ``t1,t4:any`` allows both tasks to fail, ``t1:any,t4`` only t1.

        Raises:
            UnknownName: a name matches no task or job.
            AmbiguousName: older submissions with that name are unfinished.
        """
        parts = [split_condition(part) for text in after for part in re.split(_GROUP_SEPARATOR, text)]
        parts += [(selector, Condition.EACH) for selector in after_each]
        dependencies = []
        for selector, condition in parts:
            dependencies += [Dependency(ident, condition) for ident in await self._lookup(selector)]
        return tuple(dependencies)

    async def resolve_inputs(self, text: str) -> list[str]:
        """Resolve ``map:*.csv``, or ``map`` for all output files, to `Submission.inputs` entries.

        Raises:
            UnknownName, AmbiguousName: see `resolve`.
        """
        # Names may contain colons, so try the prefix before each colon, then the whole string.
        first, *rest = [match.start() for match in re.finditer(r":|\Z", text)]
        for end in (first, *rest):
            with contextlib.suppress(UnknownName):
                return [ident + text[end:] for ident in await self._lookup(text[:end])]
        raise selectors.unknown_name_error(text[:first])

    async def _lookup(self, selector: str) -> list[str]:
        if selector not in self._cache:
            resolutions = await selectors.resolve_unambiguous(self._client, [selector])
            warn_ambiguous(self._options, resolutions)
            self._cache[selector] = [resolution.newest for resolution in resolutions]
        return self._cache[selector]


def split_condition(text: str) -> tuple[str, Condition]:
    """Split a dependency into its selector and its ``:ok``, ``:any`` or ``:failed`` condition."""
    selector, colon, condition = text.rpartition(":")
    if colon and condition in ("ok", "any", "failed"):
        return selector, Condition(condition)
    if re.fullmatch(r"[tj]\d+|last", selector):  # otherwise the colon may be part of a name
        raise UsageError(f"invalid condition in {text!r}: expected ok, any or failed", f"{selector}:any")
    return text, Condition.OK
