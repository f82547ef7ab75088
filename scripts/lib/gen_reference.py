"""Generates the SDK reference from signatures and docstrings."""

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

from msgspec import Struct

from raftctl import Client, Future, LocalCluster, RaftExecutor
from raftctl.client import models as m
from raftctl.client.sync_client import BlockingAdministration

OUTPUT_PATH = Path(__file__).parents[2] / "docs/reference/api.md"
WIDTH = 120

PREAMBLE = """# Reference of the SDK

[sdk.md](../guide/python.md) has examples. `scripts/gen_reference` makes this page from the docstrings. Names
that end with `_s`, `_ms` and `_bytes` are seconds, milliseconds and bytes. `AsyncClient` has the methods of `Client`,
as coroutines and asynchronous generators. Import the classes and the errors from `raftctl`.
"""

CLASSES = {
    "RaftExecutor": RaftExecutor,
    "Client": Client,
    "client.admin": BlockingAdministration,
    "Future": Future,
    "LocalCluster": LocalCluster,
}
"""Classes with their own section, by heading."""

PUBLIC_CONSTRUCTORS = (RaftExecutor, Client, LocalCluster)

MODELS = {
    "What you submit": "Submission ArrayRange Backoff Dependency Graph GraphTask GraphEdge",
    "What you get": "Accepted Task TaskState Needs Usage Attempt AttemptOutcome Job Status LogChunk",
}


def format_signature(name: str, function: Any) -> str:
    """Format the signature of a function or class, omitting ``self`` and module prefixes."""
    signature = inspect.signature(function)
    parameters = [
        parameter.replace(annotation=PlainAnnotation(parameter.annotation))
        for parameter in signature.parameters.values()
        if parameter.name != "self"
    ]
    return_annotation = (
        signature.empty if inspect.isclass(function) else PlainAnnotation(signature.return_annotation)
    )
    text = str(signature.replace(parameters=parameters, return_annotation=return_annotation))
    text = re.sub(r"<(\w+\.\w+): '\w+'>", r"\1", text)  # enum members as defaults
    return f"**`{name}`**`{text}`"


class PlainAnnotation:
    """An annotation whose repr is what users would write."""

    def __init__(self, annotation: object) -> None:
        self._text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)

    def __repr__(self) -> str:
        return re.sub(r"\b(?:[a-z_]+\.)+(?=[A-Z])", "", self._text).replace("ArraySpec", "ArrayRange")


def wrap(text: str, indent: str, bullet: str = "") -> list[str]:
    """Wrap a paragraph or list item."""
    return textwrap.wrap(
        " ".join(text.replace("``", "`").split()),
        WIDTH,
        initial_indent=indent + bullet,
        subsequent_indent=indent + " " * len(bullet),
        break_long_words=False,
        break_on_hyphens=False,
    )


def render_docstring(obj: object, indent: str) -> Iterator[str]:
    """Render a docstring as Markdown: prose and examples, then a list of arguments and errors."""
    prose, items = "", list[str]()
    for paragraph in (inspect.getdoc(obj) or "").replace("Example::\n\n", "").split("\n\n"):
        title, _, body = paragraph.partition(":\n")
        if title in ("Args", "Attributes", "Raises"):
            for item in re.split(r"\n(?=\S)", textwrap.dedent(body)):
                names, _, text = item.partition(": ")
                items.append(f"{'Raises ' if title == 'Raises' else ''}`{names}`: {text}")
        elif title == "Returns":
            items.append(f"Returns: {body}")
        elif not paragraph.startswith(" "):
            prose += f" {paragraph}"
        elif "\n" not in paragraph:
            prose += f" For example: `{paragraph.strip()}`."
        else:
            yield from wrap(prose, indent)
            yield textwrap.indent(f"```python\n{textwrap.dedent(paragraph)}\n```", indent)
            prose = ""
    yield from wrap(prose, indent)
    for item in items:
        yield from wrap(item, indent, "- ")


def render_entry(heading: str, obj: object, indent: str = "") -> Iterator[str]:
    """Render a list item with a signature and its docstring."""
    yield f"{indent}- {heading}<br>"
    yield from render_docstring(obj, f"{indent}  ")


def render_members(cls: type, indent: str = "") -> Iterator[str]:
    """Render a class's public methods and properties in definition order."""
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items() if base.__module__.startswith("raft") else ():
            if name.startswith("_"):
                continue
            if isinstance(member, property):
                yield from wrap(f"**`{name}`**: {inspect.getdoc(member)}", indent, "- ")
            elif inspect.isfunction(member) or isinstance(member, classmethod):
                yield from render_entry(
                    format_signature(name, getattr(cls, name)), getattr(cls, name), indent
                )


def render_model(name: str) -> Iterator[str]:
    """Render a struct or enum and its members."""
    cls: type[Struct | Enum] = getattr(m, name)
    if issubclass(cls, Enum):
        yield from render_entry(f"**`{name}`**: {', '.join(f'`{member.name}`' for member in cls)}", cls)
    else:
        yield from render_entry(format_signature(name, cls), cls)
    yield from render_members(cls, "  ")


def render_reference() -> Iterator[str]:
    """Render the whole reference, line by line."""
    yield PREAMBLE.strip()
    for title, cls in CLASSES.items():
        yield f"\n## `{title}`\n"
        yield from render_docstring(cls, "")
        yield ""
        if cls in PUBLIC_CONSTRUCTORS:
            yield from render_entry(format_signature(title, cls), vars(cls)["__init__"])
        yield from render_members(cls)
    for title, names in MODELS.items():
        yield f"\n## {title}\n"
        for name in names.split():
            yield from render_model(name)


if __name__ == "__main__":
    markdown = "\n".join(render_reference()) + "\n"
    if "--check" in sys.argv:
        if OUTPUT_PATH.read_text(encoding="utf-8") != markdown:
            sys.exit("docs/reference/api.md does not match the docstrings; try: scripts/gen_reference")
    else:
        OUTPUT_PATH.write_text(markdown, encoding="utf-8")
