"""The commands for clusters, nodes and faults, with fake nodes: output and exit codes.

They run in this process with ``raftctl.cli.dispatch.run``, so that the fake nodes can replace real ones.
"""

import functools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pytest

from raftctl.cli.dispatch import run
from raftctl.cluster import joining
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.spawn import RaftdCommand
from raftctl.commands.cluster import local
from raftctl.discovery.cluster_files import ClusterDirectory, ClusterOptions, load_endpoints
from raftctl.discovery.process import LINUX
from raftctl.errors import CliError
from raftd.errors import ExitCode
from tests.raftctl.cluster.conftest import FAKE, FakeProbe
from tests.raftctl.terminal import on_terminal


class FakeNodes(FakeProbe):
    """Fake nodes with the interface of `LocalNodes`."""

    def __init__(self, directory: ClusterDirectory) -> None:
        super().__init__(directory, type(self).leader)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


@dataclass(frozen=True)
class CommandLine:
    """Runs command lines for cluster `c` of fake nodes.

    Attributes:
        nodes: the state of these nodes.
    """

    nodes: type[FakeNodes]
    capsys: pytest.CaptureFixture[str]

    def __call__(self, *words: str, code: ExitCode = ExitCode.OK) -> str:
        """Run a command line. Return stdout, or stderr if a failure is expected."""
        ended = run(words)
        log_lines = self.capsys.readouterr()
        assert ended == code, log_lines
        assert len(log_lines.err.splitlines()) <= 12
        return log_lines.out if code is ExitCode.OK else log_lines.err


