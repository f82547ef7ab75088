"""Replays ``docs/deployment/multi-node.md`` on several hosts.

`documented_commands` yields a section's commands as ``(host, command line)``. `replay_commands` runs them, and returns
the shell setup that later commands need (such as exports) and the last output. The initial members are m1, m2 and m3.
"""

import asyncio
import json
import re
import shutil
from pathlib import Path

import pytest

from raftd.app.process import STORAGE_EXIT_CODE
from tests.support import ROOT
from tests.support.backups import BackupSource
from tests.support.deployment_guide import INITIAL_MEMBERS, PAGE, documented_commands, replay_commands
from tests.support.hosts import Host, network
from tests.support.process_cluster import wait_for_log
from tests.support.waiting import wait_until

OPERATIONS = ROOT / "docs/deployment/operations.md"
BACKUP = ROOT / "docs/deployment/backup.md"


def lease_ms(host: Host) -> int:
    settings = json.loads(host.run("raftctl --join-file m1.join settings -o json"))
    return next(int(setting["value"]) for setting in settings if setting["name"] == "lease_ms")


def add_host(hosts: dict[str, Host], command: str, new_host: str) -> str:
    """Run a command on m1 that adds a host, follow its instructions on that host, and return its output."""
    program = hosts["m1"].start(command)
    instructions = wait_until(
        lambda: re.findall(r"^  (raftd .*)$", program.text(), re.MULTILINE), timeout_s=60, what="the command"
    )
    shutil.copy2(hosts["m1"].home / f"{new_host}.join", hosts[new_host].home)
    hosts[new_host].start(f"exec {instructions[0]}")
    assert program.process.wait(timeout=60) == 0, program.text()
    return program.text()


@pytest.mark.hosts
def test_manual_deployment_adds_members_users_and_workers(tmp_path: Path) -> None:
    with network(*INITIAL_MEMBERS, "m4", "laptop", "w1", directory=tmp_path) as hosts:
        shell_setup, output = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        assert re.search(r"^m[123]$", output, re.MULTILINE), output
        assert lease_ms(hosts["m1"]) == 20_000

        # Add a member.
        (add,) = [line for _, line in documented_commands(PAGE, "Adding members") if "node add m4" in line]
        assert "voters: m1, m2, m3, m4" in add_host(hosts, f"{shell_setup}; {add}", "m4")

        # Invite a user, who runs a task from a laptop.
        export = ("m1", "export RAFTCTL_JOIN_FILE=m1.join")
        *invite, (laptop, run) = documented_commands(PAGE, "Invitations")
        replay_commands(hosts, [export, *invite])
        assert re.search(r"^m[1234]$", hosts[laptop].run(run), re.MULTILINE)

        # Add a worker.
        *start, show = documented_commands(PAGE, "Workers")
        replay_commands(hosts, [export, *start])

        def is_worker_listed() -> bool:
            _, listing = replay_commands(hosts, [export, show])
            return "w1" in listing

        wait_until(is_worker_listed, timeout_s=120, what="the worker is listed")


@pytest.mark.hosts
def test_live_cluster_migrates_to_new_hosts(tmp_path: Path) -> None:
    with network(*INITIAL_MEMBERS, "m4", "m5", "m6", directory=tmp_path) as hosts:
        shell_setup, _ = replay_commands(hosts, documented_commands(PAGE, "Manual deployment"))
        task_id = hosts["m1"].run(f"{shell_setup}; raftctl submit -o name shell -- sleep 1").strip()

        *replacements, last = (
            line for _, line in documented_commands(OPERATIONS, "Migrating to new machines")
        )
        for line in replacements:
            add_host(hosts, line, line.split()[-1])
        hosts["m1"].run(last)

        assert "succeeded" in hosts["m1"].run(f"raftctl --join-file m6.join task wait {task_id}")


@pytest.mark.hosts
def test_backup_restores_on_multiple_hosts(tmp_path: Path) -> None:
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
        # Follow the guide up to the command that starts raftd, which is the same on each member.
        start = next(line for _, line in commands if line.startswith("raftd "))
        start_index = commands.index(("m1", start))
        replay_commands(hosts, commands[:start_index])

        # Two members are a majority, but they must not elect a leader while the third has no usable backup.
        for name in ("m1", "m2"):
            node = hosts[name].start(f"exec {start}")
            wait_for_log(node.output, "blocked until all members are up: ")

        # m3 refuses to start from a truncated, corrupt or missing backup.
        backup = hosts["m3"].home / "monday.backup"
        content = backup.read_bytes()
        for bad_content in (content[:-1], b"!" + content[1:]):
            backup.write_bytes(bad_content)
            assert "try: copy " in hosts["m3"].run(start, code=STORAGE_EXIT_CODE)
        backup.unlink()
        assert "try: copy " in hosts["m3"].run(start, code=STORAGE_EXIT_CODE)
        backup.write_bytes(content)

        # No member has created a store yet, so a crash at this point is harmless.
        hosts["m2"].crash()
        assert not list(tmp_path.rglob("identity.json"))

        # With the intact backup, the rest of the guide works.
        remaining_commands = commands[start_index + len(INITIAL_MEMBERS) :]
        _, output = replay_commands(hosts, [("m2", start), ("m3", start), *remaining_commands])
        assert "new nodes now accept tasks" in output
        shell_setup = "export RAFTCTL_JOIN_FILE=m1.join"
        assert "succeeded" in hosts["m1"].run(f"{shell_setup}; raftctl task wait t{task_id}")
        assert lease_ms(hosts["m1"]) == 6_000
