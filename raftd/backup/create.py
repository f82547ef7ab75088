"""Online backups, created by a single member.

The state is frozen up front, so the backup is a consistent point-in-time image. Blobs are read locally or fetched from
their locations. ``raftd.wire.backup_archive`` defines the format.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from itertools import chain
from typing import TypeAlias

from msgspec.structs import replace as replace_record

import raftd
from raftd.base.background import BackgroundTasks
from raftd.blobs.local import BlobReader, split_groups
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import BlobNotFound, BlobUnreadable, RaftdError
from raftd.scheduler.reads import queries
from raftd.scheduler.rules.restore import find_retried_specs, redact_environments
from raftd.scheduler.rules.upstream_files import input_sources
from raftd.scheduler.state.frozen import FrozenState
from raftd.scheduler.state.indexes import result_blobs
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import as_task
from raftd.spec.records import BlobRef
from raftd.wire import backup_archive
from raftd.wire.backup_archive import Manifest

STATE_PART_BYTES = 1024 * 1024
"""The state is streamed in parts of about this size, because tar needs a member's size before its data."""


OpenGroup: TypeAlias = Callable[[Sequence[BlobRecord]], Awaitable[Sequence[BlobReader]]]
"""Opens the available blobs of a group (``raftd.blobs.fetcher.BlobFetcher.open_group``)."""

Renew: TypeAlias = Callable[[str, Sequence[BlobRef]], Awaitable[None]]
"""Keeps a member's replicas from being deleted for a while (``raftd.blobs.writer.BlobWriter.renew_on``)."""

RENEW_INTERVAL_S = 5.0
"""Well below ``raftd.node.blob_gc.UNRECORDED_MS``."""


