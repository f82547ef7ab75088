"""Encoding and decoding of log entries: commands, the genesis entry and membership changes.

The encoding follows from the fields of the records (``raftd.scheduler.state.model.Record``);
docs/internals/formats.md has the rules for changes. If a node does not know the format of an entry, it must stop: if it
skipped the entry, its state would differ from that of the other nodes for ever.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, TypeVar

import msgspec

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT, check_format, release_name
from raftd.codec.released_formats import check_compatible
from raftd.errors import UnknownFormat
from raftd.raft.membership import ChangeKind, ConfChange, MemberChange
from raftd.scheduler.state.commands import (
    Batch,
    Header,
    MembershipChange,
    RegisterNode,
)
from raftd.scheduler.state.members import Genesis
from raftd.scheduler.state.model import Record, encode

T = TypeVar("T")


class UndecodableEntry(UnknownFormat):
    """An entry that this version cannot read although it knows the format. That is a bug of the node that wrote it."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"raftd {__version__} cannot read {what}",
            try_="upgrade this node to the version that the rest of the cluster runs",
        )


class _Genesis(Record):
    format: int
    genesis: Genesis


class _Changes(Record):
    format: int
    changes: tuple[MembershipChange, ...]


class _BatchHeader(msgspec.Struct, array_like=True):
    """A batch of which only the header is decoded."""

    header: Header


_BATCH = msgspec.msgpack.Decoder(Batch)
_BATCH_HEADER = msgspec.msgpack.Decoder(_BatchHeader)
_GENESIS = msgspec.msgpack.Decoder(_Genesis)
_CHANGES = msgspec.msgpack.Decoder(_Changes)


def encode_batch(batch: Batch) -> bytes:
    """Return the data of an entry with commands.

    Raises:
        ValueError: a number needs more than 64 bits, or a command uses something that the format of the entry does not
            have (``Header.format``).
    """
    check_compatible(batch.commands, batch.header.format)
    try:
        return encode(batch)
    except OverflowError as error:
        raise ValueError(str(error)) from None


def decode_batch(data: bytes) -> Batch:
    """Return the commands in the data of an entry.

    Raises:
        UnknownFormat: another version of raftd wrote the entry, or the data is damaged.
    """
    try:
        batch = _BATCH.decode(data)
    except msgspec.DecodeError:
        _check_format(_decode(_BATCH_HEADER, data, "the data of this entry").header)
        raise UndecodableEntry("a command in this entry") from None
    _check_format(batch.header)
    return batch


def _check_format(header: Header) -> None:
    check_format("an entry of the log", header.format, release_name(header.release))


def registrations(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the store id and the incarnation of each node that registers in an entry.

    Raises:
        UnknownFormat: as for ``decode_batch``.
    """
    for command in decode_batch(data).commands:
        if isinstance(command, RegisterNode):
            yield command.store_id, command.incarnation


def encode_genesis(genesis: Genesis) -> bytes:
    """Return the data of entry 1. Each founding member writes it itself, so it is the same in all versions."""
    return encode(_Genesis(BASE_FORMAT, genesis))


def decode_genesis(data: bytes) -> Genesis:
    """Return the genesis record from the data of entry 1.

    Raises:
        UnknownFormat: another version of raftd wrote the entry, or the data is damaged.
    """
    record: _Genesis = _decode(_GENESIS, data, "the data of entry 1")
    check_format("the first entry of the log", record.format, "")
    return record.genesis


def encode_conf_change(changes: Sequence[MembershipChange], number: int = FORMAT) -> bytes:
    """Return the data of an entry with membership changes.

    Args:
        number: the format that the cluster uses.

    Raises:
        ValueError: the changes cannot be made in one entry, a number needs more than 64 bits, or a change uses
            something that the format does not have.
    """
    _check_changes(changes)
    check_compatible(changes, number)
    try:
        return encode(_Changes(number, tuple(changes)))
    except OverflowError as error:
        raise ValueError(str(error)) from None


def decode_conf_change(data: bytes) -> tuple[MembershipChange, ...]:
    """Return the changes in the data of an entry.

    Do not call this function for an entry without data: such an entry ends a joint configuration.

    Raises:
        UnknownFormat: another version of raftd wrote the entry, or the data is damaged.
    """
    record: _Changes = _decode(_CHANGES, data, "the data of a membership change")
    check_format("a change of the membership", record.format, "")
    try:
        _check_changes(record.changes)
    except ValueError:
        raise UndecodableEntry("the data of a membership change") from None
    return record.changes


def to_core(changes: Sequence[MembershipChange]) -> ConfChange:
    """Return the changes as the consensus core represents them, with store ids only.

    Raises:
        ValueError: a store is changed twice or has no id.
    """
    return ConfChange(tuple(MemberChange(ChangeKind(change.kind), change.store_id) for change in changes))


def _check_changes(changes: Sequence[MembershipChange]) -> None:
    # The Raft core treats an entry without changes as the end of a joint configuration.
    if not to_core(changes).changes:
        raise ValueError("a membership change must change at least one member")


def _decode(decoder: msgspec.msgpack.Decoder[Any], data: bytes, what: str) -> Any:
    try:
        return decoder.decode(data)
    except msgspec.DecodeError:
        raise UndecodableEntry(what) from None
