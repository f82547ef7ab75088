"""Generates the SDK, command and settings references from their declarations.

As a Sphinx extension, it adds the full SDK and command references to the site. As ``scripts/reference``, it updates the
generated part of the committed pages, for readers of the repository. That must work without Sphinx.
"""

from __future__ import annotations

import inspect
import re
import shutil
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum
from importlib import import_module
from typing import TYPE_CHECKING, Any

import msgspec
import stubs
import typer.main

import raftctl
from raftctl.api.sync_client import BlockingAdministration, BlockingBlobs
from raftctl.cli.root import get_root
from raftd.app import cli as raftd_cli
from raftd.base.config import SETTINGS, NodeConfig
from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.spec.settings import Settings, describe_settings

if TYPE_CHECKING:
    from sphinx.application import Sphinx
    from sphinx.environment import BuildEnvironment

PUBLIC_OBJECTS = {
    **{f"raftctl.{name}": getattr(raftctl, name) for name in raftctl.__all__},
    "raftctl.api.sync_client.BlockingAdministration": BlockingAdministration,
    "raftctl.api.sync_client.BlockingBlobs": BlockingBlobs,
}

CLASS_PAGES = {
    raftctl.RaftExecutor: "RaftExecutor",
    raftctl.Pool: "Pool",
    raftctl.Future: "Future",
    raftctl.Client: "Client",
    BlockingAdministration: "Client.admin",
    BlockingBlobs: "Client.blobs",
    raftctl.AsyncClient: "AsyncClient",
    raftctl.LocalCluster: "LocalCluster",
}
"""The classes that have their own page, and its title."""

TASK_MODULES = (
    "raftctl.checkpoint",
    "raftd.tasks.registry",
    "raftd.tasks.context",
    "raftd.tasks.testing",
)
"""The public modules for code that runs in a task."""

Pages = dict[str, Iterable[str]]
"""reStructuredText blocks by page title."""


def heading(title: str, underline: str) -> str:
    return f"{title}\n{underline * len(title)}"


def public_members(cls: type) -> list[str]:
    """Return the enum members, methods and properties that this project defines for a class, in source order."""
    kinds = (Enum, property, classmethod, staticmethod)
    # An exception links to its base class instead of repeating the inherited members.
    bases = [cls] if issubclass(cls, BaseException) else reversed(cls.__mro__)
    names = [
        name
        for base in bases
        if base.__module__.startswith(("raftd.", "raftctl."))
        for name, member in vars(base).items()
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, kinds))
    ]
    return list(dict.fromkeys(names))


def sdk_pages() -> Pages:
    pages = defaultdict(list, {title: [] for title in CLASS_PAGES.values()})
    for name, value in PUBLIC_OBJECTS.items():
        short_name = name.rpartition(".")[2]
        if not inspect.isclass(value):
            pages["Data types"].append(f".. py:data:: {short_name}\n   :value: {value}")
            continue
        # For a class that is exported under another name, autodoc would print only "alias of ...".
        value.__name__ = value.__qualname__ = short_name
        members = public_members(value)
        options = f"\n   :undoc-members:\n   :members: {', '.join(members)}" if members else ""
        if issubclass(value, BaseException):
            pages["Exceptions"].append(f".. autoexception:: {name}\n   :show-inheritance:{options}")
        else:
            pages[CLASS_PAGES.get(value, "Data types")].append(f".. autoclass:: {name}{options}")
    return {
        title: [".. currentmodule:: raftctl", ".. highlight:: python", *blocks]
        for title, blocks in pages.items()
    }


def make_context(command: Any, name: str, parent: Any = None) -> Any:
    return command.context_class(command, parent, name, terminal_width=80)


def subcommand_contexts(context: Any) -> Iterator[Any]:
    """Yield a context for each visible subcommand."""
    group = context.command
    for name in group.list_commands(context) if hasattr(group, "list_commands") else ():
        command = group.get_command(context, name)
        if not command.hidden:
            yield make_context(command, name, context)