class BackupCreator:
    """Creates backups on a member.

    Args:
        state: returns the applied state.
        read_barrier: waits until all currently committed entries are applied. Raises ``RaftdError``.
        single_host: whether this is a local cluster.
        renew: None if the blobs are offline, where nothing deletes them.
    """

    def __init__(
        self,
        state: Callable[[], State],
        read_barrier: Callable[[], Awaitable[object]],
        open_group: OpenGroup,
        single_host: bool,
        renew: Renew | None = None,
    ) -> None:
        self._state = state
        self._read_barrier = read_barrier
        self._open_group = open_group
        self._single_host = single_host
        self._renew = renew

    async def create(
        self, *, allow_missing: bool = False, without_results: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Stream a backup that reflects every write acknowledged before this call.

        Runtime environments can contain passwords, so they are included only for unfinished tasks, for those that
        can resume from a checkpoint, and for those that a retry of these, or a pending one, may requeue.

        Args:
            allow_missing: skip unavailable blobs instead of failing.
            without_results: omit the result blobs of finished tasks, unless they are named or other tasks may still
                need them. Inline results are always included.

        Raises:
            BlobNotFound: some blobs are lost.
            BlobUnreadable: some blobs have locations, but none of them sent a replica.
            DiskFull: this node has no space to cache remote blobs.
            RaftdError: no leader responded in time.
        """
        await self._read_barrier()
        state = self._state()
        manifest = _build_manifest(state, without_results=without_results)
        frozen = _without_tokens(state.freeze())
        checkpoints = _find_checkpoints(state)
        hasher = hashlib.sha256()
        buffer = bytearray()
        with self._keep_replicas(checkpoints.values()):
            if without_results:
                frozen = await _without_results(state, frozen)
            frozen = await asyncio.to_thread(redact_environments, frozen)
            async with aclosing(
                self._encode_members(manifest, frozen, checkpoints, allow_missing)
            ) as members:
                async for chunk in members:
                    buffer += chunk
                    if len(buffer) >= backup_archive.CHUNK_BYTES:
                        hasher.update(buffer)
                        yield bytes(buffer)
                        buffer.clear()
        hasher.update(buffer)
        yield bytes(buffer) + backup_archive.encode_trailer(hasher.hexdigest())

    @contextmanager
    def _keep_replicas(self, records: Collection[BlobRecord]) -> Iterator[None]:
        """Renew these blobs' replicas during the block. Members delete a checkpoint soon after the next save."""

        async def repeat(renew: Renew, node: str) -> None:
            refs = [record.ref for record in records if node in record.locations]
            while True:
                with suppress(RaftdError):  # one replica is enough, and the backup fails without any
                    await renew(node, refs)
                await asyncio.sleep(RENEW_INTERVAL_S)

        renewals = BackgroundTasks()
        if self._renew is not None:
            for node in sorted({node for record in records for node in record.locations}):
                renewals.spawn(repeat(self._renew, node))
        try:
            yield
        finally:
            renewals.cancel()

    async def _encode_members(
        self,
        manifest: Manifest,
        frozen: FrozenState,
        checkpoints: Mapping[str, BlobRecord],
        allow_missing: bool,
    ) -> AsyncGenerator[bytes, None]:
        yield backup_archive.encode_manifest(manifest)
        async with aclosing(_rechunk(encode_snapshot(frozen))) as parts:
            part_index = 0
            async for part in parts:
                yield backup_archive.encode_member(f"{backup_archive.STATE}/{part_index:08}", part)
                part_index += 1
        if self._single_host:
            yield backup_archive.encode_member(backup_archive.SINGLE_HOST, b"")
        missing: list[str] = []
        async with aclosing(self._encode_blobs(frozen, missing)) as blobs:
            async for chunk in blobs:
                yield chunk
        # A busy cluster garbage-collects blobs during a long backup. Tolerate that, or every retry would fail too.
        # Checkpoints are the exception: the restored tasks would have neither the old one nor its successor.
        absent = list(
            filter(None, (self._state().blob(digest) or checkpoints.get(digest) for digest in missing))
        )
        if absent and not allow_missing:
            lost_count = sum(not record.locations for record in absent)
            error_type = BlobNotFound if lost_count else BlobUnreadable
            raise error_type(
                f"{len(absent)} inputs, results or checkpoints are unavailable, "
                f"such as blob {absent[0].ref.digest[:12]}"
                + (f" ({lost_count} lost)" if lost_count else " (unreadable, or on unreachable nodes)"),
                hint="allow a backup without them; to recover them: raftctl doctor",
                parameter="allow_missing",
            )
        yield backup_archive.encode_member(
            backup_archive.MISSING, "".join(f"{digest}\n" for digest in missing).encode()
        )

    async def _encode_blobs(self, frozen: FrozenState, missing: list[str]) -> AsyncGenerator[bytes, None]:
        """Encode all blobs, appending the digests of unavailable ones to ``missing``."""
        # Small blobs go first. They include the inputs of tasks that finish during the backup, which are retained for
        # only another minute (``raftd.node.blob_gc``).
        for group in split_groups(_blob_records(frozen)):
            readers = await self._open_group(group)
            readable = {reader.ref for reader in readers}
            missing += [record.ref.digest for record in group if record.ref not in readable]
            for reader in readers:
                async with aclosing(reader):
                    name, size_bytes = f"{backup_archive.BLOBS}/{reader.ref.digest}", reader.ref.size_bytes
                    yield backup_archive.encode_header(name, size_bytes)
                    async for frame in reader:
                        yield frame
                yield backup_archive.padding(size_bytes)


def _build_manifest(state: State, *, without_results: bool) -> Manifest:
    counts = queries.count_tasks(state)
    return Manifest(
        cluster_id=f"{state.cluster_id:016x}",
        epoch=state.epoch,
        index=state.applied_index,
        created_at_ms=time.time_ns() // 1_000_000,
        version=raftd.__version__,
        pending=counts.pending,
        running=counts.running,
        succeeded=counts.succeeded,
        failed=counts.failed,
        cancelled=counts.cancelled,
        without_results=without_results,
    )


def _find_checkpoints(state: State) -> dict[str, BlobRecord]:
    """Return the blob records of all checkpoints, by digest."""
    checkpoints = filter(None, (state.tasks[task_id].checkpoint for task_id in state.indexes.checkpointed))
    records = filter(None, (state.blob(ref.digest) for checkpoint in checkpoints for ref in checkpoint.refs))
    return {record.ref.digest: record for record in records}


def _without_tokens(frozen: FrozenState) -> FrozenState:
    """Strip the invitations, whose token digests are the only cluster secrets in the state."""
    return replace(frozen, head=replace_record(frozen.head, invitations=()))


async def _without_results(state: State, frozen: FrozenState) -> FrozenState:
    """Strip the blobs that are referenced only as results of finished tasks.

    The output files of an unfinished job are kept if it has dependents, which may receive them as inputs. So are
    those that ``find_retried_specs`` take. ``state`` must not have changed since it was frozen.
    """
    indexes = state.indexes
    needed_jobs = {job_id for job_id in indexes.unfinished_jobs if indexes.has_dependents(state.jobs[job_id])}
    ref_counts = dict(indexes.blob_refcounts)
    retried_specs = await asyncio.to_thread(find_retried_specs, frozen)
    sources = input_sources({pattern for spec in retried_specs for pattern in spec.inputs})
    needed_jobs |= {source.target for source in sources if source.job}
    needed_tasks = {source.target for source in sources if not source.job}
    for tasks in frozen.tasks:
        for task in map(as_task, tasks.values()):
            if task.state.terminal and task.job_id not in needed_jobs and task.id not in needed_tasks:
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
        await asyncio.sleep(0)  # encoding a slice takes a few milliseconds, so yield to the event loop
        if len(part) >= STATE_PART_BYTES:
            yield bytes(part)
            part.clear()
    yield bytes(part)


def _blob_records(frozen: FrozenState) -> Iterator[BlobRecord]:
    return chain.from_iterable(chunk.values() for chunk in frozen.blobs)
