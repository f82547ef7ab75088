"""Every gap in the protobuf numbering is reserved, so that protoc rejects the reuse of a deleted field's number."""

from collections.abc import Iterable, Iterator
from importlib import import_module
from pkgutil import iter_modules

import pytest
from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FileDescriptorProto

import raftd.pb

MODULES = [module.name for module in iter_modules(raftd.pb.__path__) if module.name.endswith("_pb2")]


def declared_numbers(
    messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]
) -> Iterator[tuple[str, set[int]]]:
    """Yield each type's name with the numbers that it uses or reserves."""
    for enum in enums:
        # Unlike a message's reserved ranges, an enum's include their end.
        reserved = {number for span in enum.reserved_range for number in range(span.start, span.end + 1)}
        yield enum.name, reserved | {value.number for value in enum.value}
    for message in messages:
        reserved = {number for span in message.reserved_range for number in range(span.start, span.end)}
        yield message.name, reserved | {field.number for field in message.field}
        yield from declared_numbers(message.nested_type, message.enum_type)


@pytest.mark.parametrize("module", MODULES)
def test_every_gap_is_reserved(module: str) -> None:
    file = FileDescriptorProto.FromString(import_module(f"raftd.pb.{module}").DESCRIPTOR.serialized_pb)
    for name, numbers in declared_numbers(file.message_type, file.enum_type):
        gaps = set(range(1, max(numbers, default=0))) - numbers
        assert not gaps, (
            f"{name}: reserve the numbers of deleted fields, and give a new field the next number"
        )
