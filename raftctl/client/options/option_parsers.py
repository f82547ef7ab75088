"""Parsers for task option values, shared by the CLI, ``submit --file`` and the SDK.

Each parser accepts the command-line string, the equivalent native values, and its own result. It raises InvalidRequest
without naming the option, because each front end spells that differently.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import lru_cache
from itertools import chain
from numbers import Integral, Number, Real
from typing import Any

from raftctl.base.arguments import to_ms
from raftctl.client.models import Condition, Dependency
from raftctl.client.options.value_lists import MAX_LISTED_VALUES, GlobExpander, split_values
from raftd.base.durations import MAX_MS, parse_duration_ms
from raftd.errors import ConfigError, InvalidRequest, OptionTypeError
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import from_utf8
from raftd.spec.records import Backoff
from raftd.spec.resources import new_resources

_MAX_COUNT = (1 << 32) - 1

_INDEXES_PATTERN = r"(?a)(\d{1,18})(?:-(\d{1,18})(?::0*([1-9]\d{0,17}))?)?"
_CONDITION_SEPARATOR = "|".join(f"(?<=:{condition})," for condition in Condition)
_ARRAY_HINT = "0-63, 4,8,15 or 1-9:2"


def _type_error(expected: str, value: object, hint: str = "") -> OptionTypeError:
    """Return an error that omits the value, which may be a secret."""
    return OptionTypeError(f"expected {expected}, got {type(value).__name__}", hint)


def _is_list(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, (str, bytes, Mapping))


def _as_list(value: Any) -> Iterable[Any]:
    """Return the values of a repeatable option, which also accepts a single one."""
    items: Iterable[Any] = value if _is_list(value) else (value,)
    return items


# --- scalars ----------------------------------------------------------------------------------------------------------


def parse_text(value: object) -> str:
    """Parse a string or path."""
    if isinstance(value, str):
        return value
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    raise _type_error("a string", value)


def parse_path(value: object) -> str:
    """Parse a path and expand ``~``. A shell does not, since paths with placeholders are quoted."""
    return os.path.expanduser(parse_text(value))


def parse_bytes(value: object) -> bytes:
    """Parse binary data, or text to encode as UTF-8."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if isinstance(value, str):
        return value.encode()
    raise _type_error("a string or bytes", value)


def parse_flag(value: object) -> bool:
    """Parse an option that has no value on the command line."""
    if not isinstance(value, bool):
        raise _type_error("a boolean", value)
    return value


def _to_number(value: Any, number_type: type, accepted_type: type, expected: str) -> Any:
    if isinstance(value, bool) or not isinstance(value, (int, number_type, str, accepted_type)):
        raise _type_error(expected, value)
    try:
        return number_type(value)
    except (ValueError, OverflowError):
        raise InvalidRequest(f"invalid value {value!r:.80}: expected {expected}") from None


def _as_integer(value: object) -> object:
    """Convert a whole float, as pandas and spreadsheets write integers to JSON. Return anything else unchanged."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _to_integer(value: object) -> int:
    if isinstance(value := _as_integer(value), float):
        raise OptionTypeError(f"expected an integer, got {value}")
    number: int = _to_number(value, int, Integral, "an integer")
    return number


def integer(minimum: int, maximum: int = _MAX_COUNT) -> Callable[[object], int]:
    """Return a parser for integers in an inclusive range."""

    def parse(value: object) -> int:
        number = value if type(value) is int else _to_integer(value)
        if not minimum <= number <= maximum:
            raise InvalidRequest(f"invalid value {number}: expected {minimum} to {maximum}")
        return number

    return parse


def parse_duration_s(value: object) -> float:
    """Parse ``5m``, a number of seconds or a ``timedelta`` into seconds."""
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        seconds = value
    elif isinstance(value, str):
        seconds = parse_duration_ms(value) / 1000
    elif isinstance(value, timedelta):
        seconds = value.total_seconds()
    else:
        seconds = _to_number(value, float, Real, "a duration")
    if not 0 <= seconds * 1000 <= MAX_MS:
        raise InvalidRequest(f"invalid duration {seconds} s: expected 0 to one year")
    return seconds


def parse_grace_s(value: object) -> float:
    """Parse a grace period. Zero becomes 1 ms, because on the wire it selects the node's default."""
    return max(0.001, parse_duration_s(value))


def parse_backoff(value: Any) -> Backoff:
    """Parse the initial and maximum retry delay: ``1s..60s``, or a pair of durations."""
    if isinstance(value, Backoff):
        value = (value.first_ms / 1000, value.max_ms / 1000)
    if not isinstance(value, str) and not _is_list(value):
        raise _type_error("two durations", value, "1s..60s")
    delays = value.split("..") if isinstance(value, str) else value
    try:
        delays_ms = [to_ms(parse_duration_s(delay)) for delay in delays]
    except ConfigError as error:
        raise InvalidRequest(error.message, "1s..60s") from None
    if len(delays_ms) != 2 or not 0 < delays_ms[0] <= delays_ms[1]:
        raise InvalidRequest(f"invalid backoff {value!r}: expected MIN..MAX, with 0 < MIN <= MAX", "1s..60s")
    return Backoff(*delays_ms)


