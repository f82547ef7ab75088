"""Replays ``docs/deployment/multi-node.md`` on several hosts."""

import asyncio
import re
import shutil
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.backups import BackupSource
from tests.support.deployment_guide import INITIAL_MEMBERS, PAGE, documented_commands, replay_commands
from tests.support.hosts import Host, network
from tests.support.process_cluster import wait_for_log
from tests.support.waiting import wait_until

OPERATIONS = ROOT / "docs/deployment/operations.md"
BACKUP = ROOT / "docs/deployment/backup.md"


def join(hosts: dict[str, Host], command: str, new: str) -> str:
    """Run a command on m1 that adds a host, follow its instructions on that host, and return its output."""
    adding = hosts["m1"].start(command)
    printed = wait_until(
        lambda: re.findall(r"^  (raftd .*)$", adding.text(), re.MULTILINE), 60, "the command"
    )
    shutil.copy2(hosts["m1"].home / f"{new}.join", hosts[new].home)
    hosts[new].start(f"exec {printed[0]}")
    assert adding.process.wait(60) == 0, adding.text()
    return adding.text()


@pytest.mark.hosts
def test_three_empty_machines_run_a_task_and_others_join(tmp_path: Path) -> None:
    with network(*INITIAL_MEMBERS, "m4", "laptop", "w1", directory=tmp_path) as hosts:
        settings, output = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        assert re.search(r"^m[123]$", output, re.MULTILINE), output

        (add,) = [line for _, line in documented_commands(PAGE, "Adding members") if "node add m4" in line]
        assert "voters: m1, m2, m3, m4" in join(hosts, f"{settings}; {add}", "m4")

        export = ("m1", "export RAFTCTL_JOIN_FILE=m1.join")
        *invite, (laptop, run) = documented_commands(PAGE, "Invitations")
        replay_commands(hosts, [export, *invite])
        assert re.search(r"^m[1234]$", hosts[laptop].run(run), re.MULTILINE)

        *start, show = documented_commands(PAGE, "Workers")
        replay_commands(hosts, [export, *start])
        wait_until(lambda: "w1" in replay_commands(hosts, [export, show])[1], 120, "the worker is listed")


@pytest.mark.hosts
def test_a_cluster_moves_to_other_machines_while_it_works(tmp_path: Path) -> None:
    with network(*INITIAL_MEMBERS, "m4", "m5", "m6", directory=tmp_path) as hosts:
        settings, _ = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        task_id = hosts["m1"].run(f"{settings}; raftctl submit -o name shell -- sleep 1").strip()
        *replacements, last = (
            line for _, line in documented_commands(OPERATIONS, "Migrating to new machines")
        )
        for line in replacements:
            join(hosts, line, line.split()[-1])
        hosts["m1"].run(last)
        assert "succeeded" in hosts["m1"].run(f"raftctl --join-file m6.join task wait {task_id}")


@pytest.mark.hosts
def test_three_empty_machines_begin_with_a_backup(tmp_path: Path) -> None:
    async def make_backup(path: Path) -> int:
        source = BackupSource(tmp_path)
        task_id = source.world.submit()
        await source.store(b"data", ("n1",))
        await source.write(path)
        return task_id

    (tmp_path / "hosts").mkdir()
    with network(*INITIAL_MEMBERS, directory=tmp_path / "hosts") as hosts:
        task_id = asyncio.run(make_backup(hosts["m1"].home / "monday.backup"))
        commands = list(documented_commands(BACKUP, "Restoring on multiple machines"))
        (_, start) = next(one for one in commands if one[1].startswith("raftd "))
        first = commands.index(("m1", start))
        replay_commands(hosts, commands[:first])

        # Two members are a majority, but they must not elect a leader while the third has no usable backup.
        for name in ("m1", "m2"):
            waiting = hosts[name].start(f"exec {start}")
            wait_for_log(waiting.output, "blocked until all members are up: ")
        copy = hosts["m3"].home / "monday.backup"
        content = copy.read_bytes()
        for damage in (content[:-1], b"!" + content[1:], None):
            copy.unlink()
            if damage is not None:
                copy.write_bytes(damage)
            assert "try: copy " in hosts["m3"].run(start, code=3)
            copy.touch()
        copy.write_bytes(content)
        hosts["m2"].crash()
        assert not list(tmp_path.rglob("identity.json"))

        _, output = replay_commands(
            hosts, [("m2", start), ("m3", start), *commands[first + len(INITIAL_MEMBERS) :]]
        )
        assert "new nodes now accept tasks" in output
        settings = "export RAFTCTL_JOIN_FILE=m1.join"
        assert "succeeded" in hosts["m1"].run(f"{settings}; raftctl task wait t{task_id}")
