"""Makes backups with the real code, from a state and blobs in one or more fake nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

from raftd.backup.make import Backups
from raftd.blobs.ref import ref_of
from raftd.scheduler.rules.machine import StateMachine
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.replicated import State
from tests.blobs.fakes import FakeDirectory, FakeNetwork, hold
from tests.scheduler.world import SchedulerWorld

NODES = ("n1", "n2", "n3")


class Source:
    """A cluster of which n1 makes backups.

    Attributes:
        late: commands that n1 has not applied yet when a backup begins.
    """

    def __init__(self, path: Path) -> None:
        self.world = SchedulerWorld(NODES)
        self.network = FakeNetwork(path / "source", NODES)
        self.late: list[RecordBlob] = []
        blobs = self.network.blobs("n1", FakeDirectory(NODES, self.world))
        self.backups = Backups(
            lambda: self.world.state,
            self._refresh,
            blobs.open_group,
            one_machine=True,
        )

    async def _refresh(self) -> None:
        if self.late:  # the node may get a snapshot, which replaces the object with the state
            self.world.machine = StateMachine(State.thaw(self.world.state.freeze()))
        for command in self.late:
            self.world.do(command)

    async def store(self, data: bytes, holders: Iterable[str]) -> str:
        """Store a blob on these nodes, and return its digest."""
        ref = ref_of(data)
        for name in holders:
            await hold(self.network.nodes[name], data)
        self.world.do(RecordBlob(ref, tuple(holders)))
        return ref.digest

    async def write(self, path: Path, *, allow_missing: bool = False, without_results: bool = False) -> None:
        """Write a backup to a file."""
        made = self.backups.make(allow_missing=allow_missing, without_results=without_results)
        pieces = [piece async for piece in made]
        await asyncio.to_thread(path.write_bytes, b"".join(pieces))
