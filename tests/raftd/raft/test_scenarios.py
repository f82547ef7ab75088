"""Every scenario in ``scenarios/`` and every lab lesson matches its recorded transcript.

``UPDATE_SCENARIOS=1 scripts/test tests/raftd/raft/test_scenarios.py`` rewrites the transcripts. Review the diff.
"""

import os
from pathlib import Path
from textwrap import dedent

import pytest

from docs.lab import lessons
from tests.raftd.raft.scenario import command_lines, transcript
from tests.support import repository_files

SCENARIOS = repository_files("tests/raftd/raft/scenarios/**/*.txt") + sorted(
    lessons.SCENARIO_DIR.glob("*.txt")
)
UPDATE = bool(os.environ.get("UPDATE_SCENARIOS"))


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_scenario_matches_transcript(file: Path) -> None:
    expected = file.read_text(encoding="utf-8")
    actual = transcript(expected)
    if UPDATE:
        file.write_text(actual, encoding="utf-8")
    else:
        assert actual.splitlines() == expected.splitlines()


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_scenario_starts_with_description(file: Path) -> None:
    first = next(command_lines(file.read_text(encoding="utf-8")))
    assert first.startswith("# ")


def test_transcript_replaces_recorded_effects() -> None:
    outdated = dedent("""\
        # x
        voters 1
        elect 1
            1 lost
        show
    """)
    assert transcript(outdated) == dedent("""\
        # x
        voters 1
        elect 1
            1 won the election: leader in term 1
        show
            1: leader in term 1, commit 1, terms: 1
    """)


def test_unknown_command_raises() -> None:
    with pytest.raises(AttributeError, match="_do_elevate"):
        transcript("elevate 1\n")