def parse_memory(value: object) -> str:
    """Validate a size such as ``8G``."""
    if not isinstance(value, str):
        raise _type_error("a size with a unit", value, "500M, 8G or 1.5T")
    _validate_resources(value, 0)
    return value


def parse_gpus(value: object) -> float:
    """Parse a number of GPUs, or a fraction of one."""
    gpus: float = _to_number(value, float, Real, "a number")
    _validate_resources("", gpus)
    return gpus


@lru_cache
def _validate_resources(mem: str, gpus: float) -> None:
    new_resources(mem, gpus, {})


# --- lists and mappings -----------------------------------------------------------------------------------------------


def _format_scalar(value: object) -> str:
    """Format a value for a program. Booleans are spelled as in JSON."""
    if isinstance(value, (str, os.PathLike)):
        os.fsencode(value)  # raises UnicodeEncodeError if no program could receive it
        return os.fsdecode(value)
    if isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, Number):
        return str(value)
    raise _type_error("a string, number or boolean", value)


def parse_args(value: Any) -> tuple[str, ...]:
    """Parse a list of arguments."""
    if type(value) is tuple:
        for arg in value:
            if type(arg) is not str:
                break
        else:
            return value
    if isinstance(value, str):
        hint = json.dumps(value.split())
        if " " in value:
            hint += f" or, for a shell command, {json.dumps(['sh', '-c', value])}"
        raise _type_error("a list", value, hint)
    if not _is_list(value):
        raise _type_error("a list", value)
    return tuple(map(_format_scalar, value))


def parse_texts(value: object) -> tuple[str, ...]:
    """Parse one or several strings."""
    return tuple(map(parse_text, _as_list(value)))


def split_pair(text: str, option: str = "") -> tuple[str, str]:
    """Split ``NAME=VALUE``. `option` is the error's parameter."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise InvalidRequest(f"invalid value {text!r}: expected K=V", "NAME=VALUE", option)
    return name, value


def _parse_pairs(value: object) -> Iterable[tuple[str, object]]:
    if isinstance(value, Mapping):
        return [(parse_text(name), item) for name, item in value.items()]
    if not isinstance(value, str) and not _is_list(value):
        raise _type_error("a mapping or NAME=VALUE", value)
    return map(split_pair, parse_texts(value))


def parse_mapping(value: object) -> dict[str, str]:
    """Parse a mapping, or one or several ``NAME=VALUE`` strings."""
    return {_format_scalar(name): _format_scalar(item) for name, item in _parse_pairs(value)}


def parse_files(value: object) -> dict[str, str]:
    """Parse blob digests by file name. Paths, which users expect to work, get a hint."""
    items = [] if isinstance(value, Mapping) else list(_as_list(value))
    if any(isinstance(item, os.PathLike) or (isinstance(item, str) and "=" not in item) for item in items):
        raise InvalidRequest(
            "expected blob digests by name, not paths: a function's calls do not get your directory",
            "share= for calls, or the result of Client.upload_files",
        )
    return parse_mapping(items if items and _is_list(value) else value)


def parse_limits(value: object) -> dict[str, int]:
    """Parse concurrency limits such as ``db=2``."""
    limits: dict[str, int] = {}
    for name, item in _parse_pairs(value):
        count = _to_integer(item)
        if limits.setdefault(name, count) != count:
            raise InvalidRequest(f"limit {name!r} has two values", "remove one")
    new_resources("", 0, limits)  # raises InvalidRequest
    return limits


def parse_dependencies(value: object) -> tuple[Dependency, ...]:
    """Parse selectors with optional conditions.

    A condition applies to the list before it: ``t1,t4:any`` allows both tasks to fail, ``t1:any,t4`` only t1.
    """
    dependencies = []
    for item in _as_list(value):
        if isinstance(item, Dependency):
            dependencies.append(item)
        elif isinstance(item, str) or type(item) is int:
            dependencies += map(_split_condition, re.split(_CONDITION_SEPARATOR, str(item)))
        else:
            try:
                dependencies.append(Dependency(item))
            except TypeError:
                raise _type_error("a task or job", item, "an id or a name") from None
    return tuple(dependencies)


def _split_condition(text: str) -> Dependency:
    selector, colon, condition = text.rpartition(":")
    if colon and condition in list(Condition):
        return Dependency(selector, Condition(condition))
    if re.fullmatch(r"[tj]\d+|last", selector):  # otherwise the colon may be part of a name
        raise InvalidRequest(
            f"invalid condition in {text!r}: expected one of {', '.join(Condition)}", f"{selector}:any"
        )
    return Dependency(text)


# --- job arrays -------------------------------------------------------------------------------------------------------


def parse_array(value: Any) -> ArrayRange:
    """Parse array indexes: ``0-63``, ``4,8,15``, ``1-9:2``, Slurm's ``0-99%4``, a range or a list."""
    if isinstance(value, ArrayRange):
        return value
    if isinstance(value, range):
        return _join_ranges([value])
    if _is_list(value):
        return _join_ranges([_parse_indexes(_format_scalar(_as_integer(item))) for item in value])
    if not isinstance(value, str):  # a number could be an index or a count
        raise _type_error("a range or list of indexes", value, '"0-2" or [0, 1, 2] for three tasks')
    indexes, percent, limit = value.partition("%")
    if percent and not (re.fullmatch(r"[0-9]{1,9}", limit) and int(limit)):
        raise InvalidRequest(f"invalid array {value!r}: expected a task count after %", "0-99%4")
    return _join_ranges([_parse_indexes(part) for part in indexes.split(",")], int(limit or 0))


