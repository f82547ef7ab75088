"""`BlobStore`: the methods of a client for blobs. `transfer` sends and receives them."""

from __future__ import annotations

import asyncio
import io
import re
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from raftctl.base.arguments import validate_methods
from raftctl.client import errors
from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.blobs.transfer import Transfers
from raftctl.client.models import BlobRef, BlobStat
from raftctl.client.routing.sender import Sender
from raftd.base.digests import digest_of, digest_of_file
from raftd.base.replacing import remove_abandoned, replacing
from raftd.pb import blobs_pb2 as pb
from raftd.tasks.files import reject_special_file

_DIGEST = re.compile(r"[0-9a-f]{64}")
_CHECK_HINT = "raftctl blob list"  # shows whether a change of names or blobs took effect


@validate_methods()
class BlobStore:
    """The methods of `AsyncClient` for blobs.

    Args:
        on_progress: called for each piece of a blob that is sent or received.
    """

    def __init__(self, sender: Sender, on_progress: Callable[[], None], uploads: BlobKeepalive) -> None:
        self._uploads = uploads
        self._router = sender.router
        self._transfers = Transfers(sender.router, on_progress)
        self._timeout_s = sender.timeout_s
        self._cleaned_dirs: set[Path] = set()

    async def blob_get(self, digest: str, *, timeout_s: float | None = None, size_bytes: int = 0) -> bytes:
        """Return the bytes of a blob, checked against its digest.

        Args:
            digest: the BLAKE3 of the bytes, in hex.
            timeout_s: fail after this many seconds without any progress.
            size_bytes: the size of the blob, if you know it. A large blob then comes straight from a node that has it.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
        """
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        buffer = io.BytesIO()
        await self._transfers.get(digest, buffer, timeout_s, size_bytes)
        return buffer.getvalue()

    async def blob_get_file(self, blob: str, path: str | Path, *, executable: bool = False) -> BlobRef:
        """Write a blob to a file, which appears only when it is complete and checked against its digest.

        Args:
            blob: its digest or name.
            path: the file; an existing one is replaced.
            executable: whether the file can be run as a program.

        Raises:
            BlobNotFound: there is no such blob, or no node has it.
            BlobDamaged: every copy that nodes sent is damaged.
            OSError: the file cannot be written.
        """
        ref = (await self.blob_stat(blob)).blob
        self._clean_directory(Path(path).parent)
        with replacing(Path(path), mode=0o777 if executable else 0o666) as file:
            await self._receive(ref, file)
        return ref

    async def _receive(self, ref: BlobRef, file: BinaryIO) -> None:
        """Write the bytes with this digest to a file. Raise BlobDamaged if they do not have this size."""
        await self._transfers.get(ref.digest, file, self._timeout_s, ref.size_bytes, ref.size_bytes)
        if file.tell() != ref.size_bytes:
            raise errors.BlobDamaged(f"blob {ref.digest[:12]} has {file.tell()} bytes, not {ref.size_bytes}")

    def _clean_directory(self, directory: Path) -> None:
        """Remove what killed downloads have left. Do it only once: a job can put 100,000 files into a directory."""
        if directory not in self._cleaned_dirs:
            self._cleaned_dirs.add(directory)
            remove_abandoned(directory)

    async def blob_put(self, data: bytes) -> BlobRef:
        """Store bytes on a majority of the voters; return their digest and size. This also repairs a lost blob."""
        ref = BlobRef(digest_of(data), len(data))
        await self._transfers.put(ref, io.BytesIO(data), self._timeout_s)
        return ref

    async def blob_put_file(self, path: str | Path, *, name: str = "") -> BlobRef:
        """Store a file in the cluster; return its digest and size. Its size is not limited by memory.

        Args:
            path: the file. It must not change while it is stored.
            name: a name for the blob. The cluster keeps a blob that has a name. It deletes a blob without a name some
                time after the last task that reads the blob has ended.

        Raises:
            NameTaken: the name refers to other bytes.
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            InvalidRequest: it is not a file, but for example a named pipe.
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
        """Return the size of a blob, its names, and which nodes have it.

        Args:
            blob: its digest or name.

        Raises:
            BlobNotFound: there is no such blob.
        """
        request = (
            pb.StatBlobRequest(digest=blob) if _DIGEST.fullmatch(blob) else pb.StatBlobRequest(name=blob)
        )
        return _decode_stat(await self._router.call(lambda s: s.blobs.Stat, request, self._timeout_s))

    async def blob_keep(self, digest: str) -> None:
        """Keep a blob until this client is closed, even if no task and no name refers to it.

        Raises:
            BlobNotFound: it was deleted already, or is lost.
        """
        ref = (await self.blob_stat(digest)).blob
        await self._uploads.renew(ref)
        self._uploads.keep_until_closed(ref)

    async def blobs(
        self, *, unused: bool = False, name_prefix: str = "", lacking: bool = False
    ) -> list[BlobStat]:
        """Return all blobs.

        Args:
            unused: only those that no task and no name refers to.
            name_prefix: only those with a name that begins with this.
            lacking: only those that are lost, or have too few copies.
        """
        stats: list[BlobStat] = []
        request = pb.ListBlobsRequest(
            unused=unused, name_prefix=name_prefix, lacking=lacking, page_size=1000 if lacking else 0
        )
        while True:
            page = await self._router.call(lambda s: s.blobs.List, request, self._timeout_s)
            stats += map(_decode_stat, page.blobs)
            if not page.next_page_token:
                return stats
            request.page_token = page.next_page_token

    async def blob_name(self, digest: str, name: str) -> BlobRef:
        """Give a blob a name. The cluster keeps the blob until the name is removed.

        Raises:
            NameTaken: the name refers to other bytes. A name cannot be used for different bytes, even after it was
                removed.
            BlobNotFound: there is no such blob.
        """
        request = pb.NameBlobRequest(name=name, digest=digest)
        response = await self._router.call_once(lambda s: s.blobs.Name, request, self._timeout_s, _CHECK_HINT)
        return BlobRef(response.blob.digest, response.blob.size_bytes)

    async def blob_remove(self, *blobs: str) -> int:
        """Remove blobs from the cluster; return how many.

        Args:
            blobs: names or digests. A blob whose name is removed is deleted, too, unless something else needs it.

        Raises:
            Rejected: `blobs` contains the digest of a blob that has a name or that a task refers to.
            BlobNotFound: no blob has one of the names.
        """
        digests = [blob for blob in blobs if _DIGEST.fullmatch(blob)]
        request = pb.RemoveBlobsRequest(
            digests=digests, names=[blob for blob in blobs if blob not in digests]
        )
        response = await self._router.call_once(
            lambda s: s.blobs.Remove, request, self._timeout_s, _CHECK_HINT
        )
        return response.removed_count

    async def blob_verify(self, blob: str) -> dict[str, bool]:
        """Let every node that has a blob read its copy and compare it with the digest. Damaged copies are replaced.

        Args:
            blob: its digest or name.

        Returns:
            For each node, whether its copy was intact.

        Raises:
            BlobNotFound: the blob is lost, or a damaged copy cannot be replaced.
            Unavailable: a holder does not answer. The others have verified their copies.
        """
        stat = await self.blob_stat(blob)
        request = pb.VerifyBlobRequest(digest=stat.blob.digest)
        intact: dict[str, bool] = {}
        failure: errors.RaftdError | None = None
        for holder in stat.holders:
            try:
                if (address := self._router.nodes.address_of(holder)) is None:
                    raise errors.NodeUnreachable(f"the address of {holder} is not known")
                async for response in self._router.download(
                    address, lambda s: s.blobs.Verify, request, self._timeout_s
                ):
                    intact[holder] = response.was_intact
            except (errors.BlobNotFound, errors.Unavailable) as error:
                failure = failure or error
        if not any(intact.values()) and not (await self.blob_stat(blob)).holders:
            raise errors.BlobNotFound(
                f"blob {stat.blob.digest[:12]} is lost: no member has a copy", "store the same file again"
            )
        if failure is not None:
            raise failure
        return intact


def _decode_stat(message: pb.StatBlobResponse) -> BlobStat:
    blob = BlobRef(message.blob.digest, message.blob.size_bytes)
    return BlobStat(
        blob,
        tuple(message.holders),
        message.local,
        tuple(message.names),
        message.user_count,
        tuple(message.task_ids),
    )
