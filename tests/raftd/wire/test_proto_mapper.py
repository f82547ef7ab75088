"""Tests for mapping between records and protobuf messages.

Every `ProtoMapper` adds itself to the registry ``_MAPPERS``, and checks its fields on first use. `validate_mappers`
checks all registered mappers immediately. ``only_message=None`` lets the message have fields that the record lacks.
The message ``pb.Quorum`` has the fields voters, up and ok.
"""

import importlib

import pytest
from msgspec import Struct

from raftd.pb import scheduler_pb2 as pb
from raftd.wire.proto_mapper import ProtoMapper
from tests.support.proto_mappers import validate_mappers


def test_all_records_and_messages_have_the_same_fields() -> None:
    # Importing these modules registers their mappers.
    for name in (
        "raftctl.client.wire",
        "raftd.codec.api",
        "raftd.codec.attach_messages",
        "raftd.codec.entries",
        "raftd.codec.raft_messages",
    ):
        importlib.import_module(name)
    field_count = validate_mappers()
    assert field_count > 100


def test_field_mismatch_error_includes_field_name() -> None:
    class Quorum(Struct):
        voters: int
        up: int

    with pytest.raises(TypeError, match=r"Quorum lacks \['ok'\] of Quorum"):
        ProtoMapper(Quorum, pb.Quorum).to_message(Quorum(voters=3, up=3))
    with pytest.raises(TypeError, match=r"Quorum\.up has no counterpart in ReadOptions"):
        ProtoMapper(Quorum, pb.ReadOptions, names={"voters": "stale"}).to_message(Quorum(voters=3, up=3))


def test_nested_record_is_validated_lazily(monkeypatch: pytest.MonkeyPatch) -> None:
    class Quorum(Struct):
        voters: int

    class Status(Struct):
        quorum: Quorum | None = None

    monkeypatch.setattr("raftd.wire.proto_mapper._MAPPERS", {})
    mapper = ProtoMapper(Status, pb.StatusResponse, only_message=None)
    assert mapper.from_message(pb.StatusResponse()) == Status()
    with pytest.raises(TypeError, match="Quorum lacks"):
        validate_mappers()
    with pytest.raises(TypeError, match="Quorum lacks"):
        mapper.from_message(pb.StatusResponse(quorum=pb.Quorum(voters=3)))


def test_validate_mappers_counts_nested_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    class Quorum(Struct):
        voters: int
        up: int
        ok: bool

    class Status(Struct):
        quorum: Quorum

    monkeypatch.setattr("raftd.wire.proto_mapper._MAPPERS", {})
    ProtoMapper(Status, pb.StatusResponse, only_message=None)
    assert validate_mappers() == 1 + 3  # the fields of Status and of Quorum
