"""Finds the tasks and jobs that a submission refers to with ``--after`` and ``--in``."""

import contextlib
import re
from collections.abc import Iterable

from raftctl.cli.ids import UnknownName, Want, named
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Condition, Dependency
from raftctl.errors import UsageError


class EarlierWork:
    """Replaces names, ranges, lists and ``last`` by ids.

    Each word is looked up only once, because thousands of submissions in a file can contain it.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._found: dict[tuple[str, Want], list[str]] = {}

    async def dependencies(self, texts: Iterable[str], each: Iterable[str] = ()) -> tuple[Dependency, ...]:
        """Read values of ``--after``, such as ``map``, ``t1,t4:any`` (both may fail) and ``t1:any,t4`` (only t1).

        Args:
            each: values of ``--after-each``.

        Raises:
            UnknownName: no task or job has such a name.
        """
        parts = [
            split_condition(part)
            for text in texts
            for part in re.split(r"(?<=:ok),|(?<=:any),|(?<=:failed),", text)
        ]
        parts += [(word, Condition.EACH) for word in each]
        found = []
        for word, condition in parts:
            # These two conditions need the job. A list of its tasks and their retries would mean something else.
            want = Want.ORIGINAL if condition in (Condition.EACH, Condition.FAILED) else Want.DEPENDENCY
            found += [Dependency(ident, condition) for ident in await self._ids(word, want)]
        return tuple(found)

    async def files(self, text: str, after: Iterable[Dependency]) -> list[str]:
        """Return the `Submission.inputs` for ``map:*.csv``, or for ``map``, which means all files of these tasks.

        Args:
            after: the dependencies of the submission.

        Raises:
            UnknownName: no task or job has such a name.
        """
        partners = {one.id for one in after if one.condition is Condition.EACH}
        # A name can contain colons, too. So try the text before each colon, and the whole text.
        first, *others = [found.start() for found in re.finditer(r":|\Z", text)]
        for end in (first, *others):
            with contextlib.suppress(UnknownName):
                ids = await self._ids(text[:end], Want.ORIGINAL) if partners else []
                if partners.isdisjoint(ids):
                    ids = await self._ids(text[:end], Want.DEPENDENCY)
                return [ident + text[end:] for ident in ids]
        raise UnknownName(text[:first])

    async def _ids(self, word: str, want: Want) -> list[str]:
        if (word, want) not in self._found:
            self._found[word, want] = await named(self._client, [word], want)
        return self._found[word, want]


def split_condition(text: str) -> tuple[str, Condition]:
    """Separate ``:ok``, ``:any`` or ``:failed`` from the tasks that a dependency names."""
    word, colon, condition = text.rpartition(":")
    if colon and condition in ("ok", "any", "failed"):
        return word, Condition(condition)
    if re.fullmatch(r"[tj]\d+|last", word):  # otherwise, the colon can be part of a name
        raise UsageError(
            f"{text}: the condition of a dependency is ok, any or failed, not {condition!r}", f"{word}:any"
        )
    return text, Condition.OK
