"""Creates real backups from state and blobs held by fake nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path

from raftd.backup.create import BackupCreator
from raftd.blobs.ref import compute_ref
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import RecordBlob
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Affected
from tests.raftd.blobs.fakes import FakeDirectory, FakeNetwork, store_replica
from tests.raftd.scheduler.world import SchedulerWorld

NODES = ("n1", "n2", "n3")


class BackupSource:
    """A fake cluster that is backed up through n1.

    Args:
        clock_ms: the blob stores' clock.

    Attributes:
        unapplied: commands that n1 has not yet applied when a backup starts.
    """

    def __init__(self, path: Path, clock_ms: Callable[[], int] = lambda: 0) -> None:
        self.world = SchedulerWorld(NODES)
        self.network = FakeNetwork(path / "source", NODES, clock_ms=clock_ms)
        self.directory = FakeDirectory(NODES, self.world)
        self.unapplied: list[RecordBlob] = []
        blobs = self.network.blobs("n1", self.directory)
        self.backups = BackupCreator(
            lambda: self.world.state,
            self._refresh,
            blobs.fetcher.open_group,
            single_host=True,
            renew=blobs.writer.renew_on,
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

    async def save(self, task_id: int, data: bytes, locations: Iterable[str]) -> str:
        """Store a blob on these nodes, make it a running task's checkpoint, and return its digest."""
        digest, old = await self.store(data, locations), self.world.task(task_id).checkpoint
        reply = self.world.propose(self.world.save_command(task_id, digest, old.number + 1 if old else 1))
        assert isinstance(reply, Affected), reply
        return digest

    async def write(self, path: Path, *, allow_missing: bool = False, without_results: bool = False) -> None:
        """Write a backup to a file."""
        stream = self.backups.create(allow_missing=allow_missing, without_results=without_results)
        chunks = [chunk async for chunk in stream]
        await asyncio.to_thread(path.write_bytes, b"".join(chunks))
