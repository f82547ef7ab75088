"""Make a backup of the cluster on one member, while the cluster works.

The state is frozen when the backup begins, and does not change while it is sent. Inputs and results are read from this
node, or from others that have them. ``raftd.backup_file`` defines the format.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import chain
from typing import Protocol

from msgspec.structs import replace as replace_record

import raftd
from raftd import backup_file
from raftd.backup_file import About
from raftd.blobs.local import BlobDirectory, Fetcher, Frames
from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.replicate import small_groups
from raftd.blobs.small import SmallBlobs
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import BlobNotFound, DiskFull, Unavailable
from raftd.scheduler import queries
from raftd.scheduler.indexes import results_of
from raftd.scheduler.model import BlobRecord
from raftd.scheduler.restoring import without_ended_environments
from raftd.scheduler.state import FrozenState, State
from raftd.scheduler.tables import as_task

STATE_PART_BYTES = 1024 * 1024
"""The size of the parts of the state. The format needs the size of a part before its data."""


class PastDirectory:
    """The blob directory as it was when a backup began (``raftd.blobs.local.BlobDirectory``).

    If a task ends during the backup, the present directory does not list its input any more. But the backup contains
    the task as it was before, and needs the input. The nodes keep it for at least a minute (``raftd.blobs.cleanup``).

    Attributes:
        records: the blobs that are being read now, by digest.
    """

    def __init__(self, present: BlobDirectory) -> None:
        self._present = present
        self.records: dict[str, BlobRecord] = {}

    def record(self, digest: str) -> BlobRecord | None:
        """Return the nodes that had this blob."""
        return self.records.get(digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Return the nodes that have this blob now, as the leader knows them."""
        return await self._present.latest_record(digest)

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""
        return self._present.voters()

    def is_up(self, node: str) -> bool:
        """Return whether a node can probably be reached."""
        return self._present.is_up(node)


class BlobSource(Protocol):
    """Reads the inputs and results for one backup."""

    async def read_small(self, records: Sequence[BlobRecord]) -> Mapping[str, bytes]:
        """Return the bytes of small blobs, by digest. Leave out those that cannot be read."""

    async def open_large(self, record: BlobRecord) -> Frames | None:
        """Open another blob; None if it cannot be read."""


class ClusterBlobs:
    """Reads blobs from this node, or from others that have them.

    Args:
        directory: the present blob directory.
        small: returns the part that reads small blobs, for a blob directory.
        fetcher: returns the part that reads other blobs.
    """

    def __init__(
        self,
        directory: BlobDirectory,
        small: Callable[[BlobDirectory], SmallBlobs],
        fetcher: Callable[[BlobDirectory], Fetcher],
    ) -> None:
        self._past = PastDirectory(directory)
        self._small = small(self._past)
        self._fetcher = fetcher(self._past)

    async def read_small(self, records: Sequence[BlobRecord]) -> Mapping[str, bytes]:
        """See ``BlobSource``."""
        self._past.records = {record.ref.digest: record for record in records}
        return await self._small.read(self._past.records)

    async def open_large(self, record: BlobRecord) -> Frames | None:
        """See ``BlobSource``."""
        self._past.records = {record.ref.digest: record}
        try:
            return await self._fetcher.open(record.ref.digest)
        except DiskFull:
            raise  # this node has no space for a copy, so another node must make the backup
        except (BlobNotFound, Unavailable):
            return None


