"""The lessons, and the safety rules that a student can disable.

A lesson is a scenario (see ``tests.raftd.raft.scenario``) in ``scenarios/``. Its first three comments are the title,
question and answer. Each later comment narrates the commands below it. Commands before the first narration set up the
cluster and are not shown.

Each rule has a solution: a lesson of the same name that violates a safety property. The transcript in its file is
recorded with the rule enabled.
"""

from itertools import groupby
from pathlib import Path

from msgspec import Struct

from tests.raftd.raft.scenario import command_lines

SCENARIO_DIR = Path(__file__).parent / "scenarios"


class Rule(Struct):
    """A Raft safety rule that can be disabled."""

    name: str
    title: str
    mutant: str  # the name of its patch in ``tests.verification.mutants``
    violates: str  # the property that its solution violates: a key of ``tests.raftd.raft.oracle.PROPERTIES``


class Lesson(Struct):
    """A lesson or a solution."""

    name: str
    title: str
    question: str
    answer: str
    off: list[str]  # disabled rules; only a solution has one
    setup: list[str]
    commands: list[str]
    narrations: list[str]  # one for each command


RULES = {
    rule.name: rule
    for rule in (
        Rule(
            "compare-logs",
            "Compare logs before voting",
            "vote without comparing the logs",
            "LeaderCompleteness",
        ),
        Rule("vote-once", "Vote once per term", "vote twice in a term", "ElectionSafety"),
        Rule(
            "own-term",
            "Commit only current-term entries",
            "commit entries of earlier terms by counting",
            "LeaderCompleteness",
        ),
        Rule(
            "confirm-reads",
            "Confirm leadership for reads",
            "confirm reads without a quorum",
            "LinearizableReads",
        ),
    )
}


def parse(name: str, text: str) -> Lesson:
    """Parse a scenario as a lesson."""
    comments: list[str] = []
    commands: list[list[str]] = []
    for is_comment, lines in groupby(command_lines(text), key=lambda line: line.startswith("#")):
        if is_comment:
            comments.append(" ".join(line.removeprefix("# ") for line in lines))
        else:
            commands.append([line.removeprefix("quietly ") for line in lines if line])
    title, question, answer, *narrations = comments
    _, _, setup, *parts = commands
    return Lesson(
        name,
        title,
        question.removeprefix("Question: "),
        answer.removeprefix("Answer: "),
        off=[name] if name in RULES else [],
        setup=setup,
        commands=[command for part in parts for command in part],
        narrations=[narration for narration, part in zip(narrations, parts, strict=True) for _ in part],
    )


LESSONS = {
    name: parse(name, (SCENARIO_DIR / f"{name}.txt").read_text(encoding="utf-8"))
    for name in ("election", "split-vote", "cut-off", "figure-7", "figure-8", "snapshot", "members", *RULES)
}
"""The lessons in course order, followed by the solutions."""
