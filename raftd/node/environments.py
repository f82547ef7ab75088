"""Deletes files with the environments of submitters when no task needs them any more.

On a local cluster, clients write the environments of their tasks to files (``raftd.tasks.surroundings``). All nodes of
such a cluster are on one machine and use the same files, so only the leader deletes them.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

from raftd.errors import RaftdError
from raftd.scheduler.files import SURROUNDINGS_VARIABLE, split_surroundings
from raftd.scheduler.state import State

log = logging.getLogger(__name__)

INTERVAL_S = 3600.0
"""How often to look for files to delete. This is rare, because reading the records of 100,000 tasks takes 0.5 s of CPU
time."""

KEPT_S = 86_400.0
"""How long to keep a file that no task needs. A client may still submit tasks that need it (see ``write``)."""

_AT_ONCE = 200  # after this many records, let the event loop do other work

_NAME = re.compile(r"[0-9a-f]{64}|\.[0-9a-f]{64}\.\d+")
"""The names of the files. Those with a dot were not completely written."""


class EnvironmentCleanup:
    """Deletes the files of one local cluster.

    Args:
        directory: the directory of the files. It does not exist if the cluster is not local.
        state: returns the applied state.
        refresh: waits until this node has applied all entries that are committed now. Raises ``RaftdError``.
        leads: returns whether this node is the leader.
    """

    def __init__(
        self,
        directory: Path,
        state: Callable[[], State],
        refresh: Callable[[], Awaitable[None]],
        leads: Callable[[], bool],
    ) -> None:
        self._directory = directory
        self._state = state
        self._refresh = refresh
        self._leads = leads

    async def run(self) -> None:
        """Clean up regularly until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            with suppress(RaftdError, OSError):  # the next cleanup tries again
                await self.clean()

    async def clean(self) -> None:
        """Delete the files that no record of a task needs, and that no client has used for ``KEPT_S``.

        Raises:
            RaftdError: no leader answered in time.
            OSError: the directory cannot be read, or a file cannot be deleted.
        """
        if not self._leads():
            return
        old = await asyncio.to_thread(self._old)
        if not old:
            return
        await self._refresh()
        unused = old - await self._needed()
        await asyncio.to_thread(self._delete, unused)
        if unused:
            log.info("deleted %d files with environments that no task needs", len(unused))

    def _old(self) -> set[str]:
        """Return the names of the files that no client has used for ``KEPT_S``."""
        if not self._directory.is_dir():
            return set()
        return {
            path.name for path in self._directory.iterdir() if _NAME.fullmatch(path.name) and _is_old(path)
        }

    async def _needed(self) -> set[str]:
        """Return the names of the files that the records of tasks refer to. An ended task may be submitted again."""
        names = set()
        first = 0
        while tasks := list(islice(self._state().tasks.from_key(first), _AT_ONCE)):
            for task in tasks:
                for name, value in task.spec.env:
                    if name == SURROUNDINGS_VARIABLE:
                        names.add(Path(split_surroundings(value)[0]).name)
            first = tasks[-1].id + 1
            await asyncio.sleep(0)
        return names

    def _delete(self, names: set[str]) -> None:
        for name in names:
            path = self._directory / name
            if _is_old(path):  # a client may have used it in the meantime
                path.unlink(missing_ok=True)


def surroundings_of(data_dir: Path) -> Path:
    """Return the directory with the environments of submitters, if this is the data directory of a local cluster.

    There, the data of a node is in CLUSTER/NODE/data, and these files are in CLUSTER/surroundings.
    """
    return data_dir.absolute().parent.parent / "surroundings"


def surroundings_in(directory: Path, paths: Iterable[str]) -> list[Path]:
    """Return the files in this directory for these paths from the records of tasks. The cluster may have been moved."""
    names = {path.rpartition("/")[2] for path in paths}
    return [directory / name for name in sorted(names) if _NAME.fullmatch(name)]


def _is_old(path: Path) -> bool:
    try:
        return time.time() - path.stat().st_mtime > KEPT_S
    except FileNotFoundError:
        return False
