"""Public docstrings name public types plainly, and list the values of string fields."""

import inspect
import re
from collections.abc import Iterable

import pytest

import raftctl
from raftd.raft.types import Role
from raftd.scheduler.state.model.nodes import Eligibility, Health, NodeRole
from raftd.scheduler.state.replies import ClusterChange, JobChange, NodeChange, TaskChange
from tests.compatibility import surface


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


def test_signatures_name_public_types_without_a_module() -> None:
    """``help`` prints annotations as they are written, such as ``m.Task``."""
    qualified = re.compile(rf"(?<!concurrent\.futures)\.({'|'.join(raftctl.__all__)})\b")
    for name, declaration in surface.public_declarations():
        for annotation in inspect.get_annotations(declaration).values():
            assert not (isinstance(annotation, str) and qualified.search(annotation)), name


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
