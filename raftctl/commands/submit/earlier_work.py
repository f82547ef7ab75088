"""Finds the tasks and jobs that a submission refers to with ``--after`` and ``--in``."""

import contextlib
import re
from collections.abc import Iterable

from raftctl.cli.ids import UnknownName, named
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Condition, Dependency
from raftctl.errors import UsageError


class EarlierWork:
    """Replaces names, ranges, lists and ``last`` by ids.

    Each word is looked up only once, because thousands of submissions in a file can contain it.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._found: dict[str, list[str]] = {}

    async def dependencies(self, texts: Iterable[str]) -> tuple[Dependency, ...]:
        """Read values of ``--after``, such as ``map``, ``t1,t4:any`` (both may fail) and ``t1:any,t4`` (only t1).

        Raises:
            UnknownName: no task or job has such a name.
        """
        parts = [split_condition(part) for text in texts for part in re.split(r"(?<=:ok),|(?<=:any),", text)]
        return tuple(
            [Dependency(ident, condition) for word, condition in parts for ident in await self._ids(word)]
        )

    async def files(self, text: str) -> list[str]:
        """Return the `Submission.inputs` for ``map:*.csv``, or for ``map``, which means all files of these tasks.

        Raises:
            UnknownName: no task or job has such a name.
        """
        # A name can contain colons, too. So try the text before each colon, and the whole text.
        first, *others = [found.start() for found in re.finditer(r":|\Z", text)]
        for end in (first, *others):
            with contextlib.suppress(UnknownName):
                return [ident + text[end:] for ident in await self._ids(text[:end])]
        raise UnknownName(text[:first])

    async def _ids(self, word: str) -> list[str]:
        if word not in self._found:
            self._found[word] = await named(self._client, [word])
        return self._found[word]


def split_condition(text: str) -> tuple[str, Condition]:
    """Separate ``:ok`` or ``:any`` from the tasks that a dependency names."""
    word, colon, condition = text.rpartition(":")
    if colon and condition in ("ok", "any"):
        return word, Condition(condition)
    if re.fullmatch(r"[tj]\d+|last", word):  # otherwise, the colon can be part of a name
        raise UsageError(
            f"{text}: the condition of a dependency is ok or any, not {condition!r}", f"{word}:any"
        )
    return text, Condition.OK
