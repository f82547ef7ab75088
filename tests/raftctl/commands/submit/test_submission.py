"""Parsing submissions from options and files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftctl.client.models import Condition, Dependency
from raftctl.client.options.option_parsers import parse_array
from raftctl.client.reads.dependencies import DependencyResolver
from raftctl.client.submission import Graph, Submission
from raftctl.client.wire import Edge
from raftctl.commands.submit import submission_file
from raftctl.errors import CliError
from raftd.errors import InvalidRequest
from raftd.spec.arrays import ArrayRange

NO_CLIENT: Any = None


async def load_file(path: str) -> list[Submission] | Graph:
    """Parse a file that refers to earlier work only by id, so that no client is needed."""
    return await submission_file.load_submissions(path, DependencyResolver(NO_CLIENT), timeout_s=None)


def write_file(path: Path, text: str) -> str:
    file = path / "work.json"
    file.write_text(text, encoding="utf-8")
    return str(file)


async def test_json_values_keep_their_spelling(tmp_path: Path) -> None:
    values = "[false, 1.10, 1e-3]"
    text = f"""{{"kind": "noop", "args": {values}, "env": {{"B": true}}, "delay": 1e1}}
               {{"kind": "noop", "args": ["{{}}"], "each": {values}}}"""
    expected = ["false", "1.10", "1e-3"]
    assert await load_file(write_file(tmp_path, text)) == [
        Submission("noop", expected, env={"B": "true"}, delay=10),
        Submission("noop", ["{}"], each=expected),
    ]


@pytest.mark.parametrize(
    "text",
    [
        '[{"kind": "noop"}, {"kind": "sleep", "args": ["1"]}]',
        '{"kind": "noop"}\n\n{"kind": "sleep", "args": ["1"]}\n',
    ],
)
async def test_json_array_and_json_lines_are_equivalent(tmp_path: Path, text: str) -> None:
    submissions = await load_file(write_file(tmp_path, text))
    assert submissions == [Submission(kind="noop"), Submission(kind="sleep", args=("1",))]


@pytest.mark.parametrize(
    "tasks",
    [
        {"a": {"kind": "noop"}, "b": {"kind": "noop", "after": "a"}},
        [{"id": "a", "kind": "noop"}, {"id": "b", "kind": "noop", "after": ["a"]}],
    ],
)
async def test_graph_file_equals_the_python_graph(tmp_path: Path, tasks: object) -> None:
    text = json.dumps({"name": "pair", "max_failures": 2, "tasks": tasks})
    expected = Graph({"a": Submission("noop"), "b": Submission("noop", after="a")}, "pair", max_failures=2)
    assert await load_file(write_file(tmp_path, text)) == expected


@pytest.mark.parametrize("key", ["t1", "j20", "t1-t3"])
def test_graph_key_must_not_shadow_an_id(key: str) -> None:
    with pytest.raises(InvalidRequest, match=f"invalid graph key '{key}'"):
        Graph({key: Submission("noop"), "next": Submission("noop", after=key)})


@pytest.mark.parametrize("key", ["1", "t", "t1-weighted"])
async def test_graph_key_may_resemble_an_id(key: str) -> None:
    graph = Graph({key: Submission("noop"), "next": Submission("noop", after=key)})

    _, dependent = await DependencyResolver(NO_CLIENT).link_graph(graph)

    assert dependent.after == (Edge(position=0, condition=Condition.OK),)


async def test_graph_keys_resolve_to_positions() -> None:
    """The keys "a" and "a:v2" become positions 0 and 1, written ``#N`` in inputs. Task ids are kept."""
    last = Submission("noop", after=["a,t9:any", "a:v2"], inputs=["a:model.bin", "a:v2:x", "a", "t17:a:b"])
    graph = Graph({"a": Submission("noop"), "a:v2": Submission("noop"), "last": last})

    *_, task = await DependencyResolver(NO_CLIENT).link_graph(graph)
    assert task.after == (Edge(position=0, condition=Condition.ANY), Edge(position=1, condition=Condition.OK))
    assert task.submission.after == (Dependency("t9", Condition.ANY),)
    assert task.submission.inputs == ("#0:model.bin", "#1:x", "#0", "t17:a:b")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no submission"),
        ("[]", "contains no submission"),
        ("{", "is not valid JSON"),
        ('{"kind": "noop"}\n{"kind": "noop"}\n{"kind": noop}', "work.json is not valid JSON: .* in line 3"),
        ("3", "work.json, submission 1: expected object, got int"),
        ('{"args": ["1"]}', "missing required field kind"),
        ('{"kind": "noop"}\n{"kind": 3}', "work.json, submission 2, key kind"),
        ('{"kind": "noop", "arg": []}', "unknown key 'arg'"),
        ('{"kind": "noop", "args": "1"}', "key args"),
        ('{"kind": "noop", "retries": true}', "key retries"),
        ('{"kind": "noop", "env": 1}', "key env"),
        ('{"kind": "noop", "delay": "soon"}', "submission 1, key delay: invalid duration 'soon'"),
        ('{"kind": "noop", "after": ["t1:maybe"]}', "key after"),
        ('{"kind": "noop", "array": "9-0"}', "key array"),
        ('{"tasks": []}', "at least one task"),
        ('{"tasks": [{"kind": "noop"}], "job": 1}', "work.json: unknown key 'job'"),
        (
            '{"tasks": [{"id": "a", "kind": "noop", "after": [2]}]}',
            "task 'a': task id 2 not found in the graph",
        ),
        ('{"tasks": [{"kind": "noop", "id": "a"}, {"kind": "noop", "id": "a"}]}', "duplicate task id"),
    ],
)
async def test_file_errors_include_location(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(CliError, match=message):
        await load_file(write_file(tmp_path, text))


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
def test_parse_array_accepts_ranges_lists_and_limits(text: str, expected: ArrayRange) -> None:
    assert parse_array(text) == expected


@pytest.mark.parametrize(
    "text", ["", "a", "3-1", "1,,2", "1-9:0", "1-", "0-9%", "0-9%0", "0-9%x", "0-99999999999,5", "-1", "1.5"]
)
def test_parse_array_rejects_invalid_syntax(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_array(text)


@pytest.mark.parametrize(
    ("each", "expected"),
    [
        pytest.param({"a": [1, 2], "b": "x,y"}, ["1x", "1y", "2x", "2y"], id="dict"),
        pytest.param([{"a": 1, "b": "x"}, {"b": "y", "a": 2}], ["1x", "2y"], id="rows"),
        pytest.param(["a=1,2", "1..3"], ["a=1,2", "1..3"], id="list"),
        pytest.param('v="1..2",1..2,"a,""b"', ["1..2", "1", "2", 'a,"b'], id="string"),
    ],
)
def test_each_accepts_dicts_rows_lists_and_strings(each: Any, expected: list[str]) -> None:
    """`expected` has each task's values, concatenated. List items and quoted values are not expanded."""
    sweep = Submission("noop", each=each).each
    assert sweep is not None
    rows = [sweep.values_at(index) for index in sweep.indexes]
    for row, expected_text in zip(rows, expected, strict=True):
        assert "".join(value.text for value in row) == expected_text


@pytest.mark.parametrize("each", ['"a"', "[]", '{"lr": 1}', '[{"a": 1}, {"b": 1}]', '"f=*.bam"'])
async def test_invalid_each_value_is_rejected(tmp_path: Path, each: str) -> None:
    with pytest.raises(CliError, match="each"):
        await load_file(write_file(tmp_path, f'{{"kind": "noop", "each": {each}}}'))
