"""Each lesson shows what it claims. ``tests/raftd/raft/test_scenarios.py`` runs them with all rules enabled."""

import pytest
from msgspec import json

from docs.lab.engine import Lab
from docs.lab.lessons import LESSONS, RULES, SCENARIO_DIR, Lesson, parse
from docs.lab.schema import Frame, View
from tests.raftd.raft.oracle import PROPERTIES


def final_frame(fragment: str) -> Frame:
    lab = Lab()
    view = json.decode(lab.call("open", fragment), type=View)
    assert not view.error
    return json.decode(lab.call("go", str(view.length)), type=View).frame


def violated_properties(frame: Frame) -> dict[str, list[int]]:
    return {prop.name: prop.nodes for prop in frame.properties if prop.violation}


def test_scenario_comments_become_lesson_text() -> None:
    text = (
        "# T\n\n# Question: a\n# b?\n\n# Answer: c\n\nvoters 1\n\n# d\ntick\n    an effect\nheal\n# e\nstep\n"
    )
    assert parse("x", text) == Lesson(
        "x", "T", "a b?", "c", [], ["voters 1"], ["tick", "heal", "step"], ["d", "d", "e"]
    )


def test_every_scenario_file_has_lesson() -> None:
    assert {file.stem for file in SCENARIO_DIR.glob("*.txt")} == set(LESSONS)


@pytest.mark.parametrize(
    ("name", "nodes"),
    [
        ("compare-logs", [1, 2, 3, 4, 5]),
        ("vote-once", [1, 5]),
        ("own-term", [1, 2, 3, 5]),
        ("confirm-reads", [1]),
    ],
)
def test_solution_violates_safety_only_with_rule_disabled(name: str, nodes: list[int]) -> None:
    assert violated_properties(final_frame(f"lesson={name}"))[PROPERTIES[RULES[name].violates]] == nodes
    safe = final_frame(f"lesson={name}&off=")
    assert not violated_properties(safe)
    assert not safe.stopped


def test_free_play_can_lose_committed_entry_from_earlier_term() -> None:
    steps = ",".join(["campaign 1", "step*25", "submit 1", *LESSONS["own-term"].commands[1:]])
    assert list(violated_properties(final_frame(f"off=own-term&steps={steps}"))) == [
        "Leader Completeness",
        "State Machine Safety",
    ]


def test_figure_8_loses_committed_entry_without_own_term_rule() -> None:
    assert "Leader Completeness" in violated_properties(final_frame("lesson=figure-8&off=own-term"))


def test_figure_8_keeps_entry_if_last_message_is_delivered() -> None:
    assert [node.log[1].term for node in final_frame("lesson=figure-8").nodes] == [3] * 5
    last = LESSONS["figure-8"].commands.index("sever 1 3")
    assert f"at step {last}," in LESSONS["figure-8"].answer
    frame = final_frame(f"lesson=figure-8&from={last}&steps=step,campaign_5,step*11")
    assert frame.nodes[4].role == "follower"
    assert [node.log[1].term for node in frame.nodes[:3]] == [2] * 3


@pytest.mark.parametrize("name", LESSONS)
def test_lesson_plays_with_all_rules_disabled(name: str) -> None:
    """Disabling rules changes the traffic, but the messages that a lesson refers to must still exist."""
    assert final_frame(f"lesson={name}&off={','.join(RULES)}").sentence