@pytest.fixture
def raftctl(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[CommandLine]:
    """Return a runner of command lines. The cluster is deleted after the test."""
    nodes: type[FakeNodes] = type("Nodes", (FakeNodes,), {})
    monkeypatch.setattr(local, "LocalNodes", nodes)
    monkeypatch.setattr(local, "Launcher", functools.partial(Launcher, command=RaftdCommand(FAKE)))
    monkeypatch.setenv("RAFTCTL_CLUSTER", launcher.name)

    yield CommandLine(nodes, capsys)
    run(["cluster", "down", "--all", "--purge"])


def test_on_a_terminal_results_replace_the_progress_line(
    raftctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def screen(*words: str) -> str:
        with on_terminal(monkeypatch) as terminal:
            run(words)
        return "\n".join(terminal.screen())

    monkeypatch.setenv("NO_COLOR", "1")
    assert re.match(
        r"c: 3 nodes and 1 worker up in \S+ s, n1 leads\ntry: ",
        screen("cluster", "up", "-n", "3", "--workers", "1"),
    )
    assert re.match(r"c: started n1, n2, n3, w1 in \S+ s, n1 leads\n$", screen("cluster", "restart"))
    assert screen("isolate", "n3") == "partitioned: n1 n2 w1 | n3\n"
    assert screen("kill", "leader", "n3") == "killed n1, n3\n"
    assert screen("node", "start", "n1", "n3") == "started n1, n3\n"
    assert screen("cluster", "stop") == "c: stopped n1, n2, n3, w1\n"
    (ClusterDirectory("c").node("n1") / "crash").touch()
    assert screen("node", "start", "n1").startswith("last log lines of n1:\n")
    assert screen("cluster", "down") == "deleted c\n"


def value_of(text: str) -> Any:
    return json.loads(text)


def test_up_reports_a_new_and_an_existing_cluster(raftctl: CommandLine) -> None:
    assert "c: 3 nodes up in" in raftctl("cluster", "up", "-n", "3")
    assert "c: already running, 3 nodes, n1 leads" in raftctl("cluster", "up", "-n", "3")
    assert "3 nodes, not 5" in raftctl("cluster", "up", "-n", "5", code=ExitCode.REJECTED)


def test_a_restart_changes_what_a_cluster_was_started_with(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "2", "--allow", "python", "--no-fault-injection")
    asked = ("--allow", "shell", "--slots", "2", "--fault-injection")
    log_lines = raftctl("cluster", "up", *asked, code=ExitCode.REJECTED)
    command = "cluster restart --allow shell --slots 2 --fault-injection"
    assert log_lines.endswith(f"\ntry: raftctl {command}\n")
    raftctl(*command.split())
    assert launcher.directory.require().options == ClusterOptions(2, ("python", "shell"), True)
    assert "already running" in raftctl("cluster", "up", *asked)
    raftctl("cluster", "restart", "--rolling")
    assert "already running" in raftctl("cluster", "up", *asked)


def test_programs_and_functions_are_allowed_unless_the_user_says_otherwise(
    raftctl: CommandLine, launcher: Launcher, tmp_path: Path
) -> None:
    def allowed(*options: str) -> tuple[str, ...]:
        raftctl("cluster", "up", "-n", "1", *options)
        kinds = launcher.directory.require().options.allow
        raftctl("cluster", "down")
        return kinds

    settings = tmp_path / "raftd.toml"
    settings.write_text('slots = 2\nallow = ["shell"]\n')
    assert allowed() == ("python", "shell")
    assert allowed("--allow", "shell") == ("shell",)
    assert allowed("--allow", "none") == ()
    assert allowed("--config", str(settings)) == ("shell",)
    assert allowed("--config", str(settings), "--allow", "none") == ()
    settings.write_text("allow = [")
    said = raftctl("cluster", "up", "--config", str(settings), code=ExitCode.USAGE)
    assert "raftd.toml is not valid TOML" in said


def test_a_restart_can_allow_nothing(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "1")
    said = raftctl("cluster", "up", "--allow", "none", code=ExitCode.REJECTED)
    assert said.endswith("\ntry: raftctl cluster restart --allow none\n")
    raftctl("cluster", "restart", "--allow", "none")
    assert launcher.directory.require().options.allow == ()
    raftctl("cluster", "restart", "--slots", "2")
    assert launcher.directory.require().options == ClusterOptions(2, ())
    raftctl("cluster", "restart", "--allow", "shell")
    assert launcher.directory.require().options.allow == ("shell",)


def test_workers_are_started_and_counted_separately(raftctl: CommandLine, launcher: Launcher) -> None:
    assert "c: 3 nodes and 5 workers up in" in raftctl("cluster", "up", "-n", "3", "--workers", "5")
    record = launcher.directory.require()
    assert [node.name for node in record.members] == ["n1", "n2", "n3"]
    assert [node.name for node in record.workers] == ["w1", "w2", "w3", "w4", "w5"]
    assert "already running, 3 nodes and 5 workers" in raftctl("cluster", "up", "--workers", "5")
    assert "5 workers, not 1" in raftctl("cluster", "up", "--workers", "1", code=ExitCode.REJECTED)
    assert raftctl("kill", "w2", "w5") == "killed w2, w5\n"
    assert "started w2, w5 in" in raftctl("cluster", "up")
    assert "n1 n2 n3 w2 w3 w4 w5 | w1" in raftctl("isolate", "w1")
    assert len(load_endpoints("c").addresses) == 3, "clients are not sent to workers"


def test_up_in_json_is_one_value(raftctl: CommandLine) -> None:
    found = value_of(raftctl("cluster", "up", "-n", "2", "-o", "json"))
    assert found["created"]
    assert found["leader"] == "n1"
    assert [node["id"] for node in found["nodes"]] == ["n1", "n2"]
    again = value_of(raftctl("cluster", "up", "-o", "json"))
    assert again["already_running"]
    assert again["started"] == []


def test_a_warning_about_a_new_cluster_goes_to_stderr(
    raftctl: CommandLine, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["cluster", "up", "-n", "2"]) == ExitCode.OK
    log_lines = capsys.readouterr().err
    assert "warning: 2 nodes survive the loss of 0, like a cluster of 1" in log_lines
    for clean in (["-q"], ["-o", "json"]):
        assert run(["cluster", "up", *clean]) == ExitCode.OK
        assert capsys.readouterr().err == ""
    assert "stopped n1, n2" in raftctl("cluster", "stop")


def test_a_dry_run_starts_nothing(raftctl: CommandLine, launcher: Launcher) -> None:
    commands = raftctl("cluster", "up", "-n", "2", "--allow", "shell", "--dry-run").splitlines()
    assert len(commands) == 2
    assert "--cuts-file" in commands[1]
    assert "--allow=shell" in commands[1]
    assert not launcher.directory.exists()


def test_up_suggests_the_next_commands(raftctl: CommandLine, capsys: pytest.CaptureFixture[str]) -> None:
    run(["cluster", "up", "-n", "1"])
    next_commands = (
        "try: raftctl run echo hello\n"
        "     raftctl submit sleep 2 --array 0-99\n"
        "     raftctl status --watch\n"
        "     raftctl dashboard --open\n"
    )
    assert capsys.readouterr().err.endswith(next_commands)
    run(["cluster", "up", "other", "-n", "1"])
    assert capsys.readouterr().err.endswith(next_commands.replace("raftctl", "raftctl -c other"))


def test_a_second_down_does_nothing(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "1")
    assert raftctl("cluster", "down") == "deleted c\n"
    assert "nothing to delete" in raftctl("cluster", "down")
    assert value_of(raftctl("cluster", "down", "--all", "-o", "json")) == {"deleted": []}


def test_clusters_are_listed_with_their_state(raftctl: CommandLine) -> None:
    assert value_of(raftctl("cluster", "list", "-o", "json")) == []
    raftctl("cluster", "up", "-n", "2")
    (row,) = value_of(raftctl("cluster", "list", "-o", "json"))
    assert (row["name"], row["state"], row["nodes"], row["running"]) == ("c", "running", 2, 2)
    raftctl("kill", "n2")
    assert value_of(raftctl("cluster", "list", "-o", "json"))[0]["state"] == "degraded"
    raftctl("cluster", "stop")
    assert value_of(raftctl("cluster", "list", "-o", "json"))[0]["state"] == "stopped"
    assert raftctl("cluster", "list", "-o", "name") == "c\n"


@contextmanager
def started_on(directory: ClusterDirectory, host: str, boot: str = "") -> Iterator[None]:
    """Let the processes of the nodes be invisible, as if another container or, with `boot`, another kernel had them."""
    files = {path: path.read_text() for path in directory.path.glob("*/pid.json")}
    for path, text in files.items():
        found = json.loads(text)
        path.write_text(json.dumps(found | {"host": host, "started": f"{boot}{found['started']}0"}))
    try:
        yield
    finally:
        for path, text in files.items():
            path.write_text(text)


def test_a_cluster_that_runs_elsewhere_is_named_and_not_changed(
    raftctl: CommandLine, launcher: Launcher
) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in launcher.directory.path.rglob("*") if path.is_file()}

    raftctl("cluster", "up", "-n", "2")
    with started_on(launcher.directory, "login1"):
        before = files()
        assert value_of(raftctl("cluster", "list", "-o", "json"))[0]["state"] == "running on login1"
        assert "running on login1" in raftctl("cluster", "info")
        assert load_endpoints("c").absent() == dict.fromkeys(("n1", "n2"), "running on login1")
        for words in (
            *(
                "cluster up",
                "cluster start",
                "cluster stop",
                "cluster restart --slots 2",
                "cluster down --purge",
            ),
            *("cluster down --all", "cluster recover --into b", "kill n1", "isolate n1", "node add"),
            *(f"node {verb} n1" for verb in ("start", "stop", "pause", "resume", "remove", "replace")),
        ):
            assert "running on login1" in raftctl(*words.split(), code=ExitCode.REJECTED), words
        with pytest.raises(CliError, match="running on login1"):
            launcher.down()
        assert files() == before


@pytest.mark.parametrize(
    ("host", "boot", "state"),
    [
        (os.uname().nodename, "earlier", "stopped"),
        ("container", "", "stopped" if LINUX else "running on container"),
        ("login1", "other", "running on login1"),
    ],
    ids=["after a reboot", "container", "locks may not reach this machine"],
)
def test_a_free_lock_proves_the_end_only_of_nodes_of_this_machine(
    raftctl: CommandLine, launcher: Launcher, host: str, boot: str, state: str
) -> None:
    raftctl("cluster", "up", "-n", "1")
    raftctl("kill", "n1")
    with started_on(launcher.directory, host, boot):
        assert value_of(raftctl("cluster", "list", "-o", "json"))[0]["state"] == state
        if state != "stopped":
            advice = raftctl("cluster", "start", code=ExitCode.REJECTED)
            subprocess.run(["sh", "-c", advice.rpartition(": ")[2]], check=True)
        raftctl("cluster", "start")
        raftctl("cluster", "stop")


def test_a_damaged_cluster_is_listed_and_can_be_deleted(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "1")
    (launcher.directory.path / "cluster.json").write_text("?")
    assert value_of(raftctl("cluster", "list", "-o", "json"))[0]["state"] == "broken"
    assert "raftctl cluster down c --purge" in raftctl("cluster", "down", code=ExitCode.ERROR)
    assert raftctl("cluster", "down", "--purge") == "deleted c\n"


def test_info_names_files_and_addresses(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "1", "--slots", "3")
    found = value_of(raftctl("cluster", "info", "-o", "json"))
    assert found["options"]["slots"] == 3
    assert found["leader"] == "n1"
    assert found["nodes"][0]["data_dir"] == str(launcher.directory.data("n1"))
    assert found["nodes"][0]["address"] in raftctl("cluster", "info")


def test_use_and_env_name_the_cluster(raftctl: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    raftctl("cluster", "up", "-n", "1")
    assert raftctl("cluster", "env") == "export RAFTCTL_CLUSTER=c\n"
    raftctl("cluster", "use", "d", code=ExitCode.NOT_FOUND)
    assert raftctl("cluster", "use", "c") == "commands now use c\n"
    monkeypatch.setenv("RAFTCTL_CLUSTER", "d")
    assert raftctl("cluster", "use", "c") == (
        "c is chosen, but commands in this shell still use d, because RAFTCTL_CLUSTER is set\n"
    )
    monkeypatch.delenv("RAFTCTL_CLUSTER")
    assert value_of(raftctl("cluster", "info", "-o", "json"))["cluster"] == "c"


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("cluster", "up", "-n", "0"), ExitCode.USAGE),
        (("cluster", "up", "Not A Name"), ExitCode.USAGE),
        (("cluster", "up", "--allow", "render-tile"), ExitCode.USAGE),
        (("cluster", "up", "--config", "/no/such/file"), ExitCode.USAGE),
        (("cluster", "down", "c", "--all"), ExitCode.USAGE),
        (("cluster", "wait", "--for", "rain"), ExitCode.USAGE),
        (("cluster", "stop"), ExitCode.NOT_FOUND),
        (("cluster", "start"), ExitCode.NOT_FOUND),
        (("cluster", "info"), ExitCode.NOT_FOUND),
        (("node", "start", "n1"), ExitCode.NOT_FOUND),
        (("kill", "n1"), ExitCode.NOT_FOUND),
        (("kill", "n1", "--address", "127.0.0.1:1"), ExitCode.USAGE),
    ],
)
def test_invalid_arguments_are_refused(raftctl: CommandLine, words: tuple[str, ...], code: ExitCode) -> None:
    log_lines = raftctl(*words, code=code)
    assert log_lines.startswith("error: ")
    assert len(log_lines.splitlines()) <= 3


