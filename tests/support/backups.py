"""Creates real backups from state and blobs held by fake nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

from raftd.backup.create import BackupCreator
from raftd.blobs.ref import compute_ref
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.replicated import State
from tests.raftd.blobs.fakes import FakeDirectory, FakeNetwork, store_replica
from tests.raftd.scheduler.world import SchedulerWorld

NODES = ("n1", "n2", "n3")


class BackupSource:
    """A fake cluster that is backed up through n1.

    Attributes:
        unapplied: commands that n1 has not yet applied when a backup starts.
    """

    def __init__(self, path: Path) -> None:
        self.world = SchedulerWorld(NODES)
        self.network = FakeNetwork(path / "source", NODES)
        self.unapplied: list[RecordBlob] = []
        blobs = self.network.blobs("n1", FakeDirectory(NODES, self.world))
        self.backups = BackupCreator(
            lambda: self.world.state,
            self._refresh,
            blobs.fetcher.open_group,
            single_host=True,
        )

    async def _refresh(self) -> None:
        if self.unapplied:  # installing a snapshot would replace the state object
            self.world.machine = StateMachine(State.thaw(self.world.state.freeze()))
        for command in self.unapplied:
            self.world.propose(command)

    async def store(self, data: bytes, locations: Iterable[str]) -> str:
        """Store a blob on these nodes, and return its digest."""
        ref = compute_ref(data)
        for name in locations:
            await store_replica(self.network.nodes[name], data)
        self.world.propose(RecordBlob(ref, tuple(locations)))
        return ref.digest

    async def write(self, path: Path, *, allow_missing: bool = False, without_results: bool = False) -> None:
        """Write a backup to a file."""
        stream = self.backups.create(allow_missing=allow_missing, without_results=without_results)
        chunks = [chunk async for chunk in stream]
        await asyncio.to_thread(path.write_bytes, b"".join(chunks))