def _parse_indexes(text: str) -> range:
    """Parse one item of an index list: ``7``, ``0-63`` or ``1-9:2``."""
    match = re.fullmatch(_INDEXES_PATTERN, text)
    indexes = range(int(match[1]), int(match[2] or match[1]) + 1, int(match[3] or 1)) if match else None
    if not indexes:
        raise InvalidRequest(f"invalid array index or range {text!r}", _ARRAY_HINT)
    return indexes


def _join_ranges(ranges: Sequence[range], max_running: int = 0) -> ArrayRange:
    if not ranges or not all(part and min(part[0], part[-1]) >= 0 for part in ranges):
        raise InvalidRequest("a job array requires at least one index, and no negative ones", _ARRAY_HINT)
    first, *rest = ranges
    if not rest and first.step == 1:  # takes little memory, so leave the size check to the cluster
        return ArrayRange(first[0], first[-1], max_running=max_running)
    if sum(map(len, ranges)) > MAX_LISTED_VALUES:
        raise InvalidRequest(f"the array has more than {MAX_LISTED_VALUES} indexes", "submit it in parts")
    return ArrayRange.of(chain.from_iterable(ranges), max_running=max_running)


def parse_sweep(value: Any) -> ArrayRange:
    """Parse ``lr=0.1,0.01``, values by name (their product), a list of mappings (rows), or the values for ``{}``."""
    if isinstance(value, ArrayRange):
        return value
    zipped: Sequence[str] = ()
    if isinstance(value, str):
        columns = dict([split_parameter(value)])
    elif isinstance(value, Mapping):
        columns = {parse_text(name): _parse_column(name, column) for name, column in value.items()}
    elif not _is_list(value):
        raise _type_error("a list or mapping", value, '{"lr": [0.1, 0.01]}')
    else:
        items = list(value)
        if any(isinstance(item, Mapping) for item in items):
            columns = _transpose(items)
            zipped = list(columns)
        else:
            columns = {"": _parse_column("", items)}
    if not columns or not all(columns.values()):
        raise InvalidRequest("a sweep requires at least one value for each parameter")
    return ArrayRange.each(columns, zipped=zipped)


def unparse_array(array: ArrayRange) -> object:
    """Invert `parse_array` or `parse_sweep`."""
    if any(parameter.zipped for parameter in array.parameters):
        rows = map(array.values_at, array.indexes)
        return [{value.name: from_utf8(value.text) for value in row} for row in rows]
    if array.parameters:
        return {parameter.name: list(map(from_utf8, parameter.values)) for parameter in array.parameters}
    indexes = ",".join([f"{array.first_index}-{array.last_index}", *map(str, array.extra_indexes)])
    return f"{indexes}%{array.max_running}" if array.max_running else indexes


def _transpose(rows: Sequence[Any]) -> dict[str, Sequence[str]]:
    for number, row in enumerate(rows, start=1):
        if not isinstance(row, Mapping):
            raise _type_error(f"a mapping in row {number}", row)
        if row.keys() != rows[0].keys():
            raise InvalidRequest(f"row {number} has the columns {list(row)}, but row 1 has {list(rows[0])}")
    return {parse_text(name): _parse_column(name, [row[name] for row in rows]) for name in rows[0]}


def _parse_column(name: str, values: Any) -> Sequence[str]:
    if isinstance(values, str):
        return split_values(name, values, _reject_glob)
    if not _is_list(values):
        raise _type_error(f"a list of values for {{{name}}}", values)
    return [_format_sweep_value(value) for value in values]


def _format_sweep_value(value: object) -> str:
    if value is None or isinstance(value, (list, tuple, dict)):
        return json.dumps(value, ensure_ascii=False, default=_format_scalar)
    return _format_scalar(value)


def _reject_glob(pattern: str) -> Sequence[str]:
    if "*" in pattern:
        raise InvalidRequest(f"only the command line expands {pattern!r}", "a list of file names or values")
    return ()


def split_parameter(text: str, expand_glob: GlobExpander = _reject_glob) -> tuple[str, Sequence[str]]:
    """Split ``lr=0.1,0.01`` into a parameter name and its values. See `split_values`."""
    name, equals, values = text.partition("=")
    if not equals or not re.fullmatch(r"\w[\w.-]*", name):
        raise InvalidRequest(f"invalid parameter {text!r}: expected NAME=A,B,C", "lr=0.1,0.01")
    return name, split_values(name, values, expand_glob)
