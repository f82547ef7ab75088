"""The Raft lab's Python engine, tested through the API that its front end calls."""

import importlib
import inspect
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import json

from docs.lab import run
from docs.lab.engine import Lab
from docs.lab.frames import describe_node
from docs.lab.lessons import LESSONS, RULES
from docs.lab.schema import View
from docs.lab.sentences import SECTIONS
from tests.raftd.raft.oracle import PROPERTIES
from tests.raftd.raft.scenario import Interpreter
from tests.support import EFFORT

ELECTED = "steps=campaign_1,step*16"


def call(lab: Lab, name: str, argument: object = "") -> View:
    return json.decode(lab.call(name, str(argument)), type=View)


def at_end(fragment: str) -> tuple[Lab, View]:
    lab = Lab()
    view = call(lab, "open", fragment)
    assert not view.error
    return lab, call(lab, "go", view.length)


def violated_properties(view: View) -> list[str]:
    return [each.name for each in view.frame.properties if each.violation]


@pytest.mark.parametrize("name", LESSONS)
def test_a_lesson_in_single_steps_ends_as_its_scenario_does(name: str) -> None:
    interpreter = Interpreter()
    for command in LESSONS[name].setup + LESSONS[name].commands:
        interpreter.run(command)
    _, view = at_end(f"lesson={name}&off=")
    assert view.frame.nodes == [describe_node(peer) for peer in interpreter.cluster.peers.values()]
    assert view.finished
    assert not violated_properties(view)


@pytest.mark.parametrize("name", RULES)
def test_a_rule_can_be_enabled_and_disabled_again(name: str) -> None:
    lab, view = at_end(f"lesson={name}")
    assert PROPERTIES[RULES[name].violates] in violated_properties(view)
    assert not violated_properties(call(lab, "off", ""))
    assert call(lab, "off", name).frame == view.frame


@pytest.mark.parametrize("name", LESSONS)
def test_a_lesson_plays_without_any_one_rule(name: str) -> None:
    for rule in RULES:
        assert at_end(f"lesson={name}&off={rule}")[1].finished


def test_the_lab_says_if_steps_do_not_fit_other_rules() -> None:
    lab, view = at_end("off=vote-once&steps=campaign_1,campaign_2,step*16")
    view = call(lab, "do", f"drop {view.frame.messages[-1].id}")  # only a second leader sends it
    changed = call(lab, "off", "")
    assert (changed.off, changed.length) == ([], view.length - 1)
    assert f"step {changed.length}" in changed.error


def test_the_function_of_a_step_is_shown_with_its_patch() -> None:
    lab, view = at_end("steps=campaign_1,step")
    real, patched = view.frame.function, call(lab, "off", "compare-logs").frame.function
    assert real is not None
    assert patched is not None
    assert real.source.startswith("def handle_request_vote(")
    assert "is_up_to_date" in real.source
    assert "granted = may_vote\n" in patched.source


def test_executed_lines_follow_the_branch_taken() -> None:
    def executed_source(fragment: str) -> str:
        frame = at_end(fragment)[1].frame
        assert frame.function
        lines = dict(enumerate(frame.function.source.splitlines(), frame.function.line))
        return "\n".join(lines[number] for number in frame.executed_lines)

    record_vote = "state.vote = message.sender"
    second_request = "steps=campaign_1,campaign_2,arrive_2,arrive_6"
    assert record_vote in executed_source("steps=campaign_1,step")
    assert record_vote not in executed_source(second_request)
    assert record_vote in executed_source(f"off=vote-once&{second_request}")


@pytest.mark.parametrize("lesson", ["lesson=election", "lesson=figure-8&off=own-term"])
@pytest.mark.parametrize(("position", "resumed"), [(21, 20), (20, 20), (5, 5)])
def test_resume_restores_the_rest_of_a_lesson(lesson: str, position: int, resumed: int) -> None:
    lab = Lab()
    assert not call(lab, "open", f"{lesson}&at=20").diverged
    call(lab, "do", "read 1")
    assert call(lab, "go", position).diverged
    assert call(lab, "resume") == call(Lab(), "open", f"{lesson}&at={resumed}")


