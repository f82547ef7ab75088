"""Parsing submissions from options and files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.client.models import Backoff, Condition, Dependency
from raftctl.client.submission import Graph, GraphEdge, Submission
from raftctl.commands.submit import option_values as typed
from raftctl.commands.submit import submission_file
from raftctl.commands.submit.dependencies import DependencyResolver
from raftctl.errors import CliError, UsageError
from raftd.spec.arrays import ArrayRange


async def from_file(path: str) -> list[Submission] | Graph:
    """Parse a file that refers to earlier work only by id, so that no client is needed."""
    no_client: Any = None
    return await submission_file.load_submissions(path, DependencyResolver(GlobalOptions(), no_client), None)


def write_file(path: Path, text: str) -> str:
    file = path / "work.json"
    file.write_text(text, encoding="utf-8")
    return str(file)


async def test_one_submission_with_everything_it_can_have(tmp_path: Path) -> None:
    document = {
        "kind": "sleep",
        "args": [2],
        "name": "nap",
        "env": {"A": 1},
        "stdin": "in",
        "priority": 3,
        "retries": 2,
        "backoff": "exp:1s..60s",
        "run_timeout": "5m",
        "queue_timeout": "1h",
        "delay": "10s",
        "after": ["t1", "j2:any"],
        "require": {"gpu": "yes"},
        "slots": 2,
        "array": "0-3",
        "max_failures": 1,
        "request_id": "mine",
    }
    found = await from_file(write_file(tmp_path, json.dumps(document)))
    assert found == [
        Submission(
            kind="sleep",
            args=("2",),
            stdin=b"in",
            env={"A": "1"},
            name="nap",
            priority=3,
            retries=2,
            backoff=Backoff(1_000, 60_000),
            run_timeout=300,
            queue_timeout=3_600,
            delay=10,
            after=(Dependency("t1"), Dependency("j2", Condition.ANY)),
            require={"gpu": "yes"},
            cpus=2,
            array=ArrayRange(0, 3, 1),
            request_id="mine",
        )
    ]


@pytest.mark.parametrize(
    "text",
    [
        '[{"kind": "noop"}, {"kind": "sleep", "args": ["1"]}]',
        '{"kind": "noop"}\n\n{"kind": "sleep", "args": ["1"]}\n',
    ],
)
async def test_a_list_and_lines_give_the_same_submissions(tmp_path: Path, text: str) -> None:
    found = await from_file(write_file(tmp_path, text))
    assert found == [Submission(kind="noop"), Submission(kind="sleep", args=("1",))]


async def test_the_tasks_of_a_graph_take_files_of_each_other(tmp_path: Path) -> None:
    first = {"id": "train", "kind": "noop", "outputs": ["model.bin"]}
    second = {"kind": "noop", "inputs": ["train:model.bin", "train", "t17:a:b", "j3:*"]}
    found = await from_file(write_file(tmp_path, json.dumps({"tasks": [first, second]})))
    assert isinstance(found, Graph)
    assert found.tasks[1].submission.inputs == ("#0:model.bin", "#0", "t17:a:b", "j3:*")
    assert found.tasks[1].after == ()


async def test_a_graph_names_its_own_tasks_and_others(tmp_path: Path) -> None:
    document = {
        "name": "diamond",
        "max_failures": 2,
        "tasks": [
            {"id": "top", "kind": "noop", "after": ["t9:any"]},
            {"id": "left", "kind": "noop", "after": ["top"]},
            {"id": "right", "kind": "noop", "after": ["top:any"]},
            {"kind": "noop", "after": ["left", "right"]},
        ],
    }
    found = await from_file(write_file(tmp_path, json.dumps(document)))
    assert isinstance(found, Graph)
    assert (found.name, found.max_failures) == ("diamond", 2)
    assert found.tasks[0].submission.after == (Dependency("t9", Condition.ANY),)
    assert [task.after for task in found.tasks] == [
        (),
        (GraphEdge(0),),
        (GraphEdge(0, Condition.ANY),),
        (GraphEdge(1), GraphEdge(2)),
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no submission"),
        ("[]", "contains no submission"),
        ("{", "is not valid JSON"),
        ('{"kind": "noop"}\n{"kind": "noop"}\n{"kind": noop}', "work.json is not valid JSON: .* in line 3"),
        ("3", "work.json, submission 1: expected object, got int"),
        ('{"args": ["1"]}', "missing required field kind"),
        ('{"kind": "noop"}\n{"kind": 3}', "work.json, submission 2, key kind: expected str, got int"),
        ('{"kind": "noop", "arg": []}', "unknown key 'arg'"),
        ('{"kind": "noop", "args": "1"}', "key args: expected array, got str"),
        ('{"kind": "noop", "retries": true}', "key retries: expected int, got bool"),
        ('{"kind": "noop", "env": []}', "key env: expected object, got array"),
        ('{"kind": "noop", "delay": "soon"}', "submission 1: invalid duration 'soon'"),
        ('{"kind": "noop", "after": ["t1:maybe"]}', "ok, any or failed"),
        ('{"kind": "noop", "array": "9-0"}', "invalid --array"),
        ('{"tasks": []}', "key tasks: expected array of length >= 1"),
        ('{"tasks": [{"kind": "noop"}], "job": 1}', "work.json: unknown key 'job'"),
        (
            '{"tasks": [{"id": "a", "kind": "noop", "after": [2]}]}',
            "task 'a': task id 2 not found in the graph",
        ),
        ('{"tasks": [{"kind": "noop", "id": "a"}, {"kind": "noop", "id": "a"}]}', "duplicate task id"),
    ],
)
async def test_errors_name_the_wrong_part_of_a_file(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(CliError, match=message):
        await from_file(write_file(tmp_path, text))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("7", ArrayRange(7, 7)),
        ("0-99", ArrayRange(0, 99)),
        ("4,8,15", ArrayRange(4, 4, extra_indexes=(8, 15))),
        ("1-9:2", ArrayRange.of(range(1, 10, 2))),
        ("0-99%4", ArrayRange(0, 99, max_running=4)),
        ("8,0-2,1-3,20-30:5%2", ArrayRange(0, 3, extra_indexes=(8, 20, 25, 30), max_running=2)),
        ("0-99999999999", ArrayRange(0, 99_999_999_999)),
    ],
)
def test_the_indexes_of_an_array(text: str, expected: ArrayRange) -> None:
    assert typed.parse_array(text, 0) == expected


@pytest.mark.parametrize(
    "text", ["", "a", "3-1", "1,,2", "1-9:0", "1-", "0-9%", "0-9%0", "0-9%x", "0-99999999999,5", "-1", "1.5"]
)
def test_other_text_is_refused_as_an_array(text: str) -> None:
    with pytest.raises(UsageError):
        typed.parse_array(text, 0)


async def test_a_file_can_list_the_indexes_of_an_array(tmp_path: Path) -> None:
    found = await from_file(write_file(tmp_path, '{"kind": "noop", "array": [4, 8, 15]}'))
    assert found == [Submission(kind="noop", array=ArrayRange.of([4, 8, 15]))]


async def test_a_file_can_list_the_values_of_an_array(tmp_path: Path) -> None:
    text = """{"kind": "noop", "each": {"lr": [0.1, 0.01]}, "max_running": 2, "max_failures": 1}
              {"kind": "noop", "each": ["a b.png", "c.png"]}"""
    assert await from_file(write_file(tmp_path, text)) == [
        Submission(kind="noop", array=ArrayRange.each({"lr": [0.1, 0.01]}, max_failures=1, max_running=2)),
        Submission(kind="noop", array=ArrayRange.each(["a b.png", "c.png"])),
    ]


@pytest.mark.parametrize("each", ['"a"', "[]", '{"lr": 1}', '[1], "array": 3'])
async def test_other_values_of_an_array_are_refused(tmp_path: Path, each: str) -> None:
    with pytest.raises(CliError, match="each"):
        await from_file(write_file(tmp_path, f'{{"kind": "noop", "each": {each}}}'))
