"""Splits large pickled calls into content-addressed parts, which are deduplicated across calls.

Suppose a thousand calls take a 40 MB table as an argument. Every pickle includes the table, because the program may
modify it between calls. While its bytes are unchanged, only the first call uploads them; the others refer to them by
digest. Each call still unpickles its own copy.

Part boundaries follow the pickler's writes: large values such as arrays are written individually, and everything else
in 64 KiB pieces. Equal values therefore usually produce equal parts, whether they occur in a closure, a bound
method's instance or an argument.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from raftctl.calls.serialization import pickling
from raftd.calls.pickling.pickle_parts import Part, part_of
from raftd.calls.wrappers.call_parts import (
    PART_BYTES,
    Step,
    call_in_parts,
    call_with_values,
    load_steps,
)
from raftd.spec.limits import MAX_PAYLOAD_BYTES

MAX_PARTS = 100
"""The part size grows to stay within this count, not counting the small parts that can lie between large ones."""

PAYLOAD_BYTES = 64 * 1024
"""The total size of the small parts that are inlined in the submission. The rest are stored as blobs."""


class PickledCall(NamedTuple):
    """A pickled call, possibly split into parts.

    Attributes:
        steps: the pickle's parts, in order.
        parts: the parts to upload as blobs, by digest.
        size_bytes: the total size.
        by_name: whether it refers to the main file's definitions by name.
    """

    steps: Sequence[Step]
    parts: Mapping[str, Part]
    size_bytes: int
    by_name: bool = False

    def payload(self) -> bytes:
        """Return the task payload, which never exceeds `MAX_PAYLOAD_BYTES`."""
        match self.steps:
            case [bytes(data)]:
                return data
        return pickling.dump_call(call_in_parts, (self.steps,), {})

    def count_new_bytes(self) -> int:
        """Return the call's size, excluding parts already counted for earlier calls."""
        new_bytes = sum(len(step) for step in self.steps if isinstance(step, bytes))
        for part in self.parts.values():
            if not part.is_counted:
                part.is_counted = True
                new_bytes += len(part.data)
        return new_bytes

    def with_values(self, values: Sequence[Any]) -> PickledCall:
        """Return a call in which these results replace the future arguments."""
        return self._wrap(call_with_values, self.steps, values)

    def passed_to(self, runner: Any, *args: Any) -> PickledCall:
        """Return the call ``runner(load, *args)``, where ``load()`` unpickles this call."""
        return self._wrap(runner, partial(load_steps, self.steps), *args)

    def _wrap(self, fn: Any, *args: Any) -> PickledCall:
        outer = pickle_call(fn, args, {}, {} if self.by_name else None)
        return PickledCall(outer.steps, {**self.parts, **outer.parts}, self.size_bytes + outer.size_bytes)


NO_CALL = PickledCall([b""], {}, 0)


def pickle_call(
    fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any], references: pickling.References | None = None
) -> PickledCall:
    """Pickle a call, splitting it into parts if it is large. See `pickling.dump_value` for `references`."""
    pieces, by_name = pickling.dump_pieces(fn, args, kwargs, references), references is not None
    size_bytes = sum(map(len, pieces))
    if size_bytes <= MAX_PAYLOAD_BYTES:
        return PickledCall([b"".join(pieces)], {}, size_bytes, by_name)
    parts: dict[str, Part] = {}
    steps: list[Step] = []
    budget_bytes = PAYLOAD_BYTES
    for data in _coalesce(pieces, max(PART_BYTES, size_bytes // MAX_PARTS)):
        if len(data) <= budget_bytes:
            budget_bytes -= len(data)
            steps.append(data)
            continue
        part = part_of(data)
        parts[part.digest] = part
        steps.append(part.digest)
    return PickledCall(steps, parts, size_bytes, by_name)


def _coalesce(pieces: Sequence[bytes], part_bytes: int) -> Iterator[bytes]:
    """Coalesce small pieces into parts. The first and last pieces vary most between calls, so they stay separate."""
    batch: list[bytes] = []
    size_bytes = 0
    for index, piece in enumerate(pieces):
        is_separate = len(piece) >= part_bytes or index in (0, len(pieces) - 1)
        if batch and (is_separate or size_bytes >= part_bytes):
            yield b"".join(batch)
            batch, size_bytes = [], 0
        if is_separate:
            yield piece
        else:
            batch.append(piece)
            size_bytes += len(piece)
