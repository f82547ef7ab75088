"""Every task and job selector works in every command."""

import json
from typing import Any, NamedTuple

import pytest

from raftd.errors import ExitCode
from tests.raftctl.harness.shell import Shell


class Resolution(NamedTuple):
    """What a selector resolves to in commands that accept tasks, tasks and jobs, or jobs."""

    tasks: str
    both: str
    jobs: str


MEANINGS = {
    "t2": Resolution("t2", "t2", "j1"),
    "j1": Resolution("t2 t3", "j1", "j1"),
    "2": Resolution("t2", "t2", "j2"),
    "t1-t3": Resolution("t1 t2 t3", "t1 t2 t3", "t1 j1"),
    "j1-2": Resolution("t2 t3 t5 t6", "j1 j2", "j1 j2"),
    "solo": Resolution("t1", "t1", "t1"),
    "map": Resolution("t2 t3", "j1", "j1"),
    "last": Resolution("t5 t6", "j2", "j2"),
    "t1,map,t4,solo": Resolution("t1 t2 t3 t4", "t1 j1 t4", "t1 j1 t4"),
    "t1,map:any": Resolution("t4", "t4", "t4"),  # the name of t4
}
TASKS_OF = {"j1": "t2 t3", "j2": "t5 t6"}


@pytest.fixture(autouse=True)
def _work(shell: Shell) -> None:
    """Submit the tasks t1 and t4 and the jobs of `TASKS_OF`. None of them starts."""
    for words in ("--name solo", "--name map --array 1-2", "--name t1,map:any", "--array 1-2"):
        assert shell("submit", "noop", "--delay", "1h", *words.split()).code == 0


def printed_ids(shell: Shell, line: str) -> str:
    """Return the ids that a command line prints with ``-o name``."""
    return " ".join(shell(*line.split(), "-o", "name").out.split())


def values(shell: Shell, line: str) -> list[Any]:
    """Return the objects that a command line prints with ``-o json``."""
    value = shell(*line.split(), "-o", "json").value
    return value if isinstance(value, list) else [value]


def changed_tasks(shell: Shell, line: str) -> str:
    """Return the tasks whose changes ``events`` prints."""
    lines = shell(*line.split(), "-o", "json").out.splitlines()
    return " ".join(sorted({json.loads(one)["task_id"] for one in lines} - {None}))


@pytest.mark.ci
def test_every_word_works_in_every_command(shell: Shell) -> None:
    for word, meant in MEANINGS.items():
        assert printed_ids(shell, f"task priority {word} 5") == meant.both, word
    shell("cancel", "all")
    for word, meant in MEANINGS.items():
        for command in ("task info", "task list", "wait"):
            assert printed_ids(shell, f"{command} {word}") == meant.tasks, (command, word)
        explained = values(shell, f"task explain {word}")
        assert " ".join(one["task_id"] for one in explained) == meant.tasks, word
        assert changed_tasks(shell, f"events --task {word}") == meant.tasks, word
        assert printed_ids(shell, f"cancel {word}") == meant.both, word
        assert printed_ids(shell, f"job info {word}") == meant.jobs, word
        of_jobs = " ".join(TASKS_OF.get(ident, ident) for ident in meant.jobs.split())
        assert printed_ids(shell, f"job wait {word}") == of_jobs, word
        assert changed_tasks(shell, f"events --job {word}") == of_jobs, word


def test_the_other_commands_take_lists_of_ids_and_names(shell: Shell) -> None:
    shell("cancel", "all")
    assert [line.split()[0] for line in shell("logs", "solo,t4").err.splitlines()] == ["t1", "t4"]
    assert shell("result", "map,t4").err.startswith("error: t2 and 2 other tasks have no result")
    assert values(shell, "task purge t4,last")[0]["purged"] >= 3
    assert printed_ids(shell, "task list") == "t1 t2 t3"
    assert [one["id"] for one in values(shell, "retry solo,map")] == ["t1", "j1"]


def test_job_cancel_cancels_only_what_is_named(shell: Shell) -> None:
    assert shell("job", "cancel", "t2").out == "t2 cancelled\n"
    assert printed_ids(shell, "job cancel 2,solo") == "j2 t1"
    assert printed_ids(shell, "task list --state pending") == "t3 t4"


@pytest.mark.parametrize(
    ("line", "jobs"),
    [
        ("job cancel 1", "j1"),
        ("job cancel --timeout 30 1,2", "j1 j2"),
        ("job --timeout 30 cancel -- 1-2", "j1 j2"),
        ("job cancel last", "j2"),
    ],
)
def test_job_aliases_read_bare_numbers_as_jobs(shell: Shell, line: str, jobs: str) -> None:
    assert shell("-q", *line.split()).out.split() == jobs.split()
    assert shell(*line.replace("cancel", "wait").split()).code == ExitCode.TASK_FAILED
    assert printed_ids(shell, "task list t1 t4 --state pending") == "t1 t4"


@pytest.mark.parametrize("selector", ["all", "--mine", "--all-owners"])
def test_job_cancel_rejects_selecting_everything(shell: Shell, selector: str) -> None:
    assert shell("job", "cancel", selector).code == ExitCode.USAGE
    assert printed_ids(shell, "task list --state cancelled") == ""


def test_a_wrong_word_changes_nothing(shell: Shell) -> None:
    for word in ("", "t1,", "t1-j2", "j2-j1"):
        assert shell("cancel", "t4", word).code == ExitCode.USAGE, word
    assert shell("cancel", "t1,mop").err.startswith("error: task or job 'mop' not found\n")
    assert printed_ids(shell, "task list --state cancelled") == ""


def test_the_options_of_a_list_select_among_the_named_tasks(shell: Shell) -> None:
    shell("cancel", "t1,t3")
    assert printed_ids(shell, "task list t4,j1,t1,t2 --state pending") == "t2 t4"
    assert printed_ids(shell, "task list t4,j1,t1 --limit 2") == "t3 t4"
    assert printed_ids(shell, "task list t4,j1,t1 --name solo") == "t1"


def test_a_wait_prints_one_summary_for_each_task_and_job(shell: Shell) -> None:
    shell("cancel", "t1,j1")
    ran = shell("wait", "t1,j1")
    assert ran.code == ExitCode.TASK_FAILED
    assert sorted(line.partition(":")[0] for line in ran.out.splitlines()) == ["j1 finished", "t1 cancelled"]
    late = shell("wait", "t4", "j2", "--timeout", "10ms")
    assert late.code == ExitCode.WAIT_TIMED_OUT
    assert "t4 and 1 more are still in the cluster" in late.err


def test_a_wait_says_if_the_records_of_some_tasks_are_gone(shell: Shell) -> None:
    shell("cancel", "j1")
    shell("task", "purge", "t2")
    ran = shell("wait", "j1", "-o", "name")
    assert (ran.code, ran.out) == (ExitCode.TASK_FAILED, "t3\n")
    assert "only 1 of the 2 tasks of j1" in ran.err