def test_nodes_are_killed_started_paused_and_resumed(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "3")
    assert raftctl("kill", "leader") == "killed n1\n"
    assert raftctl("node", "kill", "n1") == "n1: already down\n"
    assert raftctl("node", "start", "n1") == "started n1\n"
    assert raftctl("node", "start", "n1", "n2") == "n1, n2: already running\n"
    assert raftctl("node", "pause", "n2,n3") == "paused n2, n3\n"
    assert raftctl("node", "resume", "n2", "n3") == "resumed n2, n3\n"
    raftctl("node", "pause", "n2")
    assert raftctl("node", "start", "n2") == "started n2\n"
    assert raftctl("node", "resume", "n2") == "n2: not paused\n"
    assert raftctl("node", "stop", "n3") == "stopped n3\n"
    assert raftctl("node", "restart", "n2") == "restarted n2\n"
    assert "one of: n1, n2, n3, leader" in raftctl("kill", "n4", code=ExitCode.NOT_FOUND)


@pytest.mark.parametrize(
    ("do", "undo"), [("node pause", "node resume"), ("kill", "node start"), ("isolate", "heal")]
)
def test_undoing_a_fault_of_the_former_leader_needs_its_name(
    raftctl: CommandLine, do: str, undo: str
) -> None:
    """After the fault, `leader` means the new leader, and there is nothing to undo for that node."""
    raftctl("cluster", "up", "-n", "3")
    raftctl(*do.split(), "leader")
    raftctl.nodes.leader = "n2"
    log_lines = raftctl(*undo.split(), "leader", code=ExitCode.USAGE)
    assert log_lines.startswith("error: the leader is not ")
    assert log_lines.endswith(f", but n1 is\ntry: raftctl {undo} n1\n")
    raftctl(*undo.split(), "n1")
    raftctl(*undo.split(), "leader")


