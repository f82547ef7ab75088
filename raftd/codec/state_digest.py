"""The digest of a node's replicated state, as nodes send it to each other."""

from __future__ import annotations

from msgspec import Struct

from raftd.pb import consensus_pb2 as pb
from raftd.wire.proto_mapper import ProtoMapper


class StateDigest(Struct, frozen=True):
    """The digest of a node's state after a log entry.

    Attributes:
        index: index of the entry; 0 if the node has not computed a digest yet.
        version: only digests of the same version can be compared, because other code can have other records.
    """

    index: int = 0
    version: str = ""
    digest: bytes = b""


DIGEST = ProtoMapper(StateDigest, pb.StateDigest)
