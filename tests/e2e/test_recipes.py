"""The recipes in docs/guide/recipes.md, except the sample sheet and Snakemake, which tests/external covers.

test_shared_server.py covers the shared GPU server.

`recipe` yields a section's files and commands. `replay_steps` creates the files, runs the commands against the cluster
named "default", and checks their output, in which "..." matches any lines.
"""

import gzip
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftctl import Client, Submission, Task
from tests.support import ROOT
from tests.support.doc_examples import Command, parse_steps, recipe, replay_steps
from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import wait_until


def write_script(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.requires("make")
def test_make_recipe_runs_each_rule_as_task(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    """The recipe's Makefile compresses a.fq, b.fq and c.fq."""
    cluster = make_cluster(size=1, name="default")
    for sample in "abc":
        (tmp_path / f"{sample}.fq").write_text(sample)

    replay_steps(recipe("make"), cluster.home, tmp_path)

    contents = [gzip.decompress(path.read_bytes()) for path in sorted(tmp_path.glob("*.gz"))]
    assert contents == [b"a", b"b", b"c"]
    assert [task["state"] for task in cluster.tasks()] == ["succeeded"] * 3


def test_cron_recipe_prevents_overlap_and_duplicate_manual_runs(
    make_cluster: ClusterFactory, tmp_path: Path
) -> None:
    """The recipe schedules backup.sh as t1, runs it manually at most once a day, and shows the runs and logs."""
    # Two slots would allow an overlap. The script records one, and fails in scheduled runs only.
    cluster = make_cluster(1, "--slots", "2", name="default")
    script = """
        mkdir lock || touch overlap
        sleep 1
        rmdir lock
        if [ -n "$RAFTD_SCHEDULED_AT" ]; then
            echo the disk is full >&2
            exit 1
        fi
        echo once >> manual_run
    """
    write_script(tmp_path / "backup.sh", script)

    # Fire every second, and pin the date so that the test can run across midnight.
    schedule, manual_run, runs, logs = (
        replace(step, line=step.line.replace("30 2 * * *", "* * * * * *").replace("%F", "today"))
        for step in recipe("Nightly cron job")
        if isinstance(step, Command)
    )

    replay_steps([schedule, manual_run, manual_run], cluster.home, tmp_path)
    failed = wait_until(
        lambda: cluster.tasks("--name", "backup", "--state", "failed"), timeout_s=60, what="a run has failed"
    )
    assert "the disk is full" in failed[0]["reason"]

    cluster.run("cancel", "t1")  # the name would also cancel an open run
    cluster.run("cluster", "wait", "--for", "idle")
    replay_steps([runs, replace(logs, output="the disk is full\n")], cluster.home, tmp_path)
    assert (tmp_path / "manual_run").read_text() == "once\n"
    assert not (tmp_path / "overlap").exists()


def test_notification_recipe_mails_the_owner(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(size=1)
    script, command = recipe("A notification for every failure")
    assert isinstance(command, Command)
    replay_steps([script], cluster.home, tmp_path)
    write_script(tmp_path / "mail", 'echo "$* $(cat)" >> mails')
    (mails := tmp_path / "mails").touch()
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = cluster.environment | {"PATH": path, "RAFTCTL_CLUSTER": cluster.name}

    with (
        Client(cluster.endpoints()) as client,
        subprocess.Popen(
            ["sh", "-c", command.line], cwd=tmp_path, env=env, start_new_session=True
        ) as process,
    ):

        def run(program: str) -> Task:
            return client.wait(client.submit(Submission("shell", ["sh", "-c", program])))[0]

        def is_following() -> bool:
            run("false")
            return bool(mails.read_text())

        try:
            wait_until(is_following, timeout_s=120, what="the stream to start")
            succeeded, failed = run("true"), run("exit 7")
            wait_until(lambda: "exit status 7" in mails.read_text(), timeout_s=120, what="the mail")
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert f"{failed.task_id} failed -- {failed.owner}@example.org" in mails.read_text()
    assert f"{succeeded.task_id} " not in mails.read_text()


def test_email_recipe_reports_failures(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recipe sends one mail when the job "conv" finishes, and one when a scheduled backup.sh fails."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    cluster = make_cluster(size=1, name="default")
    # A fake `mail -s SUBJECT`, which writes the message to SUBJECT.mail.
    write_script(tmp_path / "mail", 'cat > "$2.part" && mv "$2.part" "$2.mail"')
    write_script(tmp_path / "backup.sh", "echo the disk is full >&2; exit 1")

    job = Command("raftctl run -dq --name conv --array 1-3 test {} != 2", output="j1\n")
    replay_steps([job, *recipe("Email notifications")], cluster.home, tmp_path)
    wait_until(lambda: len(list(tmp_path.glob("*.mail"))) == 2, timeout_s=120, what="both mails")
    assert "2 succeeded, 1 failed" in (tmp_path / "conv.mail").read_text()
    assert "the disk is full" in (tmp_path / "backup.mail").read_text()
    assert cluster.tasks("--state", "scheduled")[0]["schedule"]["last_run_state"] == "failed"


def test_unfinished_tasks_rerun_with_corrected_command(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    """With one slot, a succeeds, b fails, c hangs and d stays queued."""
    cluster = make_cluster(1, "--slots", "1", name="default")
    script = """
        case $1 in
            b) exit 1;;
            c) touch hangs; exec sleep 600;;
        esac
    """
    write_script(tmp_path / "convert.sh", script)
    job = Command("raftctl run -dq --name conv --each file=a,b,c,d ./convert.sh {file}", output="j1\n")
    replay_steps([job], cluster.home, tmp_path)
    wait_until((tmp_path / "hangs").exists, timeout_s=60, what="the third task")

    # The guide cancels the job, and sorts each unsuccessful task's file into FILE.sorted.
    for name in "abcd":
        (tmp_path / name).touch()
    section = parse_steps(ROOT / "docs/guide/tasks.md", "Correcting a job")
    replay_steps(
        [Command(step.line, output="...\n") for step in section if isinstance(step, Command)],
        cluster.home,
        tmp_path,
    )
    assert sorted(path.stem for path in tmp_path.glob("*.sorted")) == ["b", "c", "d"]


def test_accounting_recipe_sums_hours_and_counts_incomplete_rows(
    make_cluster: ClusterFactory, tmp_path: Path
) -> None:
    cluster = make_cluster(size=1, name="default")
    cluster.run("run", "true")
    replay_steps(recipe("Slot hours and GPU hours per owner"), cluster.home, tmp_path)

    rows = "owner,total_slot_time_ms,requested_slots,requested_gpus\na,3600000,4,0.5\na,1800000,1,0\na,,1,1\nb,0,1,0"
    report = subprocess.check_output([sys.executable, tmp_path / "usage.py"], input=rows, text=True)
    assert [line.split() for line in report.splitlines()[1:]] == [
        ["a", "4.50", "0.50", "1"],
        ["b", "0.00", "0.00", "0"],
    ]


def test_small_files_recipe_returns_each_file_separately(
    make_cluster: ClusterFactory, tmp_path: Path
) -> None:
    cluster = make_cluster(3, name="default")
    (tmp_path / "in").mkdir()
    contents = {f"{number:03}.txt": b"%04d" % number for number in range(30)}
    for name, content in contents.items():
        (tmp_path / "in" / name).write_bytes(content)

    replay_steps(recipe("Many small files"), cluster.home, tmp_path)

    assert {path.stem: gzip.decompress(path.read_bytes()) for path in tmp_path.glob("out/in/*")} == contents