@pytest.mark.parametrize("verb", ["up", "start"])
def test_starting_a_cluster_resumes_paused_nodes(
    raftctl: CommandLine, capsys: pytest.CaptureFixture[str], verb: str
) -> None:
    raftctl("cluster", "up", "-n", "3")
    raftctl("node", "pause", "n1", "n2")
    raftctl("kill", "n3")
    raftctl("isolate", "n2")
    raftctl("heal")
    assert run(["cluster", verb, "-o", "json"]) == ExitCode.OK
    log_lines = capsys.readouterr()
    assert value_of(log_lines.out)["started"] == ["n1", "n2", "n3"]
    assert log_lines.err == "note: resumed n1, n2\n"
    assert [node["state"] for node in value_of(log_lines.out)["nodes"]] == ["running"] * 3
    assert raftctl("node", "resume", "n1", "n2", "n3") == "n1, n2, n3: not paused\n"
    assert raftctl("chaos", "status") == "no cuts\n"


def test_logs_are_printed(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "1")
    launcher.directory.log("n1").write_text("one\ntwo\nthree\n")
    assert raftctl("node", "logs", "n1") == "one\ntwo\nthree\n"
    assert raftctl("node", "logs", "n1", "-n", "1") == "three\n"


def test_partitions_are_stored_and_shown(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "3")
    assert raftctl("chaos", "status") == "no cuts\n"
    assert raftctl("partition", "n1", "n2,n3") == "partitioned: n1 | n2 n3\n"
    assert raftctl("isolate", "n2") == "partitioned: n1 | n2 | n3\n"
    found = value_of(raftctl("chaos", "status", "-o", "json"))
    assert found["groups"] == [["n1"], ["n2"], ["n3"]]
    assert len(found["cuts"]) == 6
    assert raftctl("heal", "n2") == "healed; cut: n1 <-> n3\n"
    assert raftctl("heal") == "healed; no cuts\n"
    assert raftctl("heal") == "no cuts\n"
    assert raftctl("chaos", "cut", "leader", "n3") == "cut: n1 -> n3\n"


