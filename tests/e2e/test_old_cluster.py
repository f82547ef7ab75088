"""A stored local cluster of version 0.2.0, and its backup. ``upgrade.py`` tries a running one."""

import json
import socket

import pytest

from tests.e2e.conftest import ClusterFactory
from tests.old_versions import NUMBERS, tree_of, unpack_old_cluster


def test_commands_say_what_to_do_and_neither_connect_nor_change_anything(cluster: ClusterFactory) -> None:
    old = cluster(0, name="default")
    directory = unpack_old_cluster(old.home)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        record = json.loads((directory / "cluster.json").read_text())
        record["nodes"][0]["port"] = listener.getsockname()[1]
        (directory / "cluster.json").write_text(json.dumps(record))
        before = tree_of(directory)
        for command in ("status", "cluster up", "node start n1"):
            assert "raftctl cluster recover default" in old.run(*command.split(), code=1).stderr
        assert "raftctl cluster recover default" in old.run("doctor", code=1).stdout
        assert [(row["state"], row["old_version"]) for row in old.json("cluster", "list")] == [
            ("stopped", True)
        ]
        old.run("cluster", "stop")
        assert tree_of(directory) == before
        old.run("cluster", "down")
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert not directory.exists()


@pytest.mark.parametrize(
    "backup", [pytest.param("old.backup", marks=pytest.mark.nightly), "recovered.backup"]
)
def test_its_tasks_run_in_a_new_cluster(cluster: ClusterFactory, backup: str) -> None:
    new = cluster(0)
    unpack_old_cluster(new.home)
    new.run("cluster", "recover", "default", "--into", "recovered.backup")
    new.run("cluster", "up", "-n", "1", "--from", backup)
    new.run("node", "uncordon", "--all")
    new.run("task", "wait", "t1", "t2", "t3")
    assert new.run("logs", "t2").stdout == "hello\n"
    new.run("blob", "get", "numbers", "--to", "numbers.txt")
    assert (new.home / "numbers.txt").read_text() == NUMBERS
