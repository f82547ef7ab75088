"""Tests for a worker's default name, directory, ports and time limit."""

from __future__ import annotations

import socket
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.app.worker_defaults import SLURM_MARGIN_S, apply_defaults, deadline_ms, with_suffix
from raftd.base.config import NodeConfig, check_name, load
from raftd.errors import ConfigError
from raftd.security.join_file import WORKER, read
from raftd.slot.syscalls import boottime_ms
from tests.support.certificates import write_join_file
from tests.support.ports import free_port


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a private temp directory, and hide any batch allocation that the tests run in."""
    (tmp_path / "t m p").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "t m p"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for name in ("SLURM_JOB_ID", "SLURM_JOB_END_TIME", "NOMAD_ALLOC_ID"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "t m p"


def settings(path: Path, **flags: Any) -> NodeConfig:
    file = path / "workers.join"
    if not file.exists():
        write_join_file(file, 0xC1, "workers", ["n1=1@127.0.0.1:1"], role=WORKER)
    joined = read(file)
    return load(flags, {}, None, joined.node_settings(file), joined.nodes_dir)


@pytest.mark.parametrize(
    ("variable", "value", "end"),
    [
        ("SLURM_JOB_ID", "4711", "-4711"),
        ("NOMAD_ALLOC_ID", "5456bd7a-9fc0-c0dd-6131-cbee77f57577", "-5456bd7a"),
    ],
)
def test_the_name_has_the_id_of_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, end: str
) -> None:
    alone = settings(tmp_path).name
    monkeypatch.setenv(variable, value)
    assert settings(tmp_path).name == (alone + end)[-64:]
    assert check_name("name", with_suffix("x" * 64)) != "x" * 64


def test_a_directory_is_deleted_after_an_error_and_that_of_a_killed_worker_by_the_next_one(
    tmp_path: Path, temporary: Path
) -> None:
    config = settings(tmp_path, name="w1")
    with pytest.raises(KeyError), apply_defaults(config) as first:  # noqa:PT012  # the error must pass through the block
        used = first.data_dir.parent
        killed, starting = (used.with_name(f"{used.name}{number}") for number in (1, 2))
        for other, pid in ((killed, "17\n"), (starting, "")):
            other.mkdir()
            (other / "lock").write_text(pid)
        with apply_defaults(config) as second:
            assert {*temporary.iterdir()} == {used, starting, second.data_dir.parent}
        raise KeyError
    assert [*temporary.iterdir()] == [starting]


def test_the_directory_of_another_machine_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = settings(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "lab-worker-1")
    with apply_defaults(config) as other:
        directory = other.data_dir.parent
    directory.mkdir()
    (directory / "lock").write_text("17\n")  # a network file system may not show that it is locked
    monkeypatch.setattr(socket, "gethostname", lambda: "lab")
    with apply_defaults(config):
        assert directory.exists()


def test_a_given_directory_is_not_temporary(tmp_path: Path) -> None:
    with apply_defaults(settings(tmp_path, data_dir=tmp_path / "own")) as config:
        assert (config.temporary, config.data_dir) == (False, tmp_path / "own")


def test_other_ports_are_taken_only_if_the_user_has_chosen_none(tmp_path: Path) -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"
    with socket.create_server(("127.0.0.1", port + 1)):
        for flags in ({}, {"listen": address}, {"advertise": "somewhere:7411"}):
            with apply_defaults(replace(settings(tmp_path, **flags), listen=address)) as config:
                assert (config.listen == address) == bool(flags)


@pytest.mark.parametrize("text", ["soon", "-5m", "400d"])
def test_a_wrong_duration_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="--idle-timeout"):
        settings(tmp_path, idle_timeout=text)


@pytest.mark.parametrize(
    ("squeue", "time_limit", "has_variable", "left_s"),
    [
        ("echo 70 0:30; echo 7 1-02:03:04", "0", False, 93_784 - SLURM_MARGIN_S),
        ("echo 7 59:00", "1h", False, 3_540 - SLURM_MARGIN_S),
        ("echo 7 2:00:00", "1h", False, 3_600),
        ("echo 7 UNLIMITED", "0", True, None),
        ("exit 1", "0", True, 1_000 - SLURM_MARGIN_S),
        ("exit 1", "0", False, None),
    ],
)
def test_the_earlier_one_of_the_two_time_limits_counts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    squeue: str,
    time_limit: str,
    has_variable: bool,
    left_s: int | None,
) -> None:
    (tmp_path / "squeue").write_text(f"#!/bin/sh\n{squeue}\n")
    (tmp_path / "squeue").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    before_ms = boottime_ms()
    if has_variable:
        monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 1_000))
    found_ms = deadline_ms(settings(tmp_path, time_limit=time_limit))
    if left_s is None:
        assert found_ms == 0
    else:
        assert before_ms - 2_000 <= found_ms - 1_000 * left_s <= boottime_ms()
