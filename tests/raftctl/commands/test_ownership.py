"""The commands in a cluster with several owners."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftctl import Client
from raftd.errors import PermissionDenied
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell, use_invitation


def test_lists_show_owners_and_words_mean_ones_own(
    shell: Shell, cluster: ThreadedCluster, joined: str
) -> None:
    use_invitation(cluster, joined, "bob", "submitter")
    cluster.submit(array=ArrayRange(0, 1), owner="bob", name="map")
    lists = (("task", "list"), ("job", "list"), ("status",))
    assert not any("OWNER" in shell(*words).out for words in lists)
    cluster.submit(array=ArrayRange(0, 0), owner="anna", name="map")
    cluster.submit(owner="anna", name="other")
    assert all("OWNER" in (out := shell(*words).out) and "anna" in out for words in lists)
    assert shell("task", "list", "--mine", "-q").out == "t1\nt2\n"
    assert shell("task", "list", "t1", "t4", "--owner", "anna", "-q").out == "t4\n"
    assert shell("job", "list", "--owner", "anna", "-q").out == "j2\n"
    for word in ("last", "map"):
        assert shell("job", "info", word, "-q").out == "j1\n"
        assert shell("task", "info", word, "-q").out == "t1\nt2\n"
    assert shell("task", "info", "other", "-q").out == "t4\n"

    assert "requires the operator role" in shell("cancel", "--all-owners").err
    assert shell("cancel", "all").out == "j1: 2 tasks cancelled\n"
    use_invitation(cluster, joined, "olga", "operator")
    assert shell("cancel", "all").err == "nothing to cancel for owner olga\n"
    assert sorted(shell("cancel", "all", "--all-owners", "-q").out.split()) == ["j2", "t4"]


def test_what_others_produce_is_refused_and_never_empty(
    shell: Shell, cluster: ThreadedCluster, joined: str, tmp_path: Path
) -> None:
    use_invitation(cluster, joined, "bob", "submitter")
    cluster.submit(array=ArrayRange(0, 2), owner="anna")
    cluster.end("t1", inline=b"secret", files={"file": b"secret"})
    cluster.end("t2", pb.TASK_STATE_FAILED, reason="secret")
    for words in (
        "result t1", "result t3", f"result t1 --into {tmp_path}", "logs t1", "logs j1", "logs -f t3",
        "logs j1 --failed", "retry t1", "cancel t3",
    ):  # fmt: skip
        ran = shell(*words.split())
        assert (ran.code, ran.out.strip()) == (1, ""), words
        assert "belongs to anna" in ran.err
    assert [shell("wait", name).code for name in ("t1", "t2")] == [0, 5]


def test_the_sdk_refuses_results_and_files_of_others(cluster: ThreadedCluster, tmp_path: Path) -> None:
    cluster.submit(owner="anna")
    cluster.end("t1", inline=b"secret", files={"file": b"secret"})
    with Client(cluster.invite("bob", "submitter")) as client:
        with pytest.raises(PermissionDenied, match="belongs to anna"):
            client.result("t1")
        with pytest.raises(PermissionDenied, match="belongs to anna"):
            client.download_files(client.task("t1"), tmp_path)


@pytest.mark.cluster(3)
def test_names_are_found_without_a_leader(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit(name="map")
    cluster.no_leader()
    assert shell("task", "info", "map", "--stale", "-q").out == "t1\n"
