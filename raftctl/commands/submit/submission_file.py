"""Reads submissions from JSON files, for ``submit --file``.

A file contains one submission as a JSON object, several as a list or one per line, or a graph: an object with
``tasks``. A task of a graph has an ``id``, which other tasks name in their ``after`` and ``inputs``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from difflib import get_close_matches
from typing import Any, get_type_hints

from msgspec.structs import replace

from raftctl.base.durations import parse_duration_ms
from raftctl.client.models import ArrayRange, Dependency, Graph, GraphEdge, GraphTask, Submission
from raftctl.commands.submit.option_values import (
    ID,
    array_range,
    backoff,
    content,
    dependency,
    split_condition,
)
from raftctl.errors import UsageError

_Reader = Callable[[Mapping[str, Any], str, str], Any]
"""A function that reads a value from a JSON object. Arguments: the object, the key, and the object's name in errors."""


def from_file(path: str, timeout_s: float | None = None) -> list[Submission] | Graph:
    """Read a file of submissions; ``-`` is stdin.

    Raises:
        UsageError: it is not JSON, or contains an unknown key or a wrong value.
    """
    try:
        text = content(path, timeout_s).decode("utf-8")
    except UnicodeDecodeError as error:
        raise UsageError(f"{path} is not UTF-8 text: byte {error.start + 1} is invalid") from None
    documents = _documents(text, path)
    if len(documents) == 1 and isinstance(documents[0], dict) and "tasks" in documents[0]:
        return _graph(documents[0])
    if len(documents) == 1 and isinstance(documents[0], list):
        documents = documents[0]
    if not documents:
        raise UsageError(f"{path} contains no submission", '{"kind": "sleep", "args": ["1"]}')
    return [
        _submission(one, f"submission {number}", local=False) for number, one in enumerate(documents, start=1)
    ]


def _documents(text: str, path: str) -> list[Any]:
    """Parse a file that contains one JSON value, or one in each line. Return the values."""
    try:
        return [json.loads(text)]
    except RecursionError:
        raise UsageError(f"{path} is nested too deeply") from None
    except json.JSONDecodeError as whole:
        lines = [line for line in text.splitlines() if line.strip()]
        try:
            return [json.loads(line) for line in lines]
        except json.JSONDecodeError:
            raise UsageError(
                f"{path} is not valid JSON: {whole.msg} in line {whole.lineno}",
                'one submission like {"kind": "sleep", "args": ["1"]}, a list of them, or one per line',
            ) from None


def _graph(document: Mapping[str, Any]) -> Graph:
    unknown = document.keys() - {"tasks", "name", "max_failures", "request_id"}
    if unknown:
        raise UsageError(
            f"unknown key {sorted(unknown)[0]!r} in a graph", "known: max_failures, name, request_id, tasks"
        )
    tasks = document["tasks"]
    if not isinstance(tasks, list) or not tasks:
        raise UsageError("tasks of a graph must be a list with at least one task")
    places: dict[str, int] = {}
    for place, task in enumerate(tasks):
        ident = task.get("id") if isinstance(task, dict) else None
        if ident is not None and places.setdefault(str(ident), place) != place:
            raise UsageError(f"two tasks of the graph have the same id {ident!r}")
    return Graph(
        tasks=tuple(_graph_task(task, f"task {place}", places) for place, task in enumerate(tasks)),
        name=_text(document, "name", "the graph"),
        max_failures=_count(document, "max_failures", "the graph"),
        request_id=_request_id(document, "the graph"),
    )


def _graph_task(task: Any, where: str, places: Mapping[str, int]) -> GraphTask:
    submission = _submission(task, where, local=True)
    edges: list[GraphEdge] = []
    others: list[Dependency] = []
    for text in _list(task, "after", where):
        ident, condition = split_condition(str(text))
        if ident in places:
            edges.append(GraphEdge(places[ident], condition))
        elif re.fullmatch(ID, ident):
            others.append(Dependency(ident, condition))
        else:
            raise UsageError(f'{where} has {ident!r} in "after", but no task of the graph has this id')
    inputs = tuple(_with_position(text, places) for text in submission.inputs)
    return GraphTask(replace(submission, after=tuple(others), inputs=inputs), tuple(edges))


def _with_position(text: str, places: Mapping[str, int]) -> str:
    """Replace the id of a task of the graph by its position: ``train:model.bin`` becomes ``#0:model.bin``."""
    ident, colon, name = text.partition(":")
    return f"#{places[ident]}{colon}{name}" if ident in places else text


