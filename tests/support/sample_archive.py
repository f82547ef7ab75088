"""A small, valid backup archive and its parts."""

from __future__ import annotations

import hashlib

from raftd.blobs.ref import compute_ref
from raftd.codec.snapshot import encode_snapshot
from raftd.wire.backup_archive import Manifest, encode_manifest, encode_member, encode_trailer
from tests.raftd.scheduler.world import SchedulerWorld

MANIFEST = Manifest("00000000000000c1", 1, 19, 1_800_000_000_000, "0.1.0", 4, 3, 2, 1, 0)


def build_archive(*members: bytes) -> bytes:
    """Concatenate encoded members and append the checksum trailer."""
    data = b"".join(members)
    return data + encode_trailer(hashlib.sha256(data).hexdigest())


BLOB = f"blobs/{compute_ref(b'result').digest}"
STATE = encode_member("state/00000000", b"".join(encode_snapshot(SchedulerWorld().state.freeze())))
VALID_ARCHIVE = build_archive(
    encode_manifest(MANIFEST),
    STATE,
    encode_member(BLOB, b"result"),
    encode_member("missing", b"cd\nef\n"),
)
