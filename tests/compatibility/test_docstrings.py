"""Public docstrings name the version that added each feature, and the values of string fields."""

import inspect
import re
from collections.abc import Collection, Iterable, Iterator

import pytest

import raftctl
from raftd.raft.types import Role
from raftd.scheduler.state.model.nodes import Eligibility, Health, NodeRole
from raftd.scheduler.state.replies import ClusterChange, JobChange, NodeChange, TaskChange
from tests.compatibility import surface
from tests.compatibility.generate.inventories import public_api
from tests.compatibility.inventory import Inventory
from tests.compatibility.releases import RELEASES


def find_entry(declaration: object, name: str) -> str:
    """Return the description of an argument or attribute, or "" if it has none."""
    docstring = inspect.getdoc(declaration) or ""
    if isinstance(declaration, type):
        member = getattr(declaration, name, None)
        if isinstance(member, property) or inspect.isroutine(member):
            return inspect.getdoc(member) or ""
        docstring += f"\n{inspect.getdoc(inspect.getattr_static(declaration, '__init__'))}"
    entry = re.search(rf"^ {{4}}(\w+, )*{name}(, \w+)*: .*(\n {{8}}.*)*", docstring, re.MULTILINE)
    return entry[0] if entry else ""


def declared_names(facts: Collection[str]) -> set[str]:
    """Return the attributes (``.name``), positional parameters (``#0 is name``) and keywords among these facts."""
    return {match[1] for fact in facts if (match := re.fullmatch(r"(?:\.|#\d+ is )?([a-z]\w*)", fact))}


def find_additions(old: Inventory, new: Inventory) -> Iterator[tuple[str, str]]:
    """Yield the name and documentation of each public class, function, attribute and argument that `new` adds."""
    exports = surface.public_objects()
    for name, declaration in surface.public_declarations():
        if name in old:
            for added in sorted(declared_names(new[name]) - declared_names(old[name])):
                yield f"{name}.{added}", find_entry(declaration, added)
        elif name in new and name in exports:
            yield name, inspect.getdoc(declaration) or ""


def test_signatures_name_public_types_without_a_module() -> None:
    """``help`` prints annotations as they are written, such as ``m.Task``."""
    qualified = re.compile(rf"(?<!concurrent\.futures)\.({'|'.join(raftctl.__all__)})\b")
    for name, declaration in surface.public_declarations():
        for annotation in inspect.get_annotations(declaration).values():
            assert not (isinstance(annotation, str) and qualified.search(annotation)), name


@pytest.mark.ci
def test_additions_name_their_version() -> None:
    apis = {str(release): release.load("api") for release in RELEASES}
    old: Inventory = apis["1.0.0"]
    unmarked = {}
    for version, new in [*apis.items(), (raftctl.__version__, public_api())]:
        if version.startswith("1.0."):
            continue
        major, minor, *_ = version.split(".")
        marker = f"New in {major}.{minor}."
        for name, text in find_additions(old, new):
            if marker not in " ".join(text.split()):
                unmarked[name] = marker
        old = new
    assert not unmarked, f"add these sentences to the docstrings: {unmarked}"


@pytest.mark.parametrize(
    ("cls", "field", "values"),
    [
        (raftctl.NodeRow, "health", Health.__members__),
        (raftctl.NodeRow, "eligibility", Eligibility.__members__),
        (raftctl.NodeRow, "role", NodeRole.__members__),
        (raftctl.NodeRow, "raft_role", Role),
        (raftctl.FreeNodeRow, "role", NodeRole.__members__),
        (raftctl.Event, "type", [*TaskChange, *NodeChange, *ClusterChange]),
        (raftctl.Event, "type", [f"job_{change}" for change in JobChange]),
    ],
)
def test_string_field_lists_its_values(cls: type, field: str, values: Iterable[str]) -> None:
    documented = re.findall(r"``(\w+)``", find_entry(cls, field))
    assert {value.lower() for value in values} <= set(documented)
