"""The JSON format of ``submit --file``.

A file holds a single submission object, a list of them, one per line, or a task graph: an object with a ``tasks`` key.
Graph tasks refer to each other by ``id`` in ``after`` and ``inputs``.
"""

import json
import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from raftctl.client.submission import Graph, GraphEdge, GraphTask, Submission
from raftctl.client.wire import validate_submission
from raftctl.commands.submit import option_values
from raftctl.commands.submit.dependencies import DependencyResolver, split_condition
from raftctl.errors import CliError, UsageError
from raftd.errors import InvalidRequest, NotFound
from raftd.spec.arrays import ArrayRange

_EXAMPLE = '{"kind": "sleep", "args": ["1"], "retries": 2}'
_MAX_FILE_BYTES = 256 * 1024 * 1024
_NON_WHITESPACE = re.compile(r"\S")

_Scalar = str | int | float | bool
"""A JSON value that is converted to a string."""
_RequestId = Annotated[str, Meta(min_length=1)]
"""An empty id, usually from an unset variable, would disable deduplication."""


class _RawTask(Struct):
    """The keys that use command-line syntax. All others map directly to `Submission` fields."""

    id: _Scalar | None = None
    args: tuple[_Scalar, ...] = ()
    env: dict[str, _Scalar] = {}
    require: dict[str, _Scalar] = {}
    stdin: str = ""
    backoff: str = ""
    run_timeout: str = ""
    queue_timeout: str = ""
    delay: str = ""
    grace: str = ""
    mem: str | int = ""
    after: tuple[_Scalar, ...] = ()
    after_each: tuple[str, ...] = ()
    array: str | int | list[str | int] | None = None
    each: (
        Annotated[list[Any], Meta(min_length=1)] | dict[str, Annotated[list[Any], Meta(min_length=1)]] | None
    ) = None
    max_running: int = 0
    max_failures: int = 0
    request_id: _RequestId = ""


class _RawGraph(Struct):
    tasks: Annotated[list[dict[str, Any]], Meta(min_length=1)]
    name: str = ""
    max_failures: int = 0
    request_id: _RequestId = ""


_PASSTHROUGH_KEYS = set(Submission.__struct_fields__) - {
    "complete_output",
    *_RawTask.__struct_fields__,
}


async def load_submissions(
    path: str, resolver: DependencyResolver, timeout_s: float | None
) -> list[Submission] | Graph:
    """Load submissions from a file, or from stdin for ``-``.

    Raises:
        UsageError: the file is not valid JSON, or has an unknown key or an invalid value.
        CliError: it refers to an unknown task or job.
    """
    name = "standard input" if path == "-" else path
    documents = _parse_documents(option_values.read_input(path, timeout_s, max_bytes=_MAX_FILE_BYTES), name)
    if len(documents) == 1 and isinstance(documents[0], dict) and "tasks" in documents[0]:
        return await _parse_graph(documents[0], name, resolver)
    if len(documents) == 1 and isinstance(documents[0], list):
        documents = documents[0]
    if not documents:
        raise UsageError(f"{name} contains no submission", _EXAMPLE)
    submissions = []
    for position, document in enumerate(documents, start=1):
        with _error_context(f"{name}, submission {position}"):
            submissions.append((await _parse_task(document, {}, resolver)).submission)
    return submissions


def _parse_documents(data: bytes, name: str) -> list[Any]:
    """Parse concatenated JSON documents."""
    documents, decoder, end = [], json.JSONDecoder(), 0
    try:
        text = data.decode()
        while start := _NON_WHITESPACE.search(text, end):
            document, end = decoder.raw_decode(text, start.start())
            documents.append(document)
    except UnicodeDecodeError as error:
        raise UsageError(f"{name} is not UTF-8 text: byte {error.start + 1} is invalid") from None
    except RecursionError:
        raise UsageError(f"{name} is nested too deeply") from None
    except json.JSONDecodeError as error:
        raise UsageError(
            f"{name} is not valid JSON: {error.msg} in line {error.lineno}",
            f"one submission like {_EXAMPLE}, a list of them, or one per line",
        ) from None
    except ValueError:
        raise UsageError(f"{name} contains a number with too many digits") from None
    return documents


@contextmanager
def _error_context(location: str) -> Iterator[None]:
    """Prefix errors raised in the block with their location in the file."""
    try:
        yield
    except msgspec.ValidationError as error:
        problem, _, key = str(error).partition(" - at `$.")  # Expected `int`, got `str` - at `$.retries`
        location += f", key {key.rstrip('`')}" if key else ""
        problem = problem[0].lower() + problem[1:].replace("`", "")
        raise UsageError(f"{location}: {problem}", f"a task such as {_EXAMPLE}") from None
    except UnicodeEncodeError as error:  # JSON allows lone surrogates such as \ud800
        raise UsageError(f"{location}: {error.object!a:.80} is not valid text") from None
    except (CliError, InvalidRequest, NotFound) as error:
        location += f", key {error.parameter}" if error.parameter else ""
        raise CliError(f"{location}: {error.message}", error.hint, error.exit_code) from None


