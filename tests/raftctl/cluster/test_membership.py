"""Adding, replacing and removing nodes, with fake nodes and a fake membership.

These tests check what is left on this machine if a step fails. ``tests/e2e/test_membership.py`` uses real nodes.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Self

import pytest
from msgspec.structs import replace

from raftctl.cli.dispatch import run
from raftctl.client.errors import InvalidChange, NodeNotFound, NoLeader, NoQuorum, OutcomeUnknown, RaftdError
from raftctl.client.nodes import Member, Membership
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.nodes import NodeView
from raftctl.cluster.spawn import RaftdCommand
from raftctl.commands.cluster import local
from raftctl.commands.node import membership_wait
from raftctl.discovery.cluster_files import ClusterDirectory, NodeRecord
from raftctl.discovery.process import ProcessIdentity
from raftd.errors import ExitCode
from tests.raftctl.cluster.conftest import FAKE
from tests.raftctl.cluster.test_command_line import FakeNodes

Started = Callable[[], dict[str, ProcessIdentity]]


class FakeAdmin:
    """A fake membership. A learner becomes a voter when the members have been read three times."""

    def __init__(self, directory: ClusterDirectory) -> None:
        record = directory.require()
        self.admin = self
        self.directory = directory
        self.cluster = directory.name
        self.members_: dict[str, Member] = {
            node.name: Member(node.name, node.store_id, node.address, True) for node in record.members
        }
        self.leader = "n1"
        self.speaker = ""  # the node that answers while there is no leader
        self.orphaned = False  # whether the cluster stays without a leader when its leader is removed
        self.looks = 0
        self.never = False  # whether learners never catch up
        self.failures: dict[str, RaftdError | KeyboardInterrupt] = {}
        self.down: set[str] = set()
        self.behind: set[str] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def _fail(self, method: str) -> None:
        if method in self.failures:
            raise self.failures.pop(method)

    def members(self, *, timeout_s: float) -> Membership:
        self._fail("members")
        self.looks += 1
        for member in list(self.members_.values()):
            if member.promote and self.looks >= 3 and not self.never:
                if member.replaces is not None:
                    del self.members_[member.replaces]
                    self.leader = next(iter(self.members_)) if self.leader == member.replaces else self.leader
                self.members_[member.name] = replace(member, voter=True, promote=False, replaces=None)
        answered_by = self.leader or self.speaker
        return Membership(tuple(self.members_.values()), answered_by=answered_by, leads=bool(self.leader))

    def add_member(
        self, name: str, store_id: str, address: str, *, learner: bool, replaces: str, timeout_s: float
    ) -> int:
        self.looks = 0
        lost = isinstance(self.failures.get("add_member"), OutcomeUnknown)
        if not lost:
            self._fail("add_member")
        self.members_[name] = Member(
            name, store_id, address, False, promote=not learner, replaces=replaces or None
        )
        self._fail("add_member")
        return 17

    def remove_member(self, name: str, *, force: bool, timeout_s: float) -> int:
        self._fail("remove_member")
        if name not in self.members_:
            raise NodeNotFound(f"there is no member {name}")
        del self.members_[name]
        if name == self.leader:
            self.leader = "" if self.orphaned else next(iter(self.members_))
        return 18

    def status(self, *, recent_count: int, stale: bool) -> Any:
        return type("Status", (), {"nodes": ()})

    def node_info(self, node: str, *, timeout_s: float) -> Any:
        local = [one for one in self.directory.require().nodes if node in (one.name, one.address)]
        return SimpleNamespace(
            name=local[0].name if local else node,
            store_id=self.directory.store_id(local[0]) if local else "",
            address=local[0].address if local else "",
            peers=(),
            last_index=19,
            last_applied=18 if node in self.behind else 19,
            slots_ready=True,
        )

    def ask_all_nodes(self, *, timeout_s: float = 1.0) -> tuple[dict[str, Any], tuple[str, ...]]:
        up = [name for name in {**self.members_, self.speaker: None} if name and name not in self.down]
        return {name: self.node_info(name, timeout_s=timeout_s) for name in up}, tuple(self.down)


class CommandLine:
    """Runs command lines for cluster `c`. `admin` is a fake of its nodes, which a test can change."""

    def __init__(self, launcher: Launcher, capture: pytest.CaptureFixture[str]) -> None:
        self.launcher = launcher
        self.admin: FakeAdmin | None = None
        self._capture = capture

    def __call__(self, *words: str, code: ExitCode = ExitCode.OK) -> str:
        if self.admin is None and words[0] == "node":
            self.admin = FakeAdmin(self.launcher.directory)
        ended = run(words)
        log_lines = self._capture.readouterr()
        assert ended == code, log_lines
        return log_lines.out if code is ExitCode.OK else log_lines.err

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of the nodes that the files of the cluster list."""
        return self.launcher.directory.require().names