def test_invalid_partitions_are_refused(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "3")
    raftctl("partition", "n1,n2", "n2,n3", code=ExitCode.USAGE)
    raftctl("partition", "n1,n2,n3", code=ExitCode.USAGE)
    raftctl("partition", "n1", "n9", code=ExitCode.NOT_FOUND)
    raftctl("chaos", "cut", "n1", "n1", code=ExitCode.USAGE)


def test_heal_replaces_a_damaged_file_of_cuts(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "2")
    launcher.directory.cuts_file.write_text("[[")
    assert "raftctl heal" in raftctl("isolate", "n1", code=ExitCode.ERROR)
    assert raftctl("heal") == "no cuts\n"
    assert not launcher.directory.cuts_file.exists()


def test_a_removed_node_leaves_the_file_of_cuts(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "3")
    raftctl("isolate", "n1")
    joining.forget(launcher, "n3")
    assert launcher.directory.read_cuts() == {("n1", "n2"), ("n2", "n1")}


def test_cuts_need_fault_injection(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "2", "--no-fault-injection")
    assert "without fault injection" in raftctl("isolate", "n1", code=ExitCode.ERROR)


def test_a_failed_start_prints_the_last_log_lines(raftctl: CommandLine, launcher: Launcher) -> None:
    raftctl("cluster", "up", "-n", "1")
    raftctl("cluster", "stop")
    (launcher.directory.node("n1") / "crash").touch()
    log_lines = raftctl("node", "start", "n1", code=ExitCode.ERROR)
    assert "last log lines of n1:" in log_lines
    assert "crashed, as the test wants it" in log_lines
    assert "error: n1 exited during its start (exit code 1)" in log_lines
    assert Path(launcher.directory.path).exists()