class Backups:
    """Makes backups on one member.

    Args:
        state: returns the applied state.
        refresh: waits until this node has applied all entries that are committed now. Raises ``RaftdError``.
        blobs: returns what reads the inputs and results for one backup.
        one_machine: whether this is a local cluster.
    """

    def __init__(
        self,
        state: Callable[[], State],
        refresh: Callable[[], Awaitable[None]],
        blobs: Callable[[], BlobSource],
        one_machine: bool,
    ) -> None:
        self._state = state
        self._refresh = refresh
        self._source = blobs
        self._one_machine = one_machine

    async def make(
        self, *, allow_missing: bool = False, without_results: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Yield a backup that contains everything that was acknowledged before this call.

        Environments can contain passwords, so it has only those of tasks that have not ended.

        Args:
            allow_missing: whether to go on if no node can send an input or a result.
            without_results: whether to leave out the blobs that ended tasks have returned, except those that other
                tasks may still need, and those with names. Results in the records of tasks are always included.

        Raises:
            BlobNotFound: no node can send some of the inputs and results, and the cluster has not deleted them.
            DiskFull: this node has no space for copies of inputs and results that only other nodes have.
            RaftdError: no leader answered in time.
        """
        await self._refresh()
        state = self._state()
        about, frozen = _about(state, without_results=without_results), _without_tokens(state.freeze())
        if without_results:
            frozen = await _without_results(state, frozen)
        frozen = await asyncio.to_thread(without_ended_environments, frozen)
        hashed = hashlib.sha256()
        held = bytearray()
        async with aclosing(self._members(about, frozen, allow_missing)) as members:
            async for piece in members:
                held += piece
                if len(held) >= backup_file.PIECE_BYTES:
                    hashed.update(held)
                    yield bytes(held)
                    held.clear()
        hashed.update(held)
        yield bytes(held) + backup_file.encode_end(hashed.hexdigest())

    async def _members(
        self, about: About, frozen: FrozenState, allow_missing: bool
    ) -> AsyncGenerator[bytes, None]:
        yield backup_file.encode_about(about)
        async with aclosing(_parts(encode_snapshot(frozen))) as parts:
            number = 0
            async for part in parts:
                yield backup_file.encode_member(f"{backup_file.STATE}/{number:08}", part)
                number += 1
        if self._one_machine:
            yield backup_file.encode_member(backup_file.ONE_MACHINE, b"")
        missing: list[str] = []
        async with aclosing(self._blobs(frozen, missing)) as blobs:
            async for piece in blobs:
                yield piece
        # During a long backup, a busy cluster deletes inputs and results that it does not need any more. Do not fail
        # because of them: the same would happen to the next backup.
        lost = [digest for digest in missing if self._state().blob(digest) is not None]
        if lost and not allow_missing:
            raise BlobNotFound(
                f"no node can send {len(lost)} inputs or results now, for example blob {lost[0][:12]}",
                try_="start the nodes that are down, and repeat the command; or add --allow-missing",
            )
        yield backup_file.encode_member(backup_file.MISSING, "".join(f"{one}\n" for one in missing).encode())

    async def _blobs(self, frozen: FrozenState, missing: list[str]) -> AsyncGenerator[bytes, None]:
        """Yield all blobs. Add the digests of those that no node can send to ``missing``."""
        source = self._source()
        # Begin with the small ones: the inputs of tasks that end meanwhile are among them, and are deleted soon.
        for group in small_groups(_records(frozen)):
            found = await source.read_small(group)
            for digest in (record.ref.digest for record in group):
                if digest in found:
                    yield backup_file.encode_member(f"{backup_file.BLOBS}/{digest}", found[digest])
                else:
                    missing.append(digest)
        for record in _records(frozen):
            digest, size_bytes = record.ref.digest, record.ref.size_bytes
            if size_bytes <= SMALL_BYTES:
                continue
            if (frames := await source.open_large(record)) is None:
                missing.append(digest)
                continue
            yield backup_file.encode_header(f"{backup_file.BLOBS}/{digest}", size_bytes)
            async with aclosing(frames):
                async for frame in frames:
                    yield frame
            yield backup_file.padding(size_bytes)


def _about(state: State, *, without_results: bool) -> About:
    counts = queries.counts(state)
    return About(
        cluster_id=f"{state.cluster_id:016x}",
        epoch=state.epoch,
        index=state.applied_index,
        made_at_ms=time.time_ns() // 1_000_000,
        version=raftd.__version__,
        pending=counts.pending,
        running=counts.running,
        succeeded=counts.succeeded,
        failed=counts.failed,
        cancelled=counts.cancelled,
        without_results=without_results,
    )


def _without_tokens(frozen: FrozenState) -> FrozenState:
    """Remove the invitations: they contain digests of tokens. The state has no other secrets of the cluster."""
    return replace(frozen, head=replace_record(frozen.head, invitations=()))


async def _without_results(state: State, frozen: FrozenState) -> FrozenState:
    """Remove the records of blobs to which only the results of ended tasks refer.

    Keep the files of a job that has not ended if other tasks depend on it: they may get these files.

    Args:
        state: the state, which must not have changed since it was frozen.
    """
    indexes = state.indexes
    needed_jobs = {job_id for job_id in indexes.unfinished_jobs if indexes.has_dependents(state.jobs[job_id])}
    further_users = dict(indexes.blob_users)
    for tasks in frozen.tasks:
        for task in map(as_task, tasks.values()):
            if task.state.terminal and task.job_id not in needed_jobs:
                for key in results_of(task):
                    further_users[key] -= 1
        await asyncio.sleep(0)
    return replace(
        frozen,
        blobs=tuple(
            {key: record for key, record in blobs.items() if further_users.get(key) != 0}
            for blobs in frozen.blobs
        ),
    )


async def _parts(slices: Iterator[bytes]) -> AsyncGenerator[bytes, None]:
    part = bytearray()
    for one in slices:
        part += one
        await asyncio.sleep(0)  # encoding a slice takes a few milliseconds, so let the node do other work
        if len(part) >= STATE_PART_BYTES:
            yield bytes(part)
            part.clear()
    yield bytes(part)


def _records(frozen: FrozenState) -> Iterator[BlobRecord]:
    return chain.from_iterable(chunk.values() for chunk in frozen.blobs)