def test_the_shortest_election_timer_runs_out() -> None:
    lab = Lab()
    before = call(lab, "open", "lesson=election").frame
    assert [node.ticks_left for node in before.nodes] == [10, 11, 12, 13, 14]
    after = call(lab, "next").frame
    assert after.timed_out == [1]
    assert [node.ticks_left for node in after.nodes[1:]] == [1, 2, 3, 4]
    assert not call(lab, "next").frame.timed_out


def test_history_lists_the_steps_before_the_current_one() -> None:
    lab = Lab()
    sentences = [call(lab, "next").frame.sentence for _ in range(9)]
    assert call(lab, "go", 9).history == sentences[3:8]
    assert call(lab, "go", 2).history == sentences[:1]
    assert call(lab, "go", 0).history == []


def test_a_commit_learned_from_a_denied_vote_is_flagged_as_an_extension() -> None:
    lab, _ = at_end("steps=step*17,submit_5,step*8,submit_5,campaign_1,step*16")
    assert "not in the paper" in call(lab, "go", 41).frame.sentence
    assert "not in the paper" not in call(lab, "next").frame.sentence


def test_lesson_names_and_lengths_stay_stable_for_shared_links() -> None:
    lengths = {
        "election": 35,
        "split-vote": 31,
        "cut-off": 39,
        "figure-7": 33,
        "figure-8": 65,
        "snapshot": 33,
        "members": 54,
        "compare-logs": 32,
        "vote-once": 17,
        "own-term": 69,
        "confirm-reads": 28,
    }
    assert {name: at_end(f"lesson={name}")[1].length for name in lengths} == lengths


def test_each_function_with_a_section_exists() -> None:
    for name in SECTIONS:
        module, function = name.split(".")
        assert f"def {function}(" in inspect.getsource(importlib.import_module(f"raftd.raft.{module}"))


@pytest.mark.parametrize(
    ("fragment", "expected"),
    [
        ("steps=campaign_1,drop_2", "The RequestVote from S1 to S3 is dropped by the network."),
        ("steps=campaign_1,sever_2_1,step", "because the link is down"),
        ("steps=campaign_1,sever_2_1,mend_1_2,step", "grants its vote"),
        ("steps=campaign_1,crash_2,step", "because S2 is down"),
        (
            "steps=campaign_1,campaign_2,arrive_2,arrive_6",
            "S3 denies its vote because it already voted for S1",
        ),
        ("steps=submit_1", "S1 rejects the request because it is not the leader"),
        (f"{ELECTED},submit_1,campaign_2,arrive_21", "its own log is more up-to-date"),
        (
            f"{ELECTED},submit_1,campaign_2,step",
            "S2 rejects the stale message because it is already in term 2",
        ),
        (f"{ELECTED},submit_1,drop_17,submit_1,arrive_21", "it has no entry 2 from term 1"),
        (f"{ELECTED},submit_1,step*5", "S1 counts 2 of 5 replicas"),
        (f"{ELECTED},submit_1,step*6", "S1 commits entry 2"),
        (f"{ELECTED},read_1,step*6", "S1 serves the read at index 1"),
        (f"{ELECTED},campaign_1", "does not start an election because it is the leader"),
        (f"{ELECTED},change_1_+6", "S1 appends entry 2 (Add S6)."),
        (f"{ELECTED},change_1_+2", "the change is invalid"),
        (f"{ELECTED},change_1_+6,change_1_-2", "earlier entries must be committed first"),
    ],
)
def test_the_sentence_says_what_has_happened(fragment: str, expected: str) -> None:
    assert expected in at_end(fragment)[1].frame.sentence


def test_a_new_member_gets_the_tables_from_a_snapshot() -> None:
    _, view = at_end(f"{ELECTED},submit_1*4,step*40,snapshot_1,change_1_+6,step*70")
    assert view.frame.nodes[5].snapshot == 5
    for node in view.frame.nodes:
        assert (node.executing, node.free) == ({"t2": "n2", "t3": "n3"}, ["n1"])


def test_a_student_can_go_back_after_the_core_has_stopped() -> None:
    lab, view = at_end(f"off=compare-logs&{ELECTED},isolate_5,submit_1,step*7,heal,campaign_5,step*9")
    assert view.frame.stopped
    assert "Go back" in call(lab, "next").error
    call(lab, "go", view.length - 1)
    assert not call(lab, "do", "crash 1").error


