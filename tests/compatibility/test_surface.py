"""The public surface changes only deliberately, is self-contained, and suffices for the guides and plug-ins."""

import re
from collections.abc import Iterator
from typing import Any, Unpack, get_args, get_origin, get_type_hints

import pytest

import raftctl
from raftctl.discovery.endpoints import Endpoints
from raftd.spec.arrays import ArrayRange
from tests.compatibility import inventory, surface
from tests.support import ROOT, repository_files

PUBLIC = surface.public_objects()
CLASSES = {value.__name__: value for value in PUBLIC.values() if isinstance(value, type)}
PRIVATE_ERRORS = {error.__name__ for error in surface.error_classes()} - CLASSES.keys()

OPAQUE_TYPES = {"cluster": Endpoints, "array": ArrayRange, "each": ArrayRange}
"""The parsed form of a parameter, by its name. Users pass plain values, and never create or inspect these types."""

USER_FILES = (
    "README.md",
    "contrib/**/*.md",
    "contrib/**/*.py",
    "docs/deployment/*.md",
    "docs/examples/**/*.py",
    "docs/getting-started/*.md",
    "docs/guide/*.md",
    "docs/reference/*.md",
)
RAFT_TEACHING_EXAMPLE = ROOT / "docs/examples/key_value.py"

RECEIVERS = {
    "client": raftctl.Client,
    "client.admin": CLASSES["BlockingAdministration"],
    "client.blobs": CLASSES["BlockingBlobs"],
    "ctx": CLASSES["TaskContext"],
}
"""The conventional variable names in user code, and their classes."""


def classes_in(annotation: Any) -> Iterator[type]:
    """Yield this project's classes that an annotation mentions, at any depth."""
    origin = get_origin(annotation) or annotation
    if origin is Unpack:  # callers pass the keywords, and never name their TypedDict
        annotation = list(get_type_hints(*get_args(annotation)).values())
    if isinstance(origin, type) and inventory.is_ours(origin):
        yield origin
    for argument in annotation if isinstance(annotation, list) else get_args(annotation):
        yield from classes_in(argument)


def find_private_names(text: str) -> set[str]:
    """Return the private or nonexistent names that Python code or Markdown uses."""
    # Collect `raftctl.Name`, `import module` and `from module import name`, and drop the public ones.
    names = {f"raftctl:{name}" for name in re.findall(r"\braftctl\.([A-Z]\w*)", text)}
    names.update(re.findall(r"\bimport (raft(?:d|ctl)\b[\w.]*)", text))
    for module, imported in re.findall(r"\bfrom (raft(?:d|ctl)\b[\w.]*) import (\([^)]*|[\w, ]+)", text):
        exporter = "raftctl" if module == "raftd.errors" else module
        names.update(f"{exporter}:{name}" for name in re.findall(r"(\w+)(?: as \w+)?", imported))
    names -= {*PUBLIC, *surface.MODULES, "raftctl:checkpoint"}  # a module that users import by name

    # Add each attribute access, such as `client.x` or `self._client.x`, that is not public in its class.
    for receiver, cls in RECEIVERS.items():
        used = set(re.findall(rf"(?<!raftctl\.)\b_?{re.escape(receiver)}\.(\w+)", text))
        names.update(f"{receiver}.{name}" for name in used.difference(inventory.attributes(cls)))
    return names | PRIVATE_ERRORS.intersection(re.findall(r"\w+", text))


def test_surface_matches_snapshot() -> None:
    hint = "if the change is deliberate, run: python -m tests.compatibility.surface"
    assert surface.describe() == surface.SNAPSHOT.read_text(), hint


def test_public_annotations_use_only_public_types() -> None:
    private_types = set()
    for name, declaration in surface.public_declarations():
        hints = get_type_hints(declaration, localns={"TaskFiles": CLASSES["TaskFiles"]})  # imported lazily
        if isinstance(declaration, type):
            hints = {field: hints.get(field) for field in inventory.attributes(declaration)}
        for key, annotation in hints.items():
            allowed = [*PUBLIC.values(), OPAQUE_TYPES.get(key)]
            private_types |= {
                (name, key, cls.__name__) for cls in classes_in(annotation) if cls not in allowed
            }
    assert not private_types


def test_public_docstrings_mention_only_exported_errors() -> None:
    private_errors = PRIVATE_ERRORS | {"CliError", "UsageError"}
    for name, declaration in surface.public_declarations():
        identifiers = set(re.findall(r"\w+", declaration.__doc__ or ""))
        assert not identifiers & private_errors, name


def test_error_codes_are_unique() -> None:
    codes = [error.code for error in surface.error_classes()]
    assert sorted(codes) == sorted(set(codes))


@pytest.mark.static
def test_guides_examples_and_plugins_use_only_public_names() -> None:
    for path in repository_files(*USER_FILES):
        if path != RAFT_TEACHING_EXAMPLE:
            assert not find_private_names(path.read_text()), path


@pytest.mark.static
def test_python_reference_mentions_only_exported_classes() -> None:
    pages = repository_files("docs/reference/api.md", "docs/guide/python*.md")
    code = " ".join(span for page in pages for span in re.findall(r"`[^`\n]+`", page.read_text()))

    sources = repository_files(
        "raftctl/api/**/*.py",
        "raftctl/backends/**/*.py",
        "raftctl/calls/**/*.py",
        "raftctl/client/**/*.py",
        "raftctl/errors.py",
        "raftd/spec/*.py",
    )
    class_names = {name for path in sources for name in re.findall(r"(?m)^class (\w+)", path.read_text())}
    assert class_names.intersection(re.findall(r"\w+", code)) <= set(raftctl.__all__)


@pytest.mark.parametrize(
    "text",
    [
        "from raftctl import (\n    Client,\n    Endpoints,\n)",
        "from raftctl.client.models import Task",
        "import raftd.spec",
        "raftctl.ClusterView",
        "self._client._connection",
        "client.admin.add_member()",
        "It raises `TaskNotFound`.",
    ],
)
def test_private_name_is_detected(text: str) -> None:
    assert len(find_private_names(text)) == 1
