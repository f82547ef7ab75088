"""Tests for mapping between records and protobuf messages."""

import importlib

import pytest
from msgspec import Struct

from raftd.pb import scheduler_pb2 as pb
from raftd.wire.proto_mapper import ProtoMapper
from tests.support.proto_mappers import validate_mappers


def test_all_records_and_messages_have_the_same_fields() -> None:
    for name in (
        "raftctl.client.wire",
        "raftd.codec.api",
        "raftd.codec.attach_messages",
        "raftd.codec.entries",
        "raftd.codec.raft_messages",
    ):
        importlib.import_module(name)
    assert validate_mappers() > 100


def test_a_field_that_one_side_lacks_is_named() -> None:
    class Quorum(Struct):
        voters: int
        up: int

    with pytest.raises(TypeError, match=r"Quorum lacks \['ok'\] of Quorum"):
        ProtoMapper(Quorum, pb.Quorum).to_message(Quorum(3, 3))
    with pytest.raises(TypeError, match=r"Quorum\.up has no counterpart in ReadOptions"):
        ProtoMapper(Quorum, pb.ReadOptions, names={"voters": "stale"}).to_message(Quorum(3, 3))


def test_an_inner_record_is_compared_at_its_first_use_and_by_compare_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Quorum(Struct):
        voters: int

    class Status(Struct):
        quorum: Quorum | None = None

    monkeypatch.setattr("raftd.wire.proto_mapper._MAPPERS", {})
    mirror = ProtoMapper(Status, pb.StatusResponse, only_message=None)
    assert mirror.from_message(pb.StatusResponse()) == Status()
    with pytest.raises(TypeError, match="Quorum lacks"):
        validate_mappers()
    with pytest.raises(TypeError, match="Quorum lacks"):
        mirror.from_message(pb.StatusResponse(quorum=pb.Quorum(voters=3)))


def test_compare_all_includes_the_fields_of_inner_records(monkeypatch: pytest.MonkeyPatch) -> None:
    class Quorum(Struct):
        voters: int
        up: int
        ok: bool

    class Status(Struct):
        quorum: Quorum

    monkeypatch.setattr("raftd.wire.proto_mapper._MAPPERS", {})
    ProtoMapper(Status, pb.StatusResponse, only_message=None)
    assert validate_mappers() == 1 + 3