def render_help(context: Any) -> str:
    return f"::\n\n{textwrap.indent(context.get_help(), '   ')}"


def render_command(context: Any) -> Iterator[str]:
    """Render a command's help, followed by a section for each subcommand."""
    yield render_help(context)
    for child in subcommand_contexts(context):
        yield heading(child.command_path, "-")
        yield from render_command(child)


def command_pages() -> Pages:
    root = make_context(get_root(), "raftctl")
    contexts = sorted(subcommand_contexts(root), key=lambda context: context.command_path)
    contexts.append(make_context(typer.main.get_command(raftd_cli.app), "raftd"))
    return {
        "raftctl": [render_help(root)],
        **{context.command_path: render_command(context) for context in contexts},
    }


SECTIONS = {
    "docs/reference/api": ("Full reference", sdk_pages),
    "docs/reference/cli": ("Command reference", command_pages),
}
"""For each hand-written parent page, the heading to append and the pages to list under it."""


def page_name(title: str) -> str:
    return re.sub(r"\W", "-", title.lower())


def write_pages(app: Sphinx) -> None:
    directory = app.srcdir / "docs/reference/generated"
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir()
    for _, get_pages in SECTIONS.values():
        for title, blocks in get_pages().items():
            text = "\n\n".join([heading(title, "="), *blocks])
            (directory / f"{page_name(title)}.rst").write_text(f"{text}\n", encoding="utf-8")


def link_pages(app: Sphinx, page: str, source: list[str]) -> None:
    if page in SECTIONS:
        section_title, get_pages = SECTIONS[page]
        entries = "\n".join(f"generated/{page_name(title)}" for title in get_pages())
        source[0] = GENERATED_PART.sub("", source[0])  # it only summarizes these pages
        source[0] += f"\n## {section_title}\n\n```{{toctree}}\n:maxdepth: 1\n\n{entries}\n```\n"


def check_public_names(app: Sphinx, env: BuildEnvironment) -> None:
    """Warn about public names that are not on the site, because autodoc skips some objects silently."""
    from sphinx.util import logging

    expected = set(PUBLIC_OBJECTS)
    for name, value in PUBLIC_OBJECTS.items():
        if inspect.isclass(value):
            expected.update(f"{name}.{member}" for member in public_members(value))
    for name in sorted(expected - env.domains.python_domain.objects.keys()):
        logging.getLogger(__name__).warning("%s is missing from the SDK reference", name)


def repair_signature(
    app: Sphinx, kind: str, name: str, value: Any, options: Any, signature: str | None, returns: str | None
) -> tuple[str, str | None] | None:
    """Rewrite the parts of a signature that are not valid Python, which Sphinx cannot format."""
    if not signature:
        return None
    signature = re.sub(r"<(?:[^<>]|<\w+>)+>", "...", signature)  # defaults such as <factory>
    signature = re.sub(r"(args|kwargs): ~typing\.~P\b", r"\1: P.\1", signature)  # ParamSpec
    return signature.replace("[~P]", "P"), returns