@pytest.fixture
def raftctl(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[CommandLine]:
    """Create a cluster `c` of three nodes, and return a runner of command lines for it."""
    made = CommandLine(launcher, capsys)

    class Nodes(FakeNodes):
        def client(self) -> FakeAdmin:
            return admin(made)

        def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
            self.leader = made.admin.leader if made.admin is not None else "n1"
            return super().view(node, timeout_s)

    nodes = type("Nodes", (Nodes,), {"cuts": {}, "deaf": set()})
    monkeypatch.setattr(local, "LocalNodes", nodes)
    monkeypatch.setattr("raftctl.client.sync_client.Client", lambda *_, **__: admin(made))
    monkeypatch.setattr(local, "Launcher", functools.partial(Launcher, command=RaftdCommand(FAKE)))
    monkeypatch.setattr(membership_wait, "POLL_S", 0.01)
    monkeypatch.setenv("RAFTCTL_CLUSTER", launcher.name)
    made("cluster", "up", "-n", "3")
    made.admin = FakeAdmin(launcher.directory)
    yield made
    run(["cluster", "down", "--all", "--purge"])


def admin(raftctl: CommandLine) -> FakeAdmin:
    """Return the membership, which the test can change."""
    assert raftctl.admin is not None
    return raftctl.admin


def test_an_added_node_counts_as_a_member(raftctl: CommandLine, started: Started) -> None:
    value = json.loads(raftctl("node", "add", "-o", "json"))
    assert value.keys() >= {
        "cluster",
        "node",
        "store_id",
        "address",
        "role",
        "replaced",
        "voters",
        "elapsed_ms",
    }
    assert (value["node"], value["role"], value["index"]) == ("n4", "voter", 17)
    assert value["voters"] == ["n1", "n2", "n3", "n4"]
    assert set(started()) == {"n1", "n2", "n3", "n4"}
    assert raftctl.launcher.directory.require().node("n4").store_id == value["store_id"]
    assert "already running, 4 nodes" in raftctl("cluster", "up", "-n", "4")
    assert "4 nodes, not 3" in raftctl("cluster", "up", "-n", "3", code=ExitCode.REJECTED)
    raftctl("cluster", "stop")
    assert "started n1, n2, n3, n4" in raftctl("cluster", "start")


def test_a_worker_is_added_under_the_next_number(raftctl: CommandLine) -> None:
    assert "added w1 as a worker in" in raftctl("node", "add", "--worker")
    assert "added gpu as a worker in" in raftctl("node", "add", "--worker", "gpu")
    assert "there is already a node gpu" in raftctl("node", "add", "--worker", "gpu", code=ExitCode.REJECTED)
    assert "--worker cannot be combined" in raftctl(
        "node", "add", "--worker", "--learner", code=ExitCode.USAGE
    )
    assert [node.name for node in raftctl.launcher.directory.require().workers] == ["w1", "gpu"]


def test_a_learner_stays_one(raftctl: CommandLine) -> None:
    log_lines = raftctl("node", "add", "blue", "--learner")
    assert log_lines.startswith("added blue as a learner in ")
    assert admin(raftctl).members_["blue"].voter is False


def test_a_node_is_removed_with_its_files(raftctl: CommandLine, started: Started) -> None:
    assert raftctl("node", "remove", "n2") == "removed n2; voters: n1, n3\n"
    assert set(started()) == {"n1", "n3"}
    assert not raftctl.launcher.directory.node("n2").exists()
    assert "already running, 2 nodes" in raftctl("cluster", "up", "-n", "2")
    assert raftctl("node", "add", "-q") == "n4\n"


def test_a_member_that_the_launcher_has_not_started_must_be_stopped_by_hand(raftctl: CommandLine) -> None:
    admin(raftctl).members_["far"] = Member("far", "00000000000000ff", "far:1", True)
    assert "there is already a member far" in raftctl("node", "add", "far", code=ExitCode.REJECTED)
    assert "stop it now" in raftctl("node", "remove", "far")
    assert "far" not in admin(raftctl).members_


def test_the_leader_can_be_removed(raftctl: CommandLine) -> None:
    value = json.loads(raftctl("node", "remove", "leader", "-o", "json"))
    assert value == {"cluster": "c", "removed": ["n1"], "data_dir": None, "voters": ["n2", "n3"]}
    assert raftctl.names == ("n2", "n3")


def test_a_removed_node_runs_until_a_majority_has_applied_it(raftctl: CommandLine, started: Started) -> None:
    """Until then, the removed node may be the only one that can send the removal to the others."""
    admin(raftctl).behind = {"n3"}
    log_lines = raftctl("node", "remove", "n1", "--timeout", "6s", code=ExitCode.WAIT_TIMED_OUT)
    assert "1 of 2 voters have applied the removal of n1" in log_lines
    log_lines = raftctl("node", "remove", "n1", "--timeout", "6s", code=ExitCode.WAIT_TIMED_OUT)
    assert "1 of 2 voters have applied the removal of n1" in log_lines
    assert "n1" in started()
    admin(raftctl).behind = set()
    assert raftctl("node", "remove", "n1") == "removed n1; voters: n2, n3\n"
    assert "n1" not in started()


def test_the_files_of_a_removed_node_can_be_kept(raftctl: CommandLine) -> None:
    value = json.loads(raftctl("node", "remove", "n3", "--keep-data", "-o", "json"))
    assert value["data_dir"] == str(raftctl.launcher.directory.node("n3"))
    assert raftctl.launcher.directory.data("n3").exists()
    assert "files of a removed node n3" in raftctl("node", "add", "n3", code=ExitCode.REJECTED)
    raftctl("cluster", "stop")
    raftctl("cluster", "down")
    assert not raftctl.launcher.directory.exists()


def test_a_node_is_replaced_in_one_step(raftctl: CommandLine, started: Started) -> None:
    value = json.loads(raftctl("node", "replace", "leader", "-o", "json"))
    assert (value["node"], value["replaced"], value["voters"]) == ("n4", "n1", ["n2", "n3", "n4"])
    assert set(started()) == {"n2", "n3", "n4"}
    assert raftctl("node", "add", "n9", "--replace", "n2").startswith(
        "added n9 in place of n2 as a voter in "
    )
    assert raftctl.names == ("n3", "n4", "n9")


def test_a_node_that_the_cluster_refuses_is_deleted(raftctl: CommandLine, started: Started) -> None:
    for failure in (InvalidChange("no"), NoLeader("nobody leads")):
        admin(raftctl).failures["add_member"] = failure
        assert failure.message in raftctl("node", "add", code=failure.exit_code)
        assert raftctl.names == ("n1", "n2", "n3")
        assert set(started()) == {"n1", "n2", "n3"}
        assert not raftctl.launcher.directory.node("n4").exists()
    assert "added n4" in raftctl("node", "add")


def test_a_new_node_that_does_not_start_is_deleted(raftctl: CommandLine) -> None:
    crash = raftctl.launcher.directory.path.parent / "crash"
    crash.touch()
    log_lines = raftctl("node", "add", code=ExitCode.ERROR)
    assert "crashed, as the test wants it" in log_lines
    assert "try: fix the cause, then run the same command again" in log_lines
    crash.unlink()
    assert raftctl.names == ("n1", "n2", "n3")
    assert "n4" not in admin(raftctl).members_


def test_a_node_is_kept_if_the_outcome_of_adding_it_is_unknown(
    raftctl: CommandLine, started: Started
) -> None:
    admin(raftctl).failures["add_member"] = OutcomeUnknown("the outcome is unknown: n1 was lost")
    log_lines = raftctl("node", "add", "--learner", code=ExitCode.UNAVAILABLE)
    assert "try: raftctl node add n4 --learner" in log_lines
    before = started()["n4"]
    store_id = admin(raftctl).members_["n4"].store_id
    raftctl("node", "kill", "n4")
    # n4 is not a member yet, and `cluster up` starts only members.
    assert "already running, 3 nodes" in raftctl("cluster", "up")
    assert "n4" not in started()
    assert "added n4" in raftctl("node", "add", "n4", "--learner")
    assert started()["n4"] != before
    assert admin(raftctl).members_["n4"].store_id == store_id
    assert "already running, 4 nodes" in raftctl("cluster", "up")


def test_a_node_of_an_earlier_command_is_not_deleted(raftctl: CommandLine, started: Started) -> None:
    admin(raftctl).failures["add_member"] = OutcomeUnknown("not known")
    raftctl("node", "add", code=ExitCode.UNAVAILABLE)
    store_id = admin(raftctl).members_["n4"].store_id
    del admin(raftctl).members_["n4"]
    admin(raftctl).failures["add_member"] = NoLeader("nobody leads")
    raftctl("node", "add", "n4", code=ExitCode.UNAVAILABLE)
    directory = raftctl.launcher.directory
    assert directory.store_id(directory.require().node("n4")) == store_id
    assert "n4" in started()


def test_a_node_that_never_joined_can_be_removed(raftctl: CommandLine) -> None:
    admin(raftctl).failures["add_member"] = OutcomeUnknown("not known")
    raftctl("node", "add", code=ExitCode.UNAVAILABLE)
    del admin(raftctl).members_["n4"]
    assert raftctl("node", "remove", "n4") == "removed n4; voters: n1, n2, n3\n"
    assert raftctl.names == ("n1", "n2", "n3")


def test_waiting_for_a_slow_learner_times_out(raftctl: CommandLine) -> None:
    admin(raftctl).never = True
    log_lines = raftctl("node", "add", "--timeout", "6s", code=ExitCode.WAIT_TIMED_OUT)
    assert "timed out waiting for n4, but the change continues: n4 is a learner" in log_lines
    assert raftctl.names == ("n1", "n2", "n3", "n4")


@pytest.mark.parametrize("options", [(), ("--keep-data",)])
def test_after_a_timeout_the_replaced_node_can_be_removed_as_asked(
    raftctl: CommandLine, options: tuple[str, ...]
) -> None:
    """The error suggests ``node remove``, with ``--keep-data`` if the user wanted to keep the files."""
    admin(raftctl).never = True
    log_lines = raftctl("node", "replace", "n2", *options, "--timeout", "6s", code=ExitCode.WAIT_TIMED_OUT)
    assert log_lines.endswith(": " + " ".join(("raftctl node remove n2", *options)) + "\n")


def test_for_a_paused_node_resume_is_suggested(raftctl: CommandLine) -> None:
    raftctl("node", "pause", "n3")
    admin(raftctl).down = {"n3"}
    log_lines = raftctl("node", "remove", "n2", code=ExitCode.REJECTED)
    assert "try: raftctl node resume n3, or remove n3 first; or --force" in log_lines
    raftctl("node", "kill", "n3")
    assert "try: raftctl node start n3, or" in raftctl("node", "remove", "n2", code=ExitCode.REJECTED)


def test_a_removal_that_was_interrupted_is_finished(raftctl: CommandLine) -> None:
    del admin(raftctl).members_["n3"]
    assert raftctl("node", "remove", "n3") == "removed n3; voters: n1, n2\n"
    assert raftctl.names == ("n1", "n2")


def test_a_forced_removal_needs_no_leader_afterwards(raftctl: CommandLine, started: Started) -> None:
    """The remaining nodes have no quorum, but the files of the cluster must not list the removed node any more."""
    raftctl("node", "kill", "n3")
    admin(raftctl).down = {"n3"}
    admin(raftctl).orphaned = True
    admin(raftctl).speaker = "n1"
    admin(raftctl).behind = {"n2"}
    log_lines = raftctl(
        "node", "remove", "leader", "--force", "--timeout", "6s", code=ExitCode.WAIT_TIMED_OUT
    )
    assert "none of the voters that answer has applied the removal of n1" in log_lines
    assert "try: raftctl node remove n1 --force" in log_lines
    assert "n1" in started()
    log_lines = raftctl("node", "remove", "n1", code=ExitCode.UNAVAILABLE)
    assert "try: raftctl node remove n1 --force" in log_lines
    admin(raftctl).behind = set()
    assert raftctl("node", "remove", "n1", "--force") == "removed n1; voters: n2, n3\n"
    assert raftctl.names == ("n2", "n3")
    assert set(started()) == {"n2"}


def test_an_interrupted_removal_prints_how_to_continue(raftctl: CommandLine) -> None:
    """The suggested command must contain `n1` instead of `leader`, because the leader may have changed by then."""
    admin(raftctl).failures["remove_member"] = KeyboardInterrupt()
    log_lines = raftctl("node", "remove", "leader", "--keep-data", code=ExitCode.INTERRUPTED)
    assert (
        log_lines
        == "n1 may already be removed from the cluster; to continue: raftctl node remove n1 --keep-data\n"
    )
    admin(raftctl).failures["add_member"] = KeyboardInterrupt()
    log_lines = raftctl("-c", "c", "node", "add", "--learner", code=ExitCode.INTERRUPTED)
    assert log_lines == (
        "n4 may have been added; to continue: raftctl -c c node add n4 --learner; "
        "to undo: raftctl -c c node remove n4\n"
    )


def test_a_node_is_not_stopped_if_its_removal_is_unknown(raftctl: CommandLine, started: Started) -> None:
    admin(raftctl).failures["remove_member"] = OutcomeUnknown("the outcome is unknown: n1 was lost")
    assert "try: raftctl node remove n3" in raftctl("node", "remove", "n3", code=ExitCode.UNAVAILABLE)
    admin(raftctl).leader = ""
    del admin(raftctl).members_["n3"]
    assert "there is no leader" in raftctl("node", "remove", "n3", code=ExitCode.UNAVAILABLE)
    assert set(started()) == {"n1", "n2", "n3"}


def test_reserved_names_are_refused(raftctl: CommandLine) -> None:
    log_lines = raftctl("node", "add", "leader", code=ExitCode.USAGE)
    assert log_lines == (
        "error: 'leader' is reserved and cannot be the name of a node\ntry: choose another name\n"
    )


def test_after_a_failed_removal_the_node_is_a_normal_member(raftctl: CommandLine) -> None:
    """`cluster up` does not wait for nodes that are marked as leaving. A failed removal must undo this mark."""

    def may_have_left() -> bool:
        return raftctl.launcher.directory.require().node("n3").leaving

    for failure in (NoQuorum("no quorum"), NoLeader("nobody leads"), InvalidChange("no")):
        for words, method in ((("remove", "n3"), "remove_member"), (("replace", "n3"), "add_member")):
            admin(raftctl).failures[method] = failure
            raftctl("node", *words, code=failure.exit_code)
            assert not may_have_left()
    admin(raftctl).failures["remove_member"] = OutcomeUnknown("not known")
    raftctl("node", "remove", "n3", code=ExitCode.UNAVAILABLE)
    assert may_have_left()
    admin(raftctl).failures["remove_member"] = NoQuorum("no quorum")
    raftctl("node", "remove", "n3", code=ExitCode.UNAVAILABLE)
    assert may_have_left(), "the first request may still remove it"


def test_a_node_that_was_not_removed_is_a_normal_member(raftctl: CommandLine, started: Started) -> None:
    admin(raftctl).failures["remove_member"] = OutcomeUnknown("not known")
    raftctl("node", "remove", "n3", code=ExitCode.UNAVAILABLE)
    admin(raftctl).members_["n2"] = replace(admin(raftctl).members_["n2"], replaces="n3")
    raftctl("cluster", "start")
    assert raftctl.launcher.directory.require().node("n3").leaving, "a replacement is in progress"
    admin(raftctl).members_["n2"] = replace(admin(raftctl).members_["n2"], replaces=None)
    raftctl("kill", "n3")
    (raftctl.launcher.directory.node("n3") / "crash").touch()
    assert "n3 exited during its start" in raftctl("cluster", "start", code=ExitCode.DEGRADED)
    (raftctl.launcher.directory.node("n3") / "crash").unlink()
    assert "started n3" in raftctl("cluster", "start")
    assert not raftctl.launcher.directory.require().node("n3").leaving
    assert set(started()) == {"n1", "n2", "n3"}


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("add", "n2"), ExitCode.REJECTED),
        (("add", "leader"), ExitCode.USAGE),
        (("add", ""), ExitCode.USAGE),
        (("add", "../n4"), ExitCode.USAGE),
        (("add", "--replace", "n9"), ExitCode.NOT_FOUND),
        (("add", "--address", "127.0.0.1:1"), ExitCode.USAGE),
        (("remove", "n9"), ExitCode.NOT_FOUND),
        (("remove", "n1,n2"), ExitCode.NOT_FOUND),
        (("replace", "n9"), ExitCode.NOT_FOUND),
    ],
)
def test_invalid_arguments_are_refused(raftctl: CommandLine, words: tuple[str, ...], code: ExitCode) -> None:
    log_lines = raftctl("node", *words, code=code)
    assert log_lines.startswith("error: ")
    assert len(log_lines.splitlines()) <= 3
    assert raftctl.names == ("n1", "n2", "n3")
