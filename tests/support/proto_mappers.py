"""Eager validation of protobuf mappers, which otherwise resolve their fields on first use."""

from typing import Any

from raftd.wire import proto_mapper
from raftd.wire.proto_mapper import ProtoMapper, _converter


def validate_mappers() -> int:
    """Validate every registered mapper and return the total number of mapped fields.

    Raises:
        TypeError: a field is missing on one side, or its types do not match.
    """
    validated: set[ProtoMapper[Any, Any]] = set()
    # Building converters for nested records registers more mappers.
    while pending := [mapper for mapper in proto_mapper._MAPPERS.values() if mapper not in validated]:
        validated.update(pending)
        for field in (field for mapper in pending for field in mapper.fields):
            for encoding in (True, False):
                _converter(field.type, field.descriptor, encoding=encoding)
    return sum(len(mapper.fields) for mapper in validated)
