"""The JSON format of ``submit --file``.

A file holds a single submission object, a list of them, one per line, or a task graph: an object with a ``tasks`` key.
The keys and values are those of `Submission` and `Graph`.
"""

import json
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from raftctl.api.internal.selectors import DependencyResolver
from raftctl.cli.input_files import decode_input, name_input, read_input
from raftctl.client.submission import OPTIONS, Graph, Submission, reject_unknown
from raftctl.client.submit.validation import validate_submission
from raftctl.errors import CliError, UsageError
from raftd.base.text_files import validate_text
from raftd.errors import InvalidRequest, NotFound

_EXAMPLE = '{"kind": "sleep", "args": ["1"], "retries": 2}'
_MAX_FILE_BYTES = 256 * 1024 * 1024
_NON_WHITESPACE = re.compile(r"\S")


class _JsonFloat(float):
    """A number that reaches programs as it was written: ``1.10`` and ``1e-3``, not ``1.1`` and ``0.001``."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


async def load_submissions(
    path: str, resolver: DependencyResolver, timeout_s: float | None
) -> list[Submission] | Graph:
    """Load submissions from a file, or from stdin for ``-``.

    Raises:
        UsageError: the file is not valid JSON, or has an unknown key or an invalid value.
        CliError: it refers to an unknown task or job.
    """
    name = name_input(path)
    documents = _parse_documents(read_input(path, timeout_s, max_bytes=_MAX_FILE_BYTES), name)
    if len(documents) == 1 and isinstance(documents[0], dict) and "tasks" in documents[0]:
        return await _parse_graph(documents[0], name, resolver)
    if len(documents) == 1 and isinstance(documents[0], list):
        documents = documents[0]
    if not documents:
        raise UsageError(f"{name} contains no submission", _EXAMPLE)
    submissions = []
    for position, document in enumerate(documents, start=1):
        with _error_context(f"{name}, submission {position}"):
            submissions.append(await resolver.resolve(_parse_task(document)))
    return submissions


def _parse_documents(data: bytes, name: str) -> list[Any]:
    """Parse concatenated JSON documents."""
    decoder = json.JSONDecoder(
        parse_float=_JsonFloat, parse_constant=_JsonFloat, object_pairs_hook=_build_object
    )
    try:
        text = validate_text(decode_input(data, name))
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None
    documents, end = [], 0
    try:
        while start := _NON_WHITESPACE.search(text, end):
            document, end = decoder.raw_decode(text, start.start())
            documents.append(document)
    except KeyError as error:
        raise UsageError(f"{name} repeats the key {error} in one object", "remove or rename one") from None
    except RecursionError:
        raise UsageError(f"{name} is nested too deeply") from None
    except json.JSONDecodeError as error:
        raise UsageError(
            f"{name} is not valid JSON: {error.msg} in line {error.lineno}, at {text[error.pos :][:20]!r}",
            f"one submission like {_EXAMPLE}, a list of them, or one per line",
        ) from None
    except ValueError:
        raise UsageError(f"{name} contains a number with too many digits") from None
    return documents


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object. Raises KeyError for a repeated key, of which ``json`` would keep only the last."""
    document = {}
    for key, value in pairs:
        if key in document:
            raise KeyError(key)
        document[key] = value
    return document


@contextmanager
def _error_context(location: str) -> Iterator[None]:
    """Prefix errors raised in the block with their location in the file."""
    try:
        yield
    except (CliError, InvalidRequest, NotFound) as error:
        location += f", key {error.parameter}" if error.parameter else ""
        raise CliError(f"{location}: {error.message}", error.hint, error.exit_code) from None


def _validate_object(document: object, valid_keys: Collection[str]) -> dict[str, Any]:
    """Return an object's options. One that is ``null`` is absent."""
    if not isinstance(document, dict):
        raise UsageError(f"expected object, got {type(document).__name__}", f"a task such as {_EXAMPLE}")
    reject_unknown(document, valid_keys, "key")
    if document.get("request_id") == "":  # usually an unset variable, and it would disable deduplication
        raise UsageError("the value is empty", "omit it, or pass a value", parameter="request_id")
    return {key: value for key, value in document.items() if value is not None}


async def _parse_graph(document: dict[str, Any], name: str, resolver: DependencyResolver) -> Graph:
    with _error_context(name):
        document = _validate_object(document, Graph.__struct_fields__)
        documents = _index_tasks(document.pop("tasks", None))
    tasks = {}
    for key, task in documents.items():
        with _error_context(f"{name}, task {key!r}"):
            tasks[key] = _parse_task(task)
    with _error_context(name):
        graph = Graph(tasks, **document)
        await resolver.link_graph(graph)  # `submit` would not name the file in errors, or print notes
    return graph


def _index_tasks(tasks: object) -> dict[str, Any]:
    """Return a graph's tasks by key. In a list, each task may give its key as ``id``."""
    if isinstance(tasks, dict):
        return tasks
    if not isinstance(tasks, list):
        raise UsageError('"tasks" must be an object or a list', f'"tasks": {{"first": {_EXAMPLE}}}')
    by_key = {}
    for position, task in enumerate(tasks):
        ident = task.pop("id", None) if isinstance(task, dict) else None
        key = f"#{position}" if ident is None else str(ident)
        if key in by_key:
            raise UsageError(f"duplicate task id {key!r} in the graph", "rename one of them")
        by_key[key] = task
    return by_key


def _parse_task(document: object) -> Submission:
    fields = _validate_object(document, OPTIONS)
    if "kind" not in fields:
        raise UsageError("missing required field kind", f"a task such as {_EXAMPLE}")
    submission = Submission(**fields)
    validate_submission(submission)
    return submission
