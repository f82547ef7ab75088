"""The blob API, ``client.blobs``."""

from __future__ import annotations

import asyncio
import builtins
import os
from pathlib import Path

from raftctl.base.arguments import Duration, on_empty_list, to_s, validate_methods
from raftctl.base.hints import prog
from raftctl.base.identifiers import DIGEST
from raftctl.client.blobs.progress import track
from raftctl.client.blobs.store import BlobStore, decode_stat
from raftctl.client.models import BlobRef, BlobStat
from raftctl.client.routing.sender import Sender
from raftd import errors
from raftd.base.durability import sync_directory, sync_file
from raftd.base.replacing import replacing
from raftd.pb import blobs_pb2 as pb


@validate_methods()
class Blobs:
    """Content-addressed storage for large inputs and results, available as ``client.blobs``."""

    def __init__(self, sender: Sender, store: BlobStore) -> None:
        self._router = sender.router
        self._timeout_s = sender.timeout_s
        self._store = store

    async def put(self, source: bytes | os.PathLike[str], *, name: str = "") -> BlobRef:
        """Store a blob on a majority of the voters and return its digest and size. This also repairs a lost blob.

        Args:
            source: the contents, or a file's `Path`. A file is streamed, and must not change during the upload.
            name: an optional name. Named blobs are retained; unnamed ones are garbage-collected some time after the
                last task that reads them finishes.

        Raises:
            Rejected: the name refers to different contents.
            InvalidRequest: the file is special, such as a named pipe.
            OSError: the file cannot be read.
        """
        if isinstance(source, bytes):
            ref = await self._store.put_bytes(source)
        else:
            ref = await self._store.put_file(Path(source))
        if name:
            await self.name(ref.digest, name)
        return ref

    async def get(self, blob: str | BlobRef, *, timeout: Duration | None = None) -> bytes:
        """Download a blob, verify it against its digest, and return its contents.

        Args:
            blob: a digest, name or reference.
            timeout: the maximum time without progress, in seconds. Defaults to the client's timeout.

        Raises:
            DataLost: no node has an intact replica.
            Unavailable: no replica became readable in time.
        """
        if isinstance(blob, str) and DIGEST.fullmatch(blob):
            return await self._store.read(blob, timeout_s=to_s(timeout))
        ref = blob if isinstance(blob, BlobRef) else (await self._store.stat(blob)).blob
        return await self._store.read(ref.digest, ref.size_bytes, to_s(timeout))

    async def download(self, blob: str | BlobRef, path: str | Path) -> BlobRef:
        """Download a blob to a file, which appears atomically once verified. Return the blob's digest and size.

        Args:
            blob: a digest, name or reference.
            path: the target file, overwritten if it exists. It is synced to disk before this method returns.

        Raises:
            DataLost: the blob is unknown, or no node has an intact replica.
            Unavailable: no replica became readable in time.
            OSError: the file cannot be written.
        """
        ref = (await self._store.stat(_digest_or_name(blob))).blob
        path = Path(path)
        self._store.clean_directory(path.parent)
        # Sync on a thread instead: with a large file, `replacing` would block the event loop.
        with replacing(path, mode=0o666, durable=False) as file:
            await self._store.receive(ref, file, str(path))
            file.flush()
            with track(f"syncing {path}"):
                await asyncio.to_thread(sync_file, file.fileno(), path)
        await asyncio.to_thread(sync_directory, path.parent)
        return ref

    @on_empty_list(builtins.list)
    async def list(
        self,
        *blobs: str | BlobRef,
        unused: bool = False,
        name_prefix: str = "",
        under_replicated: bool = False,
    ) -> builtins.list[BlobStat]:
        """Return the size, names and replica locations of the given blobs, or of all that match the filters.

        Args:
            *blobs: digests, names or references. They cannot be combined with filters.
            unused: only blobs that no task or name references.
            name_prefix: only blobs with a name that starts with this prefix.
            under_replicated: only lost or under-replicated blobs.

        Raises:
            NotFound: one of `blobs` does not exist.
        """
        if blobs:
            if unused or name_prefix or under_replicated:
                raise errors.InvalidRequest(
                    "cannot filter an explicit list of blobs", "omit the blobs or the filters"
                )
            return [await self._store.stat(_digest_or_name(blob)) for blob in blobs]
        stats: builtins.list[BlobStat] = []
        request = pb.ListBlobsRequest(
            unused=unused,
            name_prefix=name_prefix,
            under_replicated=under_replicated,
            page_size=1000 if under_replicated else 0,
        )
        while True:
            page = await self._router.call(lambda s: s.blobs.List, request, self._timeout_s)
            stats += map(decode_stat, page.blobs)
            if not page.next_page_token:
                return stats
            request.page_token = page.next_page_token

    async def name(self, digest: str | BlobRef, name: str) -> BlobRef:
        """Name a blob and return its digest and size. The cluster retains the blob until the name is removed.

        Raises:
            Rejected: the name refers to different contents. Names cannot be reassigned, even after removal.
            DataLost: the blob does not exist.
        """
        request = pb.NameBlobRequest(name=name, digest=_digest_or_name(digest))
        response = await self._router.call_once(
            lambda s: s.blob_records.Name, request, self._timeout_s, f"{prog()} blob list"
        )
        return BlobRef(response.blob.digest, response.blob.size_bytes)

    async def remove(self, *blobs: str | BlobRef) -> int:
        """Remove blobs from the cluster and return the number removed.

        Args:
            blobs: names, digests or references. Removing a name also deletes its blob, unless something else
                references it.

        Raises:
            Rejected: a blob given by digest still has a name or is referenced by a task.
            DataLost: a name does not exist.
        """
        keys = [_digest_or_name(blob) for blob in blobs]
        digests = [key for key in keys if DIGEST.fullmatch(key)]
        names = [key for key in keys if key not in digests]
        request = pb.RemoveBlobsRequest(digests=digests, names=names)
        response = await self._router.call_once(
            lambda s: s.blob_records.Remove, request, self._timeout_s, f"{prog()} blob list"
        )
        return response.removed_count


def _digest_or_name(blob: str | BlobRef) -> str:
    return blob.digest if isinstance(blob, BlobRef) else blob