def test_for_a_node_without_files_a_replacement_is_suggested(
    raftctl: CommandLine, launcher: Launcher
) -> None:
    """Other errors suggest the command that shows the node's log. Here that would not help."""
    raftctl("cluster", "up", "-n", "3", "--workers", "1")
    raftctl("kill", "n3")
    shutil.rmtree(launcher.directory.data("n3"))
    starts = {("node", "start", "n3"): ExitCode.ERROR, ("cluster", "start"): ExitCode.DEGRADED}
    for start, code in starts.items():
        assert raftctl(*start, code=code).endswith("\ntry: raftctl node replace n3\n")
    raftctl("kill", "n2")
    assert launcher.directory.absent() == {"n2": "down", "n3": "without usable files"}
    assert launcher.directory.wake_command("n2") == "raftctl node start n2"
    assert launcher.directory.wake_command("n3") == "raftctl node replace n3"
    shutil.rmtree(launcher.directory.data("n2"))
    log_lines = raftctl("node", "start", "n2", code=ExitCode.ERROR)
    assert log_lines.endswith(": raftctl cluster recover c --into FILE\n"), "a replacement needs a quorum"
    raftctl("kill", "w1")
    (launcher.directory.node("w1") / "damaged").touch()
    log_lines = raftctl("node", "start", "w1", code=ExitCode.ERROR)
    assert log_lines.endswith("\ntry: raftctl node remove w1, then raftctl node add --worker\n")