def _submission(document: Any, where: str, *, local: bool) -> Submission:
    if not isinstance(document, dict):
        raise UsageError(f"{where} is not a JSON object")
    if unknown := sorted(document.keys() - _KNOWN):
        close = get_close_matches(unknown[0], _KNOWN, n=1)
        raise UsageError(
            f"unknown key {unknown[0]!r} in {where}",
            f'"{close[0]}" instead' if close else "known: " + ", ".join(sorted(_KNOWN)),
        )
    if not document.get("kind"):
        raise UsageError(f"{where} has no kind", '"kind": "sleep"')
    return Submission(
        args=_texts(document, "args", where),
        payload=_text(document, "stdin", where).encode(),
        backoff=backoff(_text(document, "backoff", where) or None),
        after=() if local else tuple(dependency(str(one)) for one in _list(document, "after", where)),
        array=_array(document, where),
        request_id=_request_id(document, where),
        **{name: read(document, key, where) for key, (name, read) in _PLAIN.items() if key in document},
    )


def _array(document: Mapping[str, Any], where: str) -> ArrayRange | None:
    """Read ``array``, a text or a list of indexes, or ``each``: a list of values, or an object with a list per name."""
    max_failures = _count(document, "max_failures", where)
    at_once = _count(document, "at_once", where)
    array, each = document.get("array"), document.get("each")
    if each is None:
        listed = (
            ",".join(map(str, array)) if isinstance(array, list) else None if array is None else str(array)
        )
        return array_range(listed, max_failures, at_once)
    named = each if isinstance(each, dict) else {"": each}
    if array is not None or not all(isinstance(values, list) and values for values in named.values()):
        raise UsageError(
            f"{where}: each must be a list of values, or an object with a list for each name, without array",
            '"each": {"lr": [0.1, 0.01]}',
        )
    return ArrayRange.each(named, max_failures=max_failures, max_running=at_once)


def _text(document: Mapping[str, Any], name: str, where: str) -> str:
    value = document.get(name, "")
    if not isinstance(value, str):
        raise UsageError(f"{where}: {name} must be text")
    return value


def _request_id(document: Mapping[str, Any], where: str) -> str:
    """Return the request id; empty if the key is missing. Refuse ``""`` as a value: it would not prevent duplicates."""
    if document.get("request_id") == "":
        raise UsageError(f"{where}: request_id is empty", "leave it out, or give it a value")
    return _text(document, "request_id", where)


def _count(document: Mapping[str, Any], name: str, where: str) -> int:
    value = document.get(name, 0)
    if not isinstance(value, int) or isinstance(value, bool):
        raise UsageError(f"{where}: {name} must be a whole number")
    return value


def _duration(document: Mapping[str, Any], name: str, where: str) -> int:
    text = _text(document, name, where)
    return parse_duration_ms(text) if text else 0


def _list(document: Mapping[str, Any], name: str, where: str) -> Iterable[Any]:
    value = document.get(name, ())
    if isinstance(value, str) or not isinstance(value, list | tuple):
        raise UsageError(f"{where}: {name} must be a list")
    return value


def _texts(document: Mapping[str, Any], name: str, where: str) -> tuple[str, ...]:
    return tuple(map(str, _list(document, name, where)))


def _pairs(document: Mapping[str, Any], name: str, where: str) -> dict[str, str]:
    value = document.get(name, {})
    if not isinstance(value, dict):
        raise UsageError(f"{where}: {name} must be an object of names and values")
    return dict(_strings(value))


def _strings(value: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for key, text in value.items():
        yield key, str(text)


_READERS: dict[Any, _Reader] = {str: _text, int: _count, Mapping[str, str]: _pairs, tuple[str, ...]: _texts}
_OTHERS = {"args", "payload", "backoff", "after", "array", "request_id", "complete_output"}
_PLAIN: dict[str, tuple[str, _Reader]] = {
    name.removesuffix("_ms"): (name, _duration if name.endswith("_ms") else _READERS[kind])
    for name, kind in get_type_hints(Submission).items()
    if name not in _OTHERS
}
"""The keys with simple values: for each key, the field of `Submission`, and the function that reads the value."""

_KNOWN = {
    *_PLAIN,
    "args",
    "stdin",
    "backoff",
    "after",
    "array",
    "each",
    "at_once",
    "max_failures",
    "id",
    "request_id",
}