def _check_keys(document: Mapping[str, Any], valid_keys: Collection[str]) -> None:
    """Reject unknown keys. Unlike msgspec's own check, this suggests the closest valid one."""
    if unknown := sorted(document.keys() - valid_keys):
        matches = get_close_matches(unknown[0], valid_keys, n=1)
        hint = f'"{matches[0]}" instead' if matches else f"one of: {', '.join(sorted(valid_keys))}"
        raise UsageError(f"unknown key {unknown[0]!r}", hint)


async def _parse_graph(document: Mapping[str, Any], name: str, resolver: DependencyResolver) -> Graph:
    positions: dict[str, int] = {}
    with _error_context(name):
        _check_keys(document, _RawGraph.__struct_fields__)
        graph = msgspec.convert(document, _RawGraph)
        for position, task in enumerate(graph.tasks):
            if task.get("id") is not None and positions.setdefault(str(task["id"]), position) != position:
                raise UsageError(f"duplicate task id {task['id']!r} in the graph", "rename one of them")
    tasks = []
    for position, task in enumerate(graph.tasks):
        with _error_context(f"{name}, task {task.get('id', position)!r}"):
            tasks.append(await _parse_task(task, positions, resolver))
    return Graph(tuple(tasks), name=graph.name, max_failures=graph.max_failures, request_id=graph.request_id)


async def _parse_task(document: Any, positions: Mapping[str, int], resolver: DependencyResolver) -> GraphTask:
    """Parse one submission.

    `positions` maps the enclosing graph's task ids to their positions. These ids shadow existing task and job names.
    """
    raw = msgspec.convert(document, _RawTask)
    _check_keys(document, _PASSTHROUGH_KEYS.union(_RawTask.__struct_fields__))
    base = msgspec.convert({key: document[key] for key in document.keys() & _PASSTHROUGH_KEYS}, Submission)
    edges, external, inputs = [], [], []
    for text in map(str, raw.after):
        ref, condition = split_condition(text)
        if ref in positions:
            edges.append(GraphEdge(positions[ref], condition))
        elif ref.isdecimal():  # more likely a mistyped graph id than a cluster task id
            raise UsageError(f"task id {ref} not found in the graph", f'"t{ref}" for an earlier task')
        else:
            external.append(text)
    after = await resolver.resolve(external, raw.after_each)
    for text in base.inputs:
        ref, colon, pattern = text.partition(":")
        if ref in positions:
            inputs.append(f"#{positions[ref]}{colon}{pattern}")
        else:
            inputs += [text] if text.startswith("#") else await resolver.resolve_inputs(text)
    submission = replace(
        base,
        args=tuple(map(_to_os_string, raw.args)),
        env={_to_os_string(key): _to_os_string(value) for key, value in raw.env.items()},
        require={key: str(value) for key, value in raw.require.items()},
        stdin=raw.stdin.encode(),
        backoff=option_values.parse_backoff(raw.backoff or None),
        run_timeout=option_values.parse_optional_s(raw.run_timeout),
        queue_timeout=option_values.parse_optional_s(raw.queue_timeout),
        delay=option_values.parse_optional_s(raw.delay),
        grace=option_values.parse_grace_s(raw.grace),
        mem=str(raw.mem),
        after=after,
        inputs=tuple(inputs),
        array=_build_array(raw),
        request_id=raw.request_id,
    )
    option_values.check_resources(submission)
    validate_submission(submission)
    return GraphTask(submission, tuple(edges))


def _to_os_string(value: _Scalar) -> str:
    """Convert a value to a string. Raises UnicodeEncodeError if it cannot be passed to a program."""
    os.fsencode(text := str(value))
    return text


def _build_array(raw: _RawTask) -> ArrayRange | None:
    """Build an array from ``array`` (a string or index list) or ``each`` (a value list, or one per name)."""
    if raw.each is not None and raw.array is not None:
        raise UsageError('"array" cannot be used with "each"', '"each": {"n": [1, 2], "lr": [0.1, 0.01]}')
    if raw.each is not None:
        return ArrayRange.each(raw.each, max_failures=raw.max_failures, max_running=raw.max_running)
    indexes = ",".join(map(str, raw.array)) if isinstance(raw.array, list) else raw.array
    return option_values.parse_array(
        None if indexes is None else str(indexes), raw.max_failures, raw.max_running
    )
