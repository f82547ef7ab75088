"""`BlobStore`: the methods of a client for blobs. `transfer` sends and receives them."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable
from pathlib import Path

from raftctl.client.blobs.transfer import Transfers
from raftctl.client.models import BlobRef, BlobStat
from raftctl.client.sender import Sender
from raftd.base.replacing import replacing
from raftd.tasks.files import check_special


class BlobStore:
    """The methods of `AsyncClient` for blobs.

    Args:
        on_moved: called for each piece of a blob that is sent or received.
    """

    def __init__(self, sender: Sender, on_moved: Callable[[], None]) -> None:
        self._transfers = Transfers(sender.router, on_moved)
        self._timeout_s = sender.timeout_s

    async def blob_get(self, digest: str, *, timeout_s: float | None = None, size_bytes: int = 0) -> bytes:
        """Return the bytes of a blob, checked against its digest.

        Args:
            digest: the SHA-256 of the bytes, in hex.
            timeout_s: fail after this many seconds without any progress.
            size_bytes: the size of the blob, if you know it. This call then waits longer for the first byte of a large
                blob, because a node reads the whole blob before it sends anything.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
        """
        limit_s = self._timeout_s if timeout_s is None else timeout_s
        received = io.BytesIO()
        await self._transfers.get(digest, received, limit_s, size_bytes)
        return received.getvalue()

    async def blob_get_file(self, blob: str, path: str | Path) -> BlobRef:
        """Write a blob to a file, which appears only when it is complete and checked against its digest.

        Args:
            blob: its digest or name.
            path: the file; an existing one is replaced.

        Raises:
            BlobNotFound: there is no such blob, or no node has it.
            BlobDamaged: every copy that nodes sent is damaged.
            OSError: the file cannot be written.
        """
        stat = await self.blob_stat(blob)
        with replacing(Path(path)) as file:
            await self._transfers.get(stat.blob.digest, file, self._timeout_s, stat.blob.size_bytes)
        return stat.blob

    async def blob_put(self, data: bytes, *, replicas: int = 0) -> BlobRef:
        """Store bytes in the cluster; return their digest and size.

        Args:
            data: the bytes.
            replicas: on how many nodes; 0 means a majority of the voters.
        """
        return await self._transfers.put_bytes(data, replicas, self._timeout_s)

    async def blob_put_file(self, path: str | Path, *, name: str = "", replicas: int = 0) -> BlobRef:
        """Store a file in the cluster; return its digest and size. Its size is not limited by memory.

        Args:
            path: the file. It must not change while it is stored.
            name: a name for the blob. The cluster keeps a blob that has a name. It deletes a blob without a name some
                time after the last task that reads the blob has ended.
            replicas: on how many nodes; 0 means a majority of the voters.

        Raises:
            NameTaken: the name refers to other bytes.
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            InvalidRequest: it is not a file, but for example a named pipe.
            OSError: the file cannot be read.
        """
        check_special(Path(path))
        with await asyncio.to_thread(Path(path).open, "rb") as file:
            ref = await self._transfers.put_file(file, replicas, self._timeout_s)
        if name:
            await self._transfers.name(ref.digest, name, self._timeout_s)
        return ref

    async def blob_stat(self, blob: str) -> BlobStat:
        """Return the size of a blob, its names, and which nodes have it.

        Args:
            blob: its digest or name.

        Raises:
            BlobNotFound: there is no such blob.
        """
        return await self._transfers.stat(blob, self._timeout_s)

    async def blob_keep(self, digest: str) -> None:
        """Keep an unused blob for another ``blob_retention_ms`` (see `settings`).

        A blob is unused if no task and no name refers to it.

        Raises:
            BlobNotFound: it was deleted already.
        """
        ref = (await self.blob_stat(digest)).blob
        await self._transfers.keep(ref, self._timeout_s)

    async def blobs(self, *, unused: bool = False, name_prefix: str = "") -> list[BlobStat]:
        """Return all blobs.

        Args:
            unused: only those that no task and no name refers to.
            name_prefix: only those with a name that begins with this.
        """
        listing = self._transfers.list(unused=unused, name_prefix=name_prefix, timeout_s=self._timeout_s)
        return [blob async for blob in listing]

    async def blob_name(self, digest: str, name: str) -> BlobRef:
        """Give a blob a name. The cluster keeps the blob until the name is removed.

        Raises:
            NameTaken: the name refers to other bytes. A name cannot be used for different bytes, even after it was
                removed.
            BlobNotFound: there is no such blob.
        """
        return await self._transfers.name(digest, name, self._timeout_s)

    async def blob_remove(self, *blobs: str) -> int:
        """Remove blobs from the cluster; return how many.

        Args:
            blobs: names or digests. A blob whose name is removed is deleted later, when no task refers to it any more.

        Raises:
            Rejected: `blobs` contains the digest of a blob that has a name or that a task refers to.
            BlobNotFound: no blob has one of the names.
        """
        return await self._transfers.remove(blobs, self._timeout_s)

    async def blob_verify(self, blob: str) -> dict[str, bool]:
        """Let every node that has a blob read its copy and compare it with the digest. Damaged copies are replaced.

        Args:
            blob: its digest or name.

        Returns:
            For each node, whether its copy was intact.
        """
        stat = await self.blob_stat(blob)
        return {
            holder: await self._transfers.verify(stat.blob, holder, self._timeout_s)
            for holder in stat.holders
        }