def test_a_degraded_start_names_the_nodes_and_the_next_command(
    raftctl: CommandLine, launcher: Launcher, capsys: pytest.CaptureFixture[str]
) -> None:
    raftctl("cluster", "up", "-n", "3")
    crash = launcher.directory.node("n2") / "crash"
    crash.touch()
    for words in (["restart"], ["restart", "--rolling"], ["start"], ["up"]):
        assert run(["cluster", *words]) == ExitCode.DEGRADED
        log_lines = capsys.readouterr()
        assert log_lines.out.endswith("n1 leads\n")
        assert "\nerror: c is degraded: n2 exited during its start (exit code 1)" in log_lines.err
        assert log_lines.err.endswith("\ntry: raftctl node logs n2, then raftctl node start n2\n")
        assert set(launcher.running(launcher.directory.require())) == {"n1", "n3"}
    assert run(["cluster", "up", "c", "-o", "json"]) == ExitCode.DEGRADED
    log_lines = capsys.readouterr()
    assert [one["id"] for one in value_of(log_lines.out)["failed"]] == ["n2"]
    assert log_lines.err.endswith("\ntry: raftctl -c c node logs n2, then raftctl -c c node start n2\n")
    raftctl("kill", "n1")
    assert run(["node", "start", "n1", "n2"]) == ExitCode.ERROR
    assert capsys.readouterr().out == "started n1\n"
    crash.unlink()
    assert "c: started n2 in" in raftctl("cluster", "start")


@pytest.mark.parametrize(
    "words",
    [
        ("cluster", "down", ""),
        ("cluster", "down", "-c", ""),
        ("status", "--address", ""),
        ("heal", ""),
        ("kill", "n1", ""),
        ("node", "logs", "n1,n2"),
        ("chaos", "cut", "n1,n2", "n3"),
        ("node", "add", "--learner", "--replace", "n1"),
        ("node", "list", "-o", "out.png"),
    ],
)
def test_empty_names_are_refused(raftctl: CommandLine, words: tuple[str, ...]) -> None:
    """An empty name usually comes from a shell variable that is not set. It must not select a cluster or all nodes."""
    raftctl("cluster", "up", "-n", "3")
    raftctl("isolate", "n3")
    assert raftctl(*words, code=ExitCode.USAGE).startswith("error: ")
    assert value_of(raftctl("chaos", "status", "-o", "json"))["cuts"]
    assert [node["state"] for node in value_of(raftctl("cluster", "info", "-o", "json"))["nodes"]] == [
        "running"
    ] * 3


def test_a_number_is_not_taken_for_the_name_of_a_new_cluster(raftctl: CommandLine) -> None:
    said = raftctl("cluster", "up", "5", code=ExitCode.USAGE)
    assert said == "error: 5 would be the name of the new cluster\ntry: raftctl cluster up -n 5\n"
    assert raftctl("cluster", "up", "5", "-n", "1").startswith("5: 1 node up")


def test_a_task_is_not_a_node(raftctl: CommandLine) -> None:
    raftctl("cluster", "up", "-n", "1")
    assert "\ntry: raftctl task cancel t1, " in raftctl("kill", "t1", code=ExitCode.NOT_FOUND)


def test_a_partition_without_a_majority_is_explained(
    raftctl: CommandLine, capsys: pytest.CaptureFixture[str]
) -> None:
    raftctl("cluster", "up", "-n", "3")
    run(["partition", "n1", "n2"])
    said = capsys.readouterr()
    assert said.out == "partitioned: n1 | n2 | n3\n"
    assert said.err.startswith("note: no group has a majority of the 3 members")
    run(["partition", "n1"])
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("words", "left"),
    [
        (("cluster", "up", "-n", "2"), "nothing is left of cluster 'c'"),
        (("cluster", "stop"), "in cluster 'c', n1, n2 are running or ending"),
        (("cluster", "down"), "in cluster 'c', n1, n2 are running or ending"),
    ],
)
def test_after_ctrl_c_a_command_says_what_is_left(
    words: tuple[str, ...], left: str, raftctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    if "up" not in words:
        raftctl("cluster", "up", "-n", "2")
    with monkeypatch.context() as patch:
        patch.setattr(Launcher, "_wait" if "up" in words else "_end", interrupted)
        said = raftctl(*words, code=ExitCode.INTERRUPTED)
    assert said == f"interrupted: {left}; to go on: raftctl {' '.join(words)}\n"
    raftctl(*words)
