"""Generates the reference of the SDK from its docstrings, with griffe2md."""

import re
import sys
from functools import cache
from pathlib import Path

import griffe
from griffe2md import ConfigDict, prepare_context, prepare_env

ROOT = Path(__file__).parent.parent
OUT = ROOT / "docs" / "reference.md"

HEAD = """# Reference of the SDK

[sdk.md](sdk.md) explains the SDK with examples. This page has every class and method, made from their docstrings by
`scripts/gen_reference`. Arguments whose names end with `_s`, `_ms` and `_bytes` are seconds, milliseconds and bytes.
"""

PARTS = {
    "Clients": (
        "raftctl.client.executor.RaftExecutor",
        "raftctl.client.sync_client.Client",
        "raftctl.client.async_client.AsyncClient",
        "raftctl.client.calls.futures.Future",
        "raftctl.cluster.local_cluster.LocalCluster",
    ),
    "What you submit": (
        "raftctl.client.models.Submission",
        "raftd.scheduler.model.ArraySpec",
        "raftd.scheduler.model.Backoff",
        "raftctl.client.models.Dependency",
        "raftctl.client.models.Graph",
        "raftctl.client.models.GraphTask",
        "raftctl.client.models.GraphEdge",
    ),
    "What you get": (
        "raftctl.client.models.Accepted",
        "raftctl.client.models.Task",
        "raftctl.client.models.TaskState",
        "raftctl.client.models.Attempt",
        "raftctl.client.models.AttemptOutcome",
        "raftctl.client.models.Job",
        "raftctl.client.models.Status",
        "raftctl.client.models.LogChunk",
    ),
}

TITLES = {"BlockingCalls": "Further methods of Client", "ArraySpec": "`ArrayRange`"}


TEMPLATES = prepare_env()


@cache
def module(name: str) -> griffe.Module:
    """Return what griffe finds in one module. Loading whole packages would take several seconds."""
    path = ROOT / (name.replace(".", "/") + ".py")
    return griffe.visit(name, path, path.read_text(encoding="utf-8"), docstring_parser="google")


def definition(name: str) -> griffe.Object:
    """Return the class with this full name."""
    parent, _, own = name.rpartition(".")
    found: griffe.Object = module(parent)[own]
    return found


def text_of(found: griffe.Object) -> str:
    """Return the documentation of one class in Markdown."""
    config = ConfigDict(
        docstring_style="google",
        heading_level=3,
        filters=["!^_"],
        inherited_members=False,
        show_bases=False,
        show_docstring_functions=False,
        show_root_full_path=False,
        show_root_members_full_path=False,
        show_object_full_path=False,
        show_if_no_docstring=False,  # a class describes its attributes in its own docstring
        show_signature_annotations=True,
        summary=False,
    )
    text = TEMPLATES.get_template("class.md.jinja").render(prepare_context(found, config))
    text = re.sub(r"\[([^\[\]]+)\]\(#[^)]*\)", r"\1", text)  # links to headings that this page does not have
    text = re.sub(r"<code>(.*?)</code>", lambda code: f"`{code[1]}`".replace("\\", ""), text)
    for old, new in TITLES.items():
        text = text.replace(f"`{old}`", new, 1)
    return re.sub(r"(?<!`)``(?!`)", "`", text).strip()


def reference() -> str:
    """Return the whole page."""
    parts = [HEAD.strip()]
    for title, names in PARTS.items():
        parts += [f"## {title}", *(text_of(definition(name)) for name in names)]
    lines = "\n\n".join(parts).splitlines()
    return re.sub(r"\n{3,}", "\n\n", "\n".join(line.rstrip() for line in lines)) + "\n"


if __name__ == "__main__":
    made = reference()
    if "--check" in sys.argv:
        if OUT.read_text(encoding="utf-8") != made:
            sys.exit("docs/reference.md does not match the docstrings; try: scripts/gen_reference")
    else:
        OUT.write_text(made, encoding="utf-8")
