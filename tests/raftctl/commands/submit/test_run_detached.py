"""``run -d``, and selectors in ``--after``, ``--in`` and ``submit --file``."""

import io
import json
import sys
from pathlib import Path

import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Condition, Dependency
from raftctl.client.submission import Submission
from raftd.errors import ExitCode
from tests.raftctl.harness.shell import CommandResult, Shell


@pytest.fixture(autouse=True)
def sent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Submission]:
    """Record the submissions that commands send. Commands run in an empty directory with empty stdin."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
    submissions: list[Submission] = []
    submit_many = AsyncClient._submit_many

    async def recording(client: AsyncClient, batch: list[Submission], timeout_s: float | None) -> object:
        submissions.extend(batch)
        return await submit_many(client, batch, timeout_s)

    monkeypatch.setattr(AsyncClient, "_submit_many", recording)
    return submissions


def test_a_detached_program_gets_an_id_and_does_not_depend_on_its_command(
    shell: Shell, sent: list[Submission]
) -> None:
    assert shell("run", "-d", "ls", "-d") == CommandResult(0, "submitted t1\n", "")
    assert shell("run", "-qd", "--", "sort a | uniq") == CommandResult(0, "t2\n", "")
    job = shell("run", "--detach", "-o", "json", "--each", "n=1,2", "echo", "{n}").value
    assert (job["job_id"], job["task_ids"]) == ("j1", ["t3", "t4"])
    assert [one.args for one in sent] == [("ls", "-d"), ("sh", "-c", "sort a | uniq"), ("echo", "{n}")]
    assert not any(one.complete_output for one in sent)


def test_notes_say_what_a_detached_program_gets_and_returns(
    shell: Shell, sent: list[Submission], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"b\na\n")))
    assert shell("run", "-d", "--out", "sorted", "sort", "-o", "sorted").err.splitlines() == [
        "note: t1 consumed all of standard input; if it needs none: </dev/null",
        "to download its files when it finishes: raftctl result t1 --into DIR",
    ]
    assert sent[0].stdin == b"b\na\n"


def test_only_an_attached_program_needs_its_own_exit_code_for_failures_of_raftctl(
    shell: Shell, sent: list[Submission]
) -> None:
    for words in ("--cpus 0 true", "--nope true", "-o yaml true"):
        assert shell("run", "-d", *words.split()).code == ExitCode.USAGE
        assert shell("run", *words.split(), "-d").code == ExitCode.NOT_RUN
    assert shell("run", "-d", "--wait", "true").code == ExitCode.USAGE
    assert not sent
    assert "-d, --detach" in shell("run", "-h").out


def test_after_and_in_take_every_way_to_name_work(shell: Shell, sent: list[Submission]) -> None:
    shell("run", "-d", "--name", "map", "--out", "*", "--array", "1-2", "echo", "{}")
    shell("run", "-d", "--name", "a:b", "--out", "*", "true")
    after = ("map", "t1,t2:any", "a:b:any,last")
    inputs = ("map:*.csv", "a:b:c", "t1,last")
    ran = shell("run", "-d", *(f"--after={one}" for one in after), *(f"--in={one}" for one in inputs), "true")
    assert ran.code == 0, ran.err
    assert [f"{one.id}:{one.condition}" for one in sent[-1].after] == [
        *("j1:ok", "t1:any", "t2:any", "t3:any", "t3:ok")
    ]
    assert sent[-1].inputs == ("j1:*.csv", "t3:c", "t1", "t3")
    for option in ("--after=mpa", "--in=mpa:*.csv"):
        ran = shell("run", "-d", option, "true")
        assert (ran.code, ran.err.splitlines()[0]) == (3, "error: task or job 'mpa' not found")


def test_a_file_can_name_earlier_work(shell: Shell, sent: list[Submission]) -> None:
    shell("run", "-d", "--name", "map", "--out", "*", "true")
    Path("one.json").write_text('{"kind": "noop", "after": ["last:any"], "inputs": ["map:out"]}')
    assert shell("submit", "--file", "one.json").code == 0
    assert (sent[-1].after, sent[-1].inputs) == ((Dependency("t1", Condition.ANY),), ("t1:out",))
    tasks = [
        {"id": "first", "kind": "noop", "after": ["map"]},
        {"id": "second", "kind": "noop", "after": ["frist"]},
    ]
    Path("graph.json").write_text(json.dumps({"tasks": tasks}))
    error = "error: graph.json: graph task 'second': task or job 'frist' not found\n"
    assert shell("submit", "--file", "graph.json").err.startswith(error)
