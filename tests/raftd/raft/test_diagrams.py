"""The diagrams in docs/internals/raft.md are up to date and valid."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from raftd.raft.progress import ProgressEvent
from raftd.raft.types import ROLE_CHANGES, Role
from tests.raftd.raft import diagrams


def extract_text(svg: str) -> str:
    return " ".join(element.text or "" for element in ElementTree.fromstring(svg).iter())


def test_diagrams_are_up_to_date() -> None:
    assert diagrams.find_stale() == [], "update with scripts/draw"


def test_missing_and_outdated_diagrams_are_stale(tmp_path: Path) -> None:
    for name, draw in diagrams.DIAGRAMS.items():
        (tmp_path / name).write_text(draw(), encoding="utf-8")
    assert diagrams.find_stale(tmp_path) == []

    outdated, missing = list(diagrams.DIAGRAMS)[:2]
    (tmp_path / outdated).write_text("", encoding="utf-8")
    (tmp_path / missing).unlink()
    assert diagrams.find_stale(tmp_path) == [outdated, missing]


def test_command_exit_codes(capsys: pytest.CaptureFixture[str]) -> None:
    assert diagrams.main(["--check"]) == 0
    assert diagrams.main(["--paint"]) == 2
    assert "usage" in capsys.readouterr().err


def test_role_diagram_shows_every_transition() -> None:
    text = extract_text(diagrams.draw_roles())
    assert all(event in text for event in ROLE_CHANGES)
    assert all(role in text for role in Role)


def test_progress_diagram_shows_every_transition() -> None:
    text = extract_text(diagrams.draw_progress())
    assert all(event in text for event in ProgressEvent)


def test_undrawn_ready_field_raises(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Remove the lane that draws `Ready.messages`.
    monkeypatch.setattr(diagrams, "LANES", diagrams.LANES[1:])
    with pytest.raises(ValueError, match="messages"):
        diagrams.draw_ready()


def test_unknown_scenario_command_raises() -> None:
    with pytest.raises(ValueError, match="election must contain"):
        diagrams.scenario_steps("election", "propose 1 y")
