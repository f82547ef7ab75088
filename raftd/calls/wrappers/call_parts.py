"""Runs calls that arrive in parts, or together with the results of the futures among their arguments.

``raftctl.calls.serialization.parts`` creates them.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from raftd.calls.running_call import RUNNING
from raftd.tasks.failure import reading_input
from raftd.tasks.pickled_names import pickled

PART_BYTES = 4 * 1024 * 1024
"""The target size when small pieces are coalesced into a part."""

Step: TypeAlias = bytes | str
"""An inline part of a pickle, or the digest of the blob that holds it."""


@pickled
@dataclass(frozen=True, slots=True)
class FutureValue:
    """A placeholder for a future passed as an argument. `number` indexes the list of results sent with the call."""

    number: int


@pickled
def call_in_parts(steps: Sequence[Step]) -> Any:
    """Run a pickled call that was sent in parts."""
    fn, args, kwargs = load_steps(steps)
    return fn(*args, **kwargs)


@pickled
def call_with_values(steps: Sequence[Step], values: Sequence[Any]) -> Any:
    """Run a pickled call, replacing each `FutureValue` argument with its entry in `values`."""
    fn, args, kwargs = load_steps(steps)

    def resolve(argument: Any) -> Any:
        return values[argument.number] if isinstance(argument, FutureValue) else argument

    return fn(*map(resolve, args), **{name: resolve(argument) for name, argument in kwargs.items()})


@pickled
def load_steps(steps: Sequence[Step]) -> Any:
    """Unpickle a call from its parts."""
    from raftd.calls.state.main_program import PROCESS  # lazy: it imports cloudpickle

    if len(steps) == 1 and isinstance(steps[0], bytes):
        return PROCESS.load(steps[0])
    with io.BufferedReader(_ChainedReader(map(_open_step, steps))) as file:
        return PROCESS.load(file)


def _open_step(step: Step) -> io.BytesIO | io.RawIOBase:
    return io.BytesIO(step) if isinstance(step, bytes) else RUNNING.open_input(step)


class _ChainedReader(io.RawIOBase):
    """Reads several files as one stream, so that large values are copied only once, from blob file to memory."""

    def __init__(self, files: Iterator[io.BytesIO | io.RawIOBase]) -> None:
        self._files = files
        self._file: io.BytesIO | io.RawIOBase = io.BytesIO()

    def close(self) -> None:
        self._file.close()
        super().close()

    def readable(self) -> bool:
        return True

    @reading_input()
    def readinto(self, buffer: Any) -> int:
        while not (count := self._file.readinto(buffer)):
            self._file.close()
            next_file = next(self._files, None)
            if next_file is None:
                return 0
            self._file = next_file
        return count
