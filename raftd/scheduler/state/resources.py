"""Memory, GPUs and named limits as people write them: in the options of a task, and in the labels of a node.

Clients, nodes and the state machine all use these functions, so they accept the same values.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from math import ceil

from raftd.base.addresses import GPU_NAME
from raftd.errors import InvalidRequest
from raftd.scheduler.state.model import WHOLE_GPU, Needs

MEMORY_LABEL = "mem"
"""The label with the memory that a node offers, such as ``64G``."""

GPUS_LABEL = "gpus"
"""The label with the names of the GPUs that a node offers, such as ``0,1``."""

PYTHON_LABEL = "python"
"""The label with the version of Python in which a node runs functions, such as ``3.12``."""

WAITS_FOR_PYTHON = "waits for a node with Python"
"""The explanation of a call has these words if the nodes have only other versions. The SDK then prints it."""

MISSING_ON = "; the module is missing on "
"""If a call fails with ``Measured.missing_module``, the leader appends this, the nodes and an advice to its reason."""

MIB = 1 << 20
MAX_MEMORY_MIB = 1 << 30
MAX_GPUS = 64
MAX_LIMITS = 8
MAX_LIMIT = 1_000_000
MAX_RUNNING = (1 << 32) - 1
"""The largest ``max_running`` of an array. It can become a named limit, which is a uint32 on the wire."""

_UNITS_MIB = {"K": 1 / 1024, "M": 1, "G": 1 << 10, "T": 1 << 20}
_NAME = r"(?a)\w[\w.:/-]{0,63}"


def parse_memory_mib(text: str) -> int:
    """Return a size such as ``500M``, ``1.5G`` or ``8GiB`` in MiB, rounded up. As in Slurm, 1G is 1024M.

    Raises:
        InvalidRequest: the text is not a size with a unit.
    """
    match = re.fullmatch(r"(?ai)(\d{1,13}(?:\.\d{1,9})?) ?([KMGT])(?:i?B)?", text)
    if match is None:
        raise InvalidRequest(f"{text!r} is not a size of memory with a unit", "500M, 8G or 1.5T")
    return ceil(float(match[1]) * _UNITS_MIB[match[2].upper()])


def format_memory(mib: float) -> str:
    """Return a size in the form of ``--mem``, such as ``500M`` or ``9.12G``. It is never more than the true size."""
    unit = next((unit for unit in "TG" if mib >= _UNITS_MIB[unit]), "")
    return f"{mib * 100 // _UNITS_MIB[unit] / 100:g}{unit}" if unit else f"{int(mib)}M"


def rounded_up(amount: int) -> int:
    """Round a number up by at most an eighth.

    Tasks that need different amounts are in different classes, and each plan visits every class. After rounding, there
    are only eight amounts between two powers of two.
    """
    shift = max(0, amount.bit_length() - 4)
    return -(-amount >> shift) << shift


def format_gpus(milli_gpus: int) -> str:
    """Return a number of GPUs in the form of ``--gpus``: ``2``, ``0.5``."""
    return f"{milli_gpus / WHOLE_GPU:g}"


def new_needs(mem: str, gpus: float, limits: Mapping[str, int]) -> Needs:
    """Return the needs for the options ``--mem``, ``--gpus`` and ``--limit``.

    Raises:
        InvalidRequest: a value is invalid.
    """
    memory_mib = parse_memory_mib(mem) if mem else 0
    if mem and not memory_mib:
        raise InvalidRequest(f"a task cannot run in {mem} of memory", "--mem 8G")
    if gpus and not 1 / WHOLE_GPU <= gpus <= MAX_GPUS:
        raise _invalid_gpus(str(gpus))
    needs = Needs(rounded_up(memory_mib), round(gpus * WHOLE_GPU), tuple(sorted(limits.items())))
    check_needs(needs)
    return needs


def check_needs(needs: Needs) -> None:
    """Raise `InvalidRequest` if a value of these needs is invalid."""
    if not 0 <= needs.memory_mib <= MAX_MEMORY_MIB:
        raise InvalidRequest(f"a task can need at most {format_memory(MAX_MEMORY_MIB)} of memory", "--mem 8G")
    whole, share = divmod(needs.milli_gpus, WHOLE_GPU)
    if not 0 <= whole <= MAX_GPUS or (whole and share):
        raise _invalid_gpus(format_gpus(needs.milli_gpus))
    if len(dict(needs.limits)) < len(needs.limits) or len(needs.limits) > MAX_LIMITS:
        raise InvalidRequest(f"a task can have at most {MAX_LIMITS} limits, each once", "--limit db=2")
    for name, maximum in needs.limits:
        if not re.fullmatch(_NAME, name) or not 1 <= maximum <= MAX_LIMIT:
            raise InvalidRequest(
                f"the limit {name[:80]!r} needs a name of at most 64 letters and digits, and a number from 1 to "
                f"{MAX_LIMIT}; it has the number {maximum}",
                "--limit db=2",
            )


def check_max_running(max_running: int) -> None:
    """Raise `InvalidRequest` if the concurrency limit of an array is out of range."""
    if not 0 <= max_running <= MAX_RUNNING:
        raise InvalidRequest(f"max_running must be 0 to {MAX_RUNNING}, not {max_running}", "0 for no limit")


def _invalid_gpus(text: str) -> InvalidRequest:
    return InvalidRequest(
        f"a task can need up to {MAX_GPUS} whole GPUs or a part of one, not {text}",
        "--gpus 2, or --gpus 0.5 to share one",
    )


def parse_gpus(text: str) -> tuple[str, ...]:
    """Return the names in the label ``gpus``: numbers or UUIDs, as in ``CUDA_VISIBLE_DEVICES``. There may be none.

    Raises:
        InvalidRequest: a name is invalid, or is there twice.
    """
    names = tuple(text.split(",")) if text else ()
    if not all(map(GPU_NAME.fullmatch, names)) or len(set(names)) < len(names):
        raise InvalidRequest(f"{text!r} is not a list of different GPUs, by their numbers or UUIDs", "0,1")
    return names


def check_labels(labels: Iterable[tuple[str, str]]) -> None:
    """Raise `InvalidRequest` if the label ``mem``, ``gpus`` or ``python`` among these has an invalid value."""
    for name, value in labels:
        if name == PYTHON_LABEL and not re.fullmatch(r"[0-9]{1,2}\.[0-9]{1,3}", value):
            raise InvalidRequest(
                f"the label python is invalid: {value[:80]!r} is not a version such as 3.12",
                "leave it out, because each node sets it; give a label of your own another name",
            )
        try:
            if name == MEMORY_LABEL:
                parse_memory_mib(value)
            elif name == GPUS_LABEL:
                parse_gpus(value)
        except InvalidRequest as error:
            example = "mem=64G" if name == MEMORY_LABEL else "gpus=0,1 for two GPUs, or gpus= for none"
            raise InvalidRequest(
                f"the label {name} is invalid: {error.message}",
                f"{example}; give a label of your own another name",
            ) from None