def test_a_leader_may_learn_of_a_commit_from_the_late_request_of_a_rival() -> None:
    arrivals = ",".join(f"arrive_{number}" for number in (28, 30, 29, 31, 34, 36, 23))
    _, view = at_end(f"{ELECTED},step*2,campaign_2,campaign_3,{arrivals}")
    assert (view.frame.nodes[2].role, view.frame.nodes[2].commit) == ("leader", 1)
    assert "not in the paper" in view.frame.sentence
    assert not view.frame.stopped


def test_long_play_has_a_short_url_and_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "MAX_STEPS", 50)
    lab = Lab()
    *_, view = (call(lab, "next") for _ in range(51))
    assert view.fragment == "steps=step*50&at=50"
    assert "at most 50 steps" in view.error


@pytest.mark.parametrize(
    "fragment",
    [
        "lesson=election&from=9999",
        *("x", "lesson", "at=0&at=0", "at=1", "at=-1", "at=²", "from=x", "lesson=../x", "off=x", "%ff=%00"),
        *("steps=voters_999", "steps=tick_99999", "steps=__init__", "steps=step%0A", "steps=crash_'"),
        *("steps=step*2001", "steps=step*", "steps=drop_1", "steps=crash_9", "steps=crash_1*2"),
        *("steps=restart_1", "steps=snapshot_1", "steps=sever_1_1", "steps=campaign_1*99"),
        pytest.param("&" * 100_000, id="long"),
        pytest.param("at=" + "9" * 5000, id="large"),
        pytest.param("lesson=\ud800", id="surrogate"),
        pytest.param(ELECTED + ",submit_1,step*8" * 60, id="entries"),
    ],
)
def test_an_invalid_url_is_rejected_and_changes_nothing(fragment: str) -> None:
    lab, before = at_end("steps=step")
    view = call(lab, "open", fragment)
    assert view.error.startswith("This link cannot be opened. ")
    assert (view.fragment, view.frame) == (before.fragment, before.frame)


PIECES = ("steps=", "&at=", "&off=", "&from=", "&lesson=", "election", "step", "crash_", "*", ",", "1", "%")


@given(st.lists(st.sampled_from(PIECES) | st.text(max_size=3), max_size=8).map("".join))
def test_any_url_gets_a_response(fragment: str) -> None:
    assert call(Lab(), "open", fragment).frame.nodes


def random_call(random: Random, view: View) -> tuple[str, object]:
    leaders = [node.id for node in view.frame.nodes if node.role == "leader"]
    node, other = random.randint(1, 6), random.randint(1, 6)
    leader = random.choice(leaders or [node])
    message = random.choice([packet.id for packet in view.frame.messages] or [1])
    commands = [
        f"{name} {node}" for name in ("campaign", "crash", "restart", "restart", "snapshot", "isolate")
    ]
    commands += [f"submit {leader}", f"read {leader}", f"change {leader} {random.choice('+-')}{node}"]
    commands += [f"sever {node} {other}", f"mend {node} {other}", "heal", f"drop {message}"]
    calls: dict[tuple[str, object], int] = {
        ("next", ""): 50,
        ("do", f"arrive {message}"): 20,
        ("do", random.choice(commands)): 27,
        ("go", max(0, view.position - random.randrange(10))): 2,
        ("off", ",".join(random.sample(list(RULES), random.randint(0, 4)))): 1,
    }
    return random.choices(list(calls), list(calls.values()))[0]


@settings(max_examples=15 * EFFORT)
@given(st.sampled_from(["", *LESSONS]), st.integers())
def test_random_play_is_safe_and_its_link_restores_it(lesson: str, seed: int) -> None:
    random = Random(seed)
    lab, view = at_end(f"lesson={lesson}")
    view = call(lab, "go", random.randint(0, view.length))
    for _ in range(150):
        view = call(lab, *random_call(random, view))
        assert view.off or not (violated_properties(view) or view.frame.stopped), view.fragment
    assert call(Lab(), "open", view.fragment) == call(lab, "go", view.position)
