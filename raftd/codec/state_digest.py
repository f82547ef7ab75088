"""The state digest that members exchange for consistency checks."""

from __future__ import annotations

from msgspec import Struct

from raftd.pb import consensus_pb2 as pb
from raftd.wire.proto_mapper import ProtoMapper


class StateDigest(Struct, frozen=True):
    """The digest of a node's replicated state at a log index.

    Attributes:
        index: the log index; 0 if the node has not computed a digest yet.
        version: the raftd version. Digests of different versions are not comparable: record definitions may differ.
    """

    index: int = 0
    version: str = ""
    digest: bytes = b""


DIGEST = ProtoMapper(StateDigest, pb.StateDigest)
