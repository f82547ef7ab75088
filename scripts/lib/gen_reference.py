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

OUT = Path(__file__).parents[2] / "docs" / "reference.md"
WIDTH = 120

HEAD = """# Reference of the SDK

[sdk.md](sdk.md) explains the SDK with examples. `scripts/gen_reference` makes this page from the docstrings. Names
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

CREATED_BY_USERS = (RaftExecutor, Client, LocalCluster)

VALUES = {
    "What you submit": "Submission ArrayRange Backoff Dependency Graph GraphTask GraphEdge",
    "What you get": "Accepted Task TaskState Needs Usage Attempt AttemptOutcome Job Status LogChunk",
}


def signature(name: str, function: Any) -> str:
    """Format the signature of a function or class, omitting ``self`` and module prefixes."""
    found = inspect.signature(function)
    parameters = [
        one.replace(annotation=Plain(one.annotation))
        for one in found.parameters.values()
        if one.name != "self"
    ]
    returned = found.empty if inspect.isclass(function) else Plain(found.return_annotation)
    text = str(found.replace(parameters=parameters, return_annotation=returned))
    text = re.sub(r"<(\w+\.\w+): '\w+'>", r"\1", text)  # enum members as defaults
    return f"**`{name}`**`{text}`"


class Plain:
    """An annotation whose repr is what users would write."""

    def __init__(self, annotation: object) -> None:
        self._text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)

    def __repr__(self) -> str:
        return re.sub(r"\b(?:[a-z_]+\.)+(?=[A-Z])", "", self._text).replace("ArraySpec", "ArrayRange")


def wrapped(text: str, indent: str, bullet: str = "") -> list[str]:
    """Wrap a paragraph or list item."""
    return textwrap.wrap(
        " ".join(text.replace("``", "`").split()),
        WIDTH,
        initial_indent=indent + bullet,
        subsequent_indent=indent + " " * len(bullet),
        break_long_words=False,
        break_on_hyphens=False,
    )


def described(documented: object, indent: str) -> Iterator[str]:
    """Render a docstring as Markdown: prose and examples, then a list of arguments and errors."""
    prose, items = "", list[str]()
    for paragraph in (inspect.getdoc(documented) or "").split("\n\n"):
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
            yield from wrapped(prose, indent)
            yield textwrap.indent(f"```python\n{textwrap.dedent(paragraph)}\n```", indent)
            prose = ""
    yield from wrapped(prose, indent)
    for item in items:
        yield from wrapped(item, indent, "- ")


def entry(head: str, documented: object, indent: str = "") -> Iterator[str]:
    """Render a list item with a signature and its docstring."""
    yield f"{indent}- {head}<br>"
    yield from described(documented, f"{indent}  ")


def members(cls: type, indent: str = "") -> Iterator[str]:
    """Render a class's public methods and properties in definition order."""
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items() if base.__module__.startswith("raft") else ():
            if name.startswith("_"):
                continue
            if isinstance(member, property):
                yield from wrapped(f"**`{name}`**: {inspect.getdoc(member)}", indent, "- ")
            elif inspect.isfunction(member) or isinstance(member, classmethod):
                yield from entry(signature(name, getattr(cls, name)), getattr(cls, name), indent)


def value(name: str) -> Iterator[str]:
    """Render a struct or enum and its members."""
    cls: type[Struct | Enum] = getattr(m, name)
    if issubclass(cls, Enum):
        yield from entry(f"**`{name}`**: {', '.join(f'`{one.name}`' for one in cls)}", cls)
    else:
        yield from entry(signature(name, cls), cls)
    yield from members(cls, "  ")


def reference() -> Iterator[str]:
    """Render the whole reference, line by line."""
    yield HEAD.strip()
    for title, cls in CLASSES.items():
        yield f"\n## `{title}`\n"
        yield from described(cls, "")
        yield ""
        if cls in CREATED_BY_USERS:
            yield from entry(signature(title, cls), vars(cls)["__init__"])
        yield from members(cls)
    for title, names in VALUES.items():
        yield f"\n## {title}\n"
        for name in names.split():
            yield from value(name)


if __name__ == "__main__":
    made = "\n".join(reference()) + "\n"
    if "--check" in sys.argv:
        if OUT.read_text(encoding="utf-8") != made:
            sys.exit("docs/reference.md does not match the docstrings; try: scripts/gen_reference")
    else:
        OUT.write_text(made, encoding="utf-8")
