"""The client's blob API. `transfer` implements the uploads and downloads."""

from __future__ import annotations

import asyncio
import io
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import BinaryIO

from raftctl.base.arguments import Duration, to_s, validate_methods
from raftctl.base.hints import prog
from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.blobs.transfer import Transfers
from raftctl.client.models import BlobRef, BlobStat
from raftctl.client.routing.sender import Sender
from raftctl.errors import attach_filename
from raftd import errors
from raftd.base.digests import digest_of, digest_of_file
from raftd.base.durability import sync_directory, sync_file
from raftd.base.replacing import remove_abandoned, replacing
from raftd.pb import blobs_pb2 as pb
from raftd.tasks.files import reject_special_file

_DIGEST = re.compile(r"[0-9a-f]{64}")


@validate_methods()
class BlobStore:
    """The blob methods of `AsyncClient`.

    Args:
        on_progress: called for each frame sent or received.
    """

    def __init__(self, sender: Sender, on_progress: Callable[[], None], uploads: BlobKeepalive) -> None:
        self._uploads = uploads
        self._router = sender.router
        self._transfers = Transfers(sender.router, on_progress)
        self._timeout_s = sender.timeout_s
        self._cleaned_dirs: set[Path] = set()

    async def blob_get(self, digest: str, *, timeout: Duration | None = None, size_bytes: int = 0) -> bytes:
        """Download a blob, verify it against its digest, and return its contents.

        Args:
            digest: the hex BLAKE3 digest of the contents.
            timeout: the maximum time without progress, in seconds. Defaults to the client's timeout.
            size_bytes: the blob size, if known. A large blob is then read directly from a node with a replica.

        Raises:
            BlobNotFound: no node has the blob.
            BlobUnreadable: no replica became readable in time.
            BlobCorrupt: every replica received was corrupt.
        """
        timeout_s = self._timeout_s if timeout is None else to_s(timeout)
        buffer = io.BytesIO()
        await self._transfers.get(digest, buffer, timeout_s, size_bytes)
        return buffer.getvalue()

    async def blob_get_file(self, blob: str, path: str | Path, *, executable: bool = False) -> BlobRef:
        """Download a blob to a file, which appears atomically once verified. Return the blob's digest and size.

        Args:
            blob: a digest or name.
            path: the target file, overwritten if it exists. It is synced to disk before this method returns.
            executable: whether to make the file executable.

        Raises:
            BlobNotFound: the blob is unknown, or no node has it.
            BlobUnreadable: no replica became readable in time.
            BlobCorrupt: every replica received was corrupt.
            OSError: the file cannot be written.
        """
        ref = (await self.blob_stat(blob)).blob
        path = Path(path)
        self._clean_directory(path.parent)
        # Sync on a thread instead: with a large file, `replacing` would block the event loop.
        with replacing(path, mode=0o777 if executable else 0o666, durable=False) as file:
            await self._receive(ref, file)
            file.flush()
            await asyncio.to_thread(sync_file, file.fileno(), path)
        await asyncio.to_thread(sync_directory, path.parent)
        return ref

    async def _receive(self, ref: BlobRef, file: BinaryIO) -> None:
        """Download a blob into an open file. Raises BlobCorrupt if its size does not match `ref`."""
        await self._transfers.get(ref.digest, file, self._timeout_s, ref.size_bytes, ref.size_bytes)
        if file.tell() != ref.size_bytes:
            raise errors.BlobCorrupt(
                f"blob {ref.digest[:12]} is {file.tell()} bytes, expected {ref.size_bytes}"
            )

    def _clean_directory(self, directory: Path) -> None:
        """Remove abandoned partial downloads, once per directory: a job can write 100,000 files into the same one."""
        if directory not in self._cleaned_dirs:
            self._cleaned_dirs.add(directory)
            remove_abandoned(directory)

    async def blob_put(self, data: bytes) -> BlobRef:
        """Store bytes on a majority of the voters and return their digest and size. This also repairs a lost blob."""
        ref = BlobRef(digest_of(data), len(data))
        await self._transfers.put(ref, io.BytesIO(data), self._timeout_s)
        return ref

    async def blob_put_file(self, path: str | Path, *, name: str = "") -> BlobRef:
        """Upload a file and return its digest and size. The file is streamed, so it need not fit in memory.

        Args:
            path: the file, which must not change during the upload.
            name: an optional name. Named blobs are retained; unnamed ones are garbage-collected some time after the
                last task that reads them finishes.

        Raises:
            NameTaken: the name refers to different contents.
            PayloadTooLarge: the file exceeds the cluster's blob size limit.
            InvalidRequest: `path` is a special file, such as a named pipe.
            OSError: the file cannot be read.
        """
        reject_special_file(Path(path))
        with await asyncio.to_thread(Path(path).open, "rb") as file:
            digest = await asyncio.to_thread(digest_of_file, file)
            ref = BlobRef(digest, file.tell())
            await self._transfers.put(ref, file, self._timeout_s)
        if name:
            await self.blob_name(digest, name)
        return ref

    async def blob_stat(self, blob: str) -> BlobStat:
        """Return a blob's size, names and replica locations.

        Args:
            blob: a digest or name.

        Raises:
            BlobNotFound: the blob does not exist.
        """
        request = (
            pb.StatBlobRequest(digest=blob) if _DIGEST.fullmatch(blob) else pb.StatBlobRequest(name=blob)
        )
        return _decode_stat(await self._router.call(lambda s: s.blobs.Stat, request, self._timeout_s))

    async def blob_keep(self, digest: str) -> None:
        """Protect a blob from garbage collection until this client is closed, even if nothing references it.

        Raises:
            BlobNotFound: the blob was already deleted, or is lost.
        """
        ref = (await self.blob_stat(digest)).blob
        await self._uploads.renew(ref)
        self._uploads.keep_until_closed(ref)

    async def blobs(
        self, *, unused: bool = False, name_prefix: str = "", under_replicated: bool = False
    ) -> list[BlobStat]:
        """List the cluster's blobs.

        Args:
            unused: only blobs that no task or name references.
            name_prefix: only blobs with a name that starts with this prefix.
            under_replicated: only lost or under-replicated blobs.
        """
        stats: list[BlobStat] = []
        request = pb.ListBlobsRequest(
            unused=unused,
            name_prefix=name_prefix,
            under_replicated=under_replicated,
            page_size=1000 if under_replicated else 0,
        )
        while True:
            page = await self._router.call(lambda s: s.blobs.List, request, self._timeout_s)
            stats += map(_decode_stat, page.blobs)
            if not page.next_page_token:
                return stats
            request.page_token = page.next_page_token

    async def blob_name(self, digest: str, name: str) -> BlobRef:
        """Name a blob and return its digest and size. The cluster retains the blob until the name is removed.

        Raises:
            NameTaken: the name refers to different contents. Names cannot be reassigned, even after removal.
            BlobNotFound: the blob does not exist.
        """
        request = pb.NameBlobRequest(name=name, digest=digest)
        response = await self._router.call_once(
            lambda s: s.blobs.Name, request, self._timeout_s, f"{prog()} blob list"
        )
        return BlobRef(response.blob.digest, response.blob.size_bytes)

    async def blob_remove(self, *blobs: str) -> int:
        """Remove blobs from the cluster and return the number removed.

        Args:
            blobs: names or digests. Removing a name also deletes its blob, unless something else references it.

        Raises:
            Rejected: a blob given by digest still has a name or is referenced by a task.
            BlobNotFound: a name does not exist.
        """
        digests = [blob for blob in blobs if _DIGEST.fullmatch(blob)]
        names = [blob for blob in blobs if blob not in digests]
        request = pb.RemoveBlobsRequest(digests=digests, names=names)
        response = await self._router.call_once(
            lambda s: s.blobs.Remove, request, self._timeout_s, f"{prog()} blob list"
        )
        return response.removed_count

    async def blob_verify(self, blob: str) -> dict[str, bool]:
        """Verify every replica of a blob against its digest, and replace corrupt ones.

        Args:
            blob: a digest or name.

        Returns:
            Whether each replica was intact, by node name.

        Raises:
            BlobNotFound: the blob is lost, or a corrupt replica cannot be replaced.
            Unavailable: a replica is unreachable or unreadable. The other replicas have been verified.
        """
        stat = await self.blob_stat(blob)
        request = pb.VerifyBlobRequest(digest=stat.blob.digest)
        intact: dict[str, bool] = {}
        failure: errors.RaftdError | None = None
        for location in stat.locations:
            try:
                if (address := self._router.nodes.address_of(location)) is None:
                    raise errors.NodeUnreachable(f"no known address for {location}")
                responses = self._router.download(address, lambda s: s.blobs.Verify, request, self._timeout_s)
                async for response in responses:
                    intact[location] = response.was_intact
            except (errors.BlobNotFound, errors.Unavailable) as error:
                failure = failure or error
        if not any(intact.values()) and not (await self.blob_stat(blob)).locations:
            raise errors.BlobNotFound(
                f"blob {stat.blob.digest[:12]} is lost: no replicas remain", "upload the file again"
            )
        if failure is not None:
            raise failure
        return intact


def _decode_stat(message: pb.StatBlobResponse) -> BlobStat:
    blob = BlobRef(message.blob.digest, message.blob.size_bytes)
    locations, names, task_ids = tuple(message.locations), tuple(message.names), tuple(message.task_ids)
    return BlobStat(
        blob, locations, message.local, names, message.ref_count, task_ids, tuple(message.unreadable)
    )


@asynccontextmanager
async def open_blob(store: BlobStore, blob: str) -> AsyncIterator[BinaryIO]:
    """Yield a verified blob as a temporary file, which is never synced. For use within raftctl."""
    ref = (await store.blob_stat(blob)).blob
    with TemporaryFile() as spool:
        with attach_filename(Path(gettempdir())):
            await store._receive(ref, spool)  # noqa: SLF001  # a public method would become part of the SDK
            spool.seek(0)
        yield spool
