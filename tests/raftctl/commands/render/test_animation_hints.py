"""``render`` makes one image, so its help leads to the guide's animation recipe."""

import pytest

from raftctl.cli import dispatch
from tests.support import ROOT
from tests.support.doc_examples import Command, parse_steps


def squeeze(text: str) -> str:
    """Remove line continuations and repeated whitespace."""
    return " ".join(text.replace("\\\n", "").split())


def read_recipe() -> list[str]:
    """Return the guide's commands that render and encode the frames."""
    steps = parse_steps(ROOT / "docs/guide/rendering.md", "Animations")
    return [squeeze(step.line) for step in steps if isinstance(step, Command)][:2]


def test_help_shows_the_recipe(capsys: pytest.CaptureFixture[str]) -> None:
    assert dispatch.run(["render", "--help"]) == 0
    text = squeeze(capsys.readouterr().out)
    assert [line for line in read_recipe() if line not in text] == []
