"""The lessons, and the rules that a student can switch off.

A lesson is a scenario (see ``tests.raftd.raft.scenario``) in ``scenarios/``. Its first three comments are its title,
its question and its answer. Each later comment is the narration of the commands below it. The commands before the
first narration only prepare the cluster, so the lab does not show their steps.

The solution of a rule is a lesson with the name of that rule. Its file shows the effects with the rule switched on.
"""

from itertools import groupby
from pathlib import Path

from msgspec import Struct

from tests.raftd.raft.scenario import command_lines

FOLDER = Path(__file__).parent / "scenarios"


class Rule(Struct):
    """A rule of Raft that can be switched off."""

    name: str
    title: str
    mutant: str  # the name of its patch in ``tests.verification.mutants``
    breaks: str  # the property that its solution breaks: a key of ``tests.raftd.raft.oracle.PROPERTIES``


class Lesson(Struct):
    """A lesson or a solution."""

    name: str
    title: str
    question: str
    answer: str
    off: list[str]  # the rules that are switched off; only a solution has one
    setup: list[str]
    commands: list[str]
    narrations: list[str]  # one for each command


RULES = {
    rule.name: rule
    for rule in (
        Rule(
            "compare-logs", "Compare logs before voting", "vote without comparing the logs", "LeaderComplete"
        ),
        Rule("vote-once", "Vote once in a term", "vote twice in a term", "OneLeaderPerTerm"),
        Rule(
            "own-term",
            "Commit only entries of the own term",
            "commit entries of earlier terms by counting",
            "LeaderComplete",
        ),
        Rule("confirm-reads", "Confirm a read", "confirm reads without a quorum", "ReadFresh"),
    )
}


def parse(name: str, text: str) -> Lesson:
    """Return the lesson in the text of a scenario."""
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
    name: parse(name, (FOLDER / f"{name}.txt").read_text(encoding="utf-8"))
    for name in ("election", "split-vote", "cut-off", "figure-7", "figure-8", "snapshot", "members", *RULES)
}
"""The lessons in the order of a course, and then the solutions."""
