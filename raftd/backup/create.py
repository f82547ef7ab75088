"""Make a backup of the cluster on one member, while the cluster works.

The state is frozen when the backup begins, and does not change while it is sent. Inputs and results are read from this
node, or from others that have them. ``raftd.backup.archive`` defines the format.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import chain
from typing import TypeAlias

from msgspec.structs import replace as replace_record

import raftd
from raftd.backup import archive
from raftd.backup.archive import About
from raftd.blobs.local import BlobReader, split_groups
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import BlobNotFound
from raftd.scheduler.reads import queries
from raftd.scheduler.rules.restore import redact_environments
from raftd.scheduler.state.indexes import result_blobs
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import FrozenState, State
from raftd.scheduler.state.tables import as_task

STATE_PART_BYTES = 1024 * 1024
"""The size of the parts of the state. The format needs the size of a part before its data."""


OpenGroup: TypeAlias = Callable[[Sequence[BlobRecord]], Awaitable[Sequence[BlobReader]]]
"""Opens those blobs of a group that can be read (``raftd.blobs.cluster.Blobs.open_group``)."""


class BackupCreator:
    """Makes backups on one member.

    Args:
        state: returns the applied state.
        refresh: waits until this node has applied all entries that are committed now. Raises ``RaftdError``.
        one_machine: whether this is a local cluster.
    """

    def __init__(
        self,
        state: Callable[[], State],
        refresh: Callable[[], Awaitable[object]],
        open_group: OpenGroup,
        one_machine: bool,
    ) -> None:
        self._state = state
        self._refresh = refresh
        self._open_group = open_group
        self._one_machine = one_machine

    async def create(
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
        about, frozen = _summarize(state, without_results=without_results), _without_tokens(state.freeze())
        if without_results:
            frozen = await _without_results(state, frozen)
        frozen = await asyncio.to_thread(redact_environments, frozen)
        hasher = hashlib.sha256()
        buffer = bytearray()
        async with aclosing(self._encode_members(about, frozen, allow_missing)) as members:
            async for chunk in members:
                buffer += chunk
                if len(buffer) >= archive.CHUNK_BYTES:
                    hasher.update(buffer)
                    yield bytes(buffer)
                    buffer.clear()
        hasher.update(buffer)
        yield bytes(buffer) + archive.encode_end(hasher.hexdigest())

    async def _encode_members(
        self, about: About, frozen: FrozenState, allow_missing: bool
    ) -> AsyncGenerator[bytes, None]:
        yield archive.encode_about(about)
        async with aclosing(_rechunk(encode_snapshot(frozen))) as parts:
            number = 0
            async for part in parts:
                yield archive.encode_member(f"{archive.STATE}/{number:08}", part)
                number += 1
        if self._one_machine:
            yield archive.encode_member(archive.ONE_MACHINE, b"")
        missing: list[str] = []
        async with aclosing(self._encode_blobs(frozen, missing)) as blobs:
            async for chunk in blobs:
                yield chunk
        # During a long backup, a busy cluster deletes inputs and results that it does not need any more. Do not fail
        # because of them: the same would happen to the next backup.
        needed = list(filter(None, map(self._state().blob, missing)))
        if needed and not allow_missing:
            lost_count = sum(not record.holders for record in needed)
            raise BlobNotFound(
                f"no node can send {len(needed)} inputs or results now, for example blob {needed[0].ref.digest[:12]}"
                + (f" ({lost_count} lost)" if lost_count else ""),
                try_="add --allow-missing for a backup without them; to get them back: raftctl doctor",
            )
        yield archive.encode_member(archive.MISSING, "".join(f"{digest}\n" for digest in missing).encode())

    async def _encode_blobs(self, frozen: FrozenState, missing: list[str]) -> AsyncGenerator[bytes, None]:
        """Yield all blobs. Add the digests of those that no node can send to ``missing``."""
        # The small ones come first. The inputs of tasks that end meanwhile are among them, and the nodes keep these
        # only for another minute (``raftd.node.blob_gc``).
        for group in split_groups(_blob_records(frozen)):
            readers = await self._open_group(group)
            readable = {reader.ref for reader in readers}
            missing += [record.ref.digest for record in group if record.ref not in readable]
            for reader in readers:
                async with aclosing(reader):
                    name, size_bytes = f"{archive.BLOBS}/{reader.ref.digest}", reader.ref.size_bytes
                    yield archive.encode_header(name, size_bytes)
                    async for frame in reader:
                        yield frame
                yield archive.padding(size_bytes)


def _summarize(state: State, *, without_results: bool) -> About:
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
    ref_counts = dict(indexes.blob_refcounts)
    for tasks in frozen.tasks:
        for task in map(as_task, tasks.values()):
            if task.state.terminal and task.job_id not in needed_jobs:
                for key in result_blobs(task):
                    ref_counts[key] -= 1
        await asyncio.sleep(0)
    return replace(
        frozen,
        blobs=tuple(
            {key: record for key, record in blobs.items() if ref_counts.get(key) != 0}
            for blobs in frozen.blobs
        ),
    )


async def _rechunk(slices: Iterator[bytes]) -> AsyncGenerator[bytes, None]:
    part = bytearray()
    for data in slices:
        part += data
        await asyncio.sleep(0)  # encoding a slice takes a few milliseconds, so let the node do other work
        if len(part) >= STATE_PART_BYTES:
            yield bytes(part)
            part.clear()
    yield bytes(part)


def _blob_records(frozen: FrozenState) -> Iterator[BlobRecord]:
    return chain.from_iterable(chunk.values() for chunk in frozen.blobs)
