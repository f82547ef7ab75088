"""``submit`` gives hints for common mistakes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftctl.cli.options import GlobalOptions
from raftctl.commands.submit.common_mistakes import warn_interactive
from raftctl.discovery.target import validate_cluster_name
from raftd.errors import InvalidRequest
from raftd.tasks.builtin import KINDS
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


def test_an_option_after_the_program_belongs_to_the_program(shell: Shell, cluster: ThreadedCluster) -> None:
    assert shell("submit", "shell", "--", "ls", "--wait").err.startswith(
        "note: --wait is passed to the program"
    )
    assert shell("submit", "shell", "--", "ls", "--all").err == ""


@pytest.mark.parametrize(
    ("program", "instead"),
    [
        ("echo {}", "run --each-line FILE --max-running 4 PROGRAM {}"),
        ("find . -exec echo {} +", ""),
        ("python train.py {x}", ""),
    ],
)
def test_a_place_for_values_without_values_is_explained(
    program: str, instead: str, shell: Shell, cluster: ThreadedCluster
) -> None:
    said = shell("submit", "shell", "--", *program.split()).err
    assert said.endswith(f"to run it for each value: raftctl {instead}\n") if instead else said == ""


def test_a_variable_before_the_program_is_an_option(shell: Shell) -> None:
    said = shell("run", "SEED=1", "python", "train.py").err
    assert said.startswith("error: SEED=1 is a variable assignment")
    assert said.endswith(" run --env SEED=1 python train.py\n")


def test_a_program_that_needs_a_terminal_is_explained(capsys: pytest.CaptureFixture[str]) -> None:
    asked = GlobalOptions(("run", "bash"))
    warn_interactive(asked, ["bash", "build.sh"])
    assert capsys.readouterr().err == ""
    warn_interactive(asked, ["bash"])
    assert capsys.readouterr().err == "note: bash gets no input, because tasks have no terminal\n"


def test_a_file_that_gets_only_the_id_is_explained(
    cluster: ThreadedCluster, joined: str, tmp_path: Path
) -> None:
    command = (
        sys.executable,
        "-m",
        "raftctl",
        "--address",
        cluster.nodes["n1"].address,
        "submit",
        "shell",
        "--",
        "ls",
    )
    with (tmp_path / "out.txt").open("w") as file:
        finished = subprocess.run(
            command,
            stdout=file,
            stderr=subprocess.PIPE,
            text=True,
            check=True,
            env={"RAFTCTL_JOIN_FILE": joined, "XDG_STATE_HOME": str(tmp_path)},
        )
    assert finished.stderr.startswith("note: only the id is printed; for the task's output: raftctl ")
    assert finished.stderr.endswith(" logs -f t1\n")


def test_a_directory_is_an_option_and_not_a_program() -> None:
    with pytest.raises(Exception, match="cd is a shell builtin") as refused:
        KINDS["shell"].check(["cd", "/tmp"])
    assert getattr(refused.value, "hint", "") == "raftctl run --cwd /tmp PROGRAM"


@pytest.mark.parametrize("name", ["tcp://127.0.0.1:8786", "127.0.0.1:8786"])
def test_an_address_is_not_taken_for_the_name_of_a_cluster(name: str) -> None:
    with pytest.raises(InvalidRequest, match="is an address") as refused:
        validate_cluster_name(name)
    assert refused.value.parameter == "address"