def join_field_names(app: Sphinx, kind: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    """Render ``first, last: ...`` as ``first/last``, because Sphinx would take ``first,`` for a type."""
    field = re.compile(r"^:(ivar|param) [^:]+:")
    lines[:] = [field.sub(lambda match: match[0].replace(", ", "/"), line) for line in lines]


def setup(app: Sphinx) -> None:
    app.connect("builder-inited", write_pages)
    app.connect("source-read", link_pages)
    app.connect("autodoc-process-signature", repair_signature)
    app.connect("autodoc-process-docstring", join_field_names)
    app.connect("env-check-consistency", check_public_names)


# --- the committed pages ----------------------------------------------------------------------------------------------


def table_row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def render_table(header: tuple[str, ...], rows: Iterable[str]) -> str:
    return "\n".join([table_row(*header), "|---" * len(header) + "|", *rows])


def cluster_setting_rows() -> Iterator[str]:
    for name, description in describe_settings().items():
        default, limits = getattr(Settings(), name), SETTING_RANGES[name]
        if isinstance(default, Enum):
            choices = " or ".join(choice.name.lower() for choice in type(default))
            yield table_row(f"`{name}`", default.name.lower(), choices, description)
            continue
        values = f"{limits.minimum:,} to {limits.maximum:,}"
        if limits.up_only or limits.down_only:
            values += f"; can only be {'raised' if limits.up_only else 'lowered'}"
        yield table_row(f"`{name}`", f"{default:,}", values, description)


def node_setting_rows() -> Iterator[str]:
    defaults = {field.name: field.default for field in msgspec.structs.fields(NodeConfig)}
    for name, setting in SETTINGS.items():
        # The help describes the defaults that depend on the machine, and omits those that are zero or empty.
        description, _, default = setting.help.partition(" [default: ")
        if not default and setting.type in (int, bool):
            default = str(defaults[name]).lower()
        default, values = (group_digits(text) for text in (default.removesuffix("]"), setting.syntax[1]))
        yield table_row(f"`{name}`, `{setting.option}`", default, values, description)


def group_digits(text: str) -> str:
    return re.sub(r"(?<!\S)\d+(?!\S)", lambda number: f"{int(number[0]):,}", text)


def render_settings() -> Iterator[str]:
    yield "## Cluster settings"
    yield render_table(("Setting", "Default", "Values", "Description"), cluster_setting_rows())
    yield "## Node settings"
    yield render_table(("Key and flag", "Default", "Values", "Description"), node_setting_rows())


def render_stub(title: str, module: str, name: str) -> Iterator[str]:
    """Render a section with an object's signatures and links to its source files."""
    value = getattr(import_module(module), name)
    stub = stubs.describe(module, name, public_members(value) if inspect.isclass(value) else [])
    yield f"### {title}"
    yield "Source: " + ", ".join(f"[{path}](../../{path})" for path in stub.paths)
    yield f"```python\n{stub.text}\n```"


def render_api() -> Iterator[str]:
    sections: dict[str, list[tuple[str, str, str]]] = {
        "Clients": [(title, cls.__module__, cls.__name__) for cls, title in CLASS_PAGES.items()],
        "Data types": [],
        "Exceptions": [],
    }
    for name in raftctl.__all__:
        value = getattr(raftctl, name)
        if value not in CLASS_PAGES and name != "__version__":
            is_error = inspect.isclass(value) and issubclass(value, BaseException)
            sections["Exceptions" if is_error else "Data types"].append((name, "raftctl", name))
    for module in TASK_MODULES:
        sections[module] = [(name, module, name) for name in import_module(module).__all__]
    yield "Contents: " + ", ".join(
        f"[{title}](#{title.lower().replace('.', '').replace(' ', '-')})" for title in sections
    )
    for title, entries in sections.items():
        yield f"## {title}"
        for entry in entries:
            yield from render_stub(*entry)


COMMITTED_PAGES = {"docs/reference/api.md": render_api, "docs/reference/settings.md": render_settings}

START_MARKER = "<!-- Generated by scripts/reference. Edit the declarations in the source code instead. -->"
END_MARKER = "<!-- End of the generated part. -->"
GENERATED_PART = re.compile(f"{re.escape(START_MARKER)}.*{re.escape(END_MARKER)}", re.DOTALL)


def main(arguments: list[str]) -> int:
    """Update the committed pages, or report the outdated ones."""
    if arguments not in ([], ["--check"]):
        print("usage: scripts/reference [--check]", file=sys.stderr)
        return 2
    status = 0
    for name, render in COMMITTED_PAGES.items():
        path = stubs.ROOT / name
        text = path.read_text(encoding="utf-8")
        if (old := GENERATED_PART.search(text)) is None:
            sys.exit(f"{name} lacks a marker; restore these lines:\n{START_MARKER}\n{END_MARKER}")
        new = "\n\n".join([START_MARKER, *render(), END_MARKER])
        if not arguments:
            path.write_text(text.replace(old[0], new), encoding="utf-8")
        elif new != old[0]:
            print(f"outdated: {name}; update with scripts/reference", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
