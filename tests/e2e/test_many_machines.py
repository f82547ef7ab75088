"""``docs/many-machines.md``, typed on several hosts as the document says."""

import asyncio
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.e2e.conftest import ROOT, says
from tests.support import wait_until
from tests.support.backups import Source
from tests.support.hosts import Host, network

PAGE = ROOT / "docs" / "many-machines.md"
OPERATIONS = ROOT / "docs" / "operations.md"
FOUNDERS = ("m1", "m2", "m3")

SCP = 'scp() { to="${@: -1}"; cp "${@:1:$#-1}" "../${to%:}/"; }'
"""The hosts run no SSH server, but the test sees their home directories as neighbours."""


def typed(page: Path, section: str) -> Iterator[tuple[str, str]]:
    """Yield the commands of a section, each with the name of the host on which the reader types it."""
    text = page.read_text(encoding="utf-8").split(f"# {section}\n")[1].split("\n## ")[0]
    for block in re.findall(r"^```console\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        for host, line in re.findall(r"^(\w+)\$ (.*)$", block, re.MULTILINE):
            yield from ((name, line) for name in (FOUNDERS if host == "each" else (host,)))


def follow(hosts: dict[str, Host], commands: Iterable[tuple[str, str]]) -> tuple[str, str]:
    """Type the commands that start a cluster. Return the settings of the shell on m1, and the last output."""
    settings, output = SCP, ""
    for name, line in commands:
        if line.startswith("export "):
            settings += f"; {line}"
        elif line.startswith("raftd "):
            hosts[name].start(f"exec {line}")
        else:
            output = hosts[name].run(f"{settings}; {line}")
    return settings, output


def join(hosts: dict[str, Host], command: str, new: str) -> str:
    """Type a command on m1 that adds a machine, and what it says on the new one. Return its output."""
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
    with network(*FOUNDERS, "m4", "laptop", "w1", directory=tmp_path) as hosts:
        settings, output = follow(hosts, typed(PAGE, "Three machines"))
        assert re.search(r"^m[123]$", output, re.MULTILINE), output

        (add,) = [line for _, line in typed(PAGE, "More members") if "node add m4" in line]
        assert "voters: m1, m2, m3, m4" in join(hosts, f"{settings}; {add}", "m4")

        export = ("m1", "export RAFTCTL_JOIN_FILE=m1.join")
        *invite, (laptop, run) = typed(PAGE, "Invitations")
        follow(hosts, [export, *invite])
        assert re.search(r"^m[1234]$", hosts[laptop].run(run), re.MULTILINE)

        *start, show = typed(PAGE, "Workers")
        follow(hosts, [export, *start])
        wait_until(lambda: "w1" in follow(hosts, [export, show])[1], 120, "the worker is listed")


@pytest.mark.hosts
def test_a_cluster_moves_to_other_machines_while_it_works(tmp_path: Path) -> None:
    with network(*FOUNDERS, "m4", "m5", "m6", directory=tmp_path) as hosts:
        settings, _ = follow(hosts, typed(PAGE, "Three machines"))
        task_id = hosts["m1"].run(f"{settings}; raftctl submit -o name shell -- sleep 1").strip()
        *replacements, last = (line for _, line in typed(OPERATIONS, "Move to other machines"))
        for line in replacements:
            join(hosts, line, line.split()[-1])
        hosts["m1"].run(last)
        assert "succeeded" in hosts["m1"].run(f"raftctl --join-file m6.join task wait {task_id}")


@pytest.mark.hosts
def test_three_empty_machines_begin_with_a_backup(tmp_path: Path) -> None:
    async def make_backup(path: Path) -> int:
        source = Source(tmp_path)
        task_id = source.world.submit()
        await source.store(b"data", ("n1",))
        await source.write(path)
        return task_id

    (tmp_path / "hosts").mkdir()
    with network(*FOUNDERS, directory=tmp_path / "hosts") as hosts:
        task_id = asyncio.run(make_backup(hosts["m1"].home / "monday.backup"))
        commands = list(typed(OPERATIONS, "On several machines"))
        (_, start) = next(one for one in commands if one[1].startswith("raftd "))
        first = commands.index(("m1", start))
        follow(hosts, commands[:first])

        # Two members are a majority, but they must not elect a leader while the third has no usable backup.
        for name in ("m1", "m2"):
            waiting = hosts[name].start(f"exec {start}")
            says(waiting.output, "blocked until all members are up: ")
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

        _, output = follow(hosts, [("m2", start), ("m3", start), *commands[first + len(FOUNDERS) :]])
        assert "new nodes get new tasks now" in output
        settings = "export RAFTCTL_JOIN_FILE=m1.join"
        assert "succeeded" in hosts["m1"].run(f"{settings}; raftctl task wait t{task_id}")
