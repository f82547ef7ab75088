"""Serialization of log entries: command batches, the bootstrap entry and membership changes.

The encoding is derived from the record definitions (``raftd.spec.encoding.Record``); see
docs/internals/formats.md for the compatibility rules. A node must stop at an entry in an unknown format, because
skipping it would make its state diverge permanently.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT, check_format, release_name
from raftd.errors import IncompatibleVersion
from raftd.raft.membership import ChangeKind, ConfChange, MemberChange
from raftd.scheduler.state.commands import (
    Batch,
    Header,
    MembershipChange,
    RegisterNode,
)
from raftd.scheduler.state.members import Bootstrap
from raftd.scheduler.state.released_formats import check_compatible
from raftd.spec.encoding import Record, encode


class UndecodableEntry(IncompatibleVersion):
    """An entry in a supported format that fails to decode. This indicates a bug in the node that wrote it."""

    def __init__(self, subject: str) -> None:
        super().__init__(
            f"raftd {__version__} cannot read {subject}",
            hint="upgrade this node to the version that the rest of the cluster runs",
        )


class _Bootstrap(Record):
    format: int
    bootstrap: Bootstrap


class _Changes(Record):
    format: int
    changes: tuple[MembershipChange, ...]


class _BatchHeader(msgspec.Struct, array_like=True):
    """Decodes only the header of a batch."""

    header: Header


_BATCH = msgspec.msgpack.Decoder(Batch)
_BATCH_HEADER = msgspec.msgpack.Decoder(_BatchHeader)
_BOOTSTRAP = msgspec.msgpack.Decoder(_Bootstrap)
_CHANGES = msgspec.msgpack.Decoder(_Changes)


def encode_batch(batch: Batch) -> bytes:
    """Encode a command batch.

    Raises:
        ValueError: an integer exceeds 64 bits.
        IncompatibleVersion: a command uses a feature newer than ``Header.format``.
    """
    check_compatible(batch.commands, batch.header.format)
    try:
        return encode(batch)
    except OverflowError as error:
        raise ValueError(str(error)) from None


def decode_batch(data: bytes) -> Batch:
    """Decode a command batch.

    Raises:
        IncompatibleVersion: the entry is corrupt or from an incompatible version.
    """
    try:
        batch = _BATCH.decode(data)
    except msgspec.DecodeError:
        _check_format(_decode(_BATCH_HEADER, data, "the data of this entry").header)
        raise UndecodableEntry("a command in this entry") from None
    _check_format(batch.header)
    return batch


def _check_format(header: Header) -> None:
    check_format("a log entry", header.format, release_name(header.release))


def iter_registrations(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the store id and incarnation of each node registration in an entry. Raises like ``decode_batch``."""
    for command in decode_batch(data).commands:
        if isinstance(command, RegisterNode):
            yield command.store_id, command.incarnation


def encode_bootstrap(bootstrap: Bootstrap) -> bytes:
    """Encode entry 1. Each initial member writes it independently, so it must be identical across versions."""
    return encode(_Bootstrap(BASE_FORMAT, bootstrap))


def decode_bootstrap(data: bytes) -> Bootstrap:
    """Decode entry 1. Raises like ``decode_batch``."""
    record: _Bootstrap = _decode(_BOOTSTRAP, data, "the data of entry 1")
    check_format("the bootstrap entry", record.format, "")
    return record.bootstrap


def encode_conf_change(changes: Sequence[MembershipChange], format_version: int = FORMAT) -> bytes:
    """Encode membership changes.

    Args:
        format_version: the cluster's active format.

    Raises:
        ValueError: the changes cannot be combined in one entry, or an integer exceeds 64 bits.
        IncompatibleVersion: a change uses a feature newer than the format.
    """
    _check_changes(changes)
    check_compatible(changes, format_version)
    try:
        return encode(_Changes(format_version, tuple(changes)))
    except OverflowError as error:
        raise ValueError(str(error)) from None


def decode_conf_change(data: bytes) -> tuple[MembershipChange, ...]:
    """Decode membership changes. Raises like ``decode_batch``.

    The caller must handle empty entries, which leave a joint configuration.
    """
    record: _Changes = _decode(_CHANGES, data, "the data of a membership change")
    check_format("a membership change", record.format, "")
    try:
        _check_changes(record.changes)
    except ValueError:
        raise UndecodableEntry("the data of a membership change") from None
    return record.changes


def to_core(changes: Sequence[MembershipChange]) -> ConfChange:
    """Convert membership changes to the Raft core's representation, which has only store ids.

    Raises:
        ValueError: a store id is missing or duplicated.
    """
    return ConfChange(tuple(MemberChange(ChangeKind(change.kind), change.store_id) for change in changes))


def _check_changes(changes: Sequence[MembershipChange]) -> None:
    # The Raft core interprets an empty change as leaving a joint configuration.
    if not to_core(changes).changes:
        raise ValueError("a membership change must change at least one member")


def _decode(decoder: msgspec.msgpack.Decoder[Any], data: bytes, subject: str) -> Any:
    try:
        return decoder.decode(data)
    except msgspec.DecodeError:
        raise UndecodableEntry(subject) from None
