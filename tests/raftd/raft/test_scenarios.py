"""Every scenario in ``scenarios/`` and every lab lesson matches its recorded transcript.

``UPDATE_SCENARIOS=1 scripts/test tests/raftd/raft/test_scenarios.py`` rewrites the transcripts. Review the diff.
"""

import os
from pathlib import Path

import pytest

from docs.lab import lessons
from tests.raftd.raft.scenario import command_lines, transcript
from tests.support import repository_files

SCENARIOS = repository_files("tests/raftd/raft/scenarios/**/*.txt") + sorted(
    lessons.SCENARIO_DIR.glob("*.txt")
)
UPDATE = bool(os.environ.get("UPDATE_SCENARIOS"))


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_each_scenario_has_the_recorded_effects(file: Path) -> None:
    written = file.read_text(encoding="utf-8")
    now = transcript(written)
    if UPDATE:
        file.write_text(now, encoding="utf-8")
    else:
        assert now.splitlines() == written.splitlines()


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_each_scenario_begins_with_a_description(file: Path) -> None:
    first = next(command_lines(file.read_text(encoding="utf-8")))
    assert first.startswith("# ")


def test_a_transcript_replaces_the_recorded_effects() -> None:
    assert transcript("# x\nvoters 1\nelect 1\n    1 lost\nshow\n") == (
        "# x\nvoters 1\nelect 1\n    1 won the election: leader in term 1\nshow\n"
        "    1: leader in term 1, commit 1, terms: 1\n"
    )


def test_an_unknown_command_is_an_error() -> None:
    with pytest.raises(AttributeError, match="_do_elevate"):
        transcript("elevate 1\n")
