"""Tests for a worker's default name, directory, ports and time limit."""

from __future__ import annotations

import socket
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.app.worker_defaults import SLURM_MARGIN_S, apply_defaults, deadline_ms, with_suffix
from raftd.base.config import NodeConfig, check_name, load
from raftd.errors import ConfigError
from raftd.security.join_file import WORKER, read
from raftd.slot.system.lease_clock import boottime_ms
from tests.support.certificates import write_join_file
from tests.support.ports import free_port

MAX_NAME_CHARS = 64
NO_TIME_LIMIT = "0"
NO_DEADLINE = 0


@pytest.fixture(autouse=True)
def temp_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a private temp directory, and hide any batch allocation that the tests run in."""
    (tmp_path / "t m p").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "t m p"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for name in ("SLURM_JOB_ID", "SLURM_JOB_END_TIME", "NOMAD_ALLOC_ID"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "t m p"


def load_config(path: Path, **flags: Any) -> NodeConfig:
    file = path / "workers.join"
    if not file.exists():
        write_join_file(file, cluster_id=0xC1, name="workers", members=["n1=1@127.0.0.1:1"], role=WORKER)
    join_file = read(file)
    return load(
        flags,
        environment={},
        file=None,
        join_settings=join_file.node_settings(file),
        nodes_dir=join_file.nodes_dir,
    )


@pytest.mark.parametrize(
    ("variable", "value", "suffix"),
    [
        ("SLURM_JOB_ID", "4711", "-4711"),
        ("NOMAD_ALLOC_ID", "5456bd7a-9fc0-c0dd-6131-cbee77f57577", "-5456bd7a"),
    ],
)
def test_default_name_includes_batch_job_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, suffix: str
) -> None:
    base_name = load_config(tmp_path).name
    monkeypatch.setenv(variable, value)
    assert load_config(tmp_path).name == (base_name + suffix)[-MAX_NAME_CHARS:]


def test_suffix_keeps_maximum_length_name_valid() -> None:
    longest_name = "x" * MAX_NAME_CHARS
    assert check_name("name", with_suffix(longest_name)) != longest_name


def test_temp_directory_is_removed_after_error(tmp_path: Path, temp_dir: Path) -> None:
    with pytest.raises(KeyError), apply_defaults(load_config(tmp_path, name="w1")):
        raise KeyError
    assert list(temp_dir.iterdir()) == []


def test_startup_removes_only_temp_directories_of_killed_workers(tmp_path: Path, temp_dir: Path) -> None:
    config = load_config(tmp_path, name="w1")
    with apply_defaults(config) as first:
        in_use = first.data_dir.parent
        # A killed worker leaves its pid in an unlocked file. A starting worker has not written it yet.
        killed = Path(f"{in_use}-killed")
        starting = Path(f"{in_use}-starting")
        for directory, pid in ((killed, "17\n"), (starting, "")):
            directory.mkdir()
            (directory / "lock").write_text(pid)

        with apply_defaults(config) as second:
            assert set(temp_dir.iterdir()) == {in_use, starting, second.data_dir.parent}
    assert list(temp_dir.iterdir()) == [starting]


def test_temp_directory_of_another_host_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = load_config(tmp_path)
    # Recreate the directory of a worker on a host whose name begins with this host's name.
    monkeypatch.setattr(socket, "gethostname", lambda: "lab-worker-1")
    with apply_defaults(config) as other:
        directory = other.data_dir.parent
    directory.mkdir()
    (directory / "lock").write_text("17\n")  # a network file system may not show that it is locked
    monkeypatch.setattr(socket, "gethostname", lambda: "lab")
    with apply_defaults(config):
        assert directory.exists()


def test_explicit_data_dir_is_not_temporary(tmp_path: Path) -> None:
    with apply_defaults(load_config(tmp_path, data_dir=tmp_path / "data")) as config:
        assert config.temporary is False
        assert config.data_dir == tmp_path / "data"


def test_busy_port_is_replaced_only_without_explicit_address(tmp_path: Path) -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"

    def choose_address(**flags: str) -> str:
        # `address` stands in for the default address: unlike a flag, `replace` does not make it explicit.
        with apply_defaults(replace(load_config(tmp_path, **flags), listen=address)) as config:
            return config.listen

    with socket.create_server(("127.0.0.1", port + 1)):  # a node also needs the next port
        assert choose_address() != address
        assert choose_address(listen=address) == address
        assert choose_address(advertise="somewhere:7411") == address


@pytest.mark.parametrize("text", ["soon", "-5m", "400d"])
def test_invalid_idle_timeout_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="--idle-timeout"):
        load_config(tmp_path, idle_timeout=text)


def fake_slurm_job(path: Path, monkeypatch: pytest.MonkeyPatch, squeue: str) -> None:
    """Pretend to run in Slurm job 7. The `squeue` script prints lines of a job id and its remaining time."""
    (path / "squeue").write_text(f"#!/bin/sh\n{squeue}\n")
    (path / "squeue").chmod(0o700)
    monkeypatch.setenv("PATH", str(path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")


@pytest.mark.parametrize(
    ("squeue", "time_limit", "remaining_s"),
    [
        pytest.param(
            "echo 70 0:30; echo 7 1-02:03:04",  # job 70 must not be mistaken for job 7
            NO_TIME_LIMIT,
            timedelta(days=1, hours=2, minutes=3, seconds=4).total_seconds() - SLURM_MARGIN_S,
            id="slurm-limit-with-days",
        ),
        pytest.param("echo 7 59:00", "1h", 59 * 60 - SLURM_MARGIN_S, id="slurm-limit-is-earlier"),
        pytest.param("echo 7 2:00:00", "1h", 3_600, id="configured-limit-is-earlier"),
    ],
)
def test_deadline_is_earlier_of_slurm_and_configured_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, squeue: str, time_limit: str, remaining_s: float
) -> None:
    fake_slurm_job(tmp_path, monkeypatch, squeue)
    before_ms = boottime_ms()

    actual_ms = deadline_ms(load_config(tmp_path, time_limit=time_limit))

    remaining_ms = 1_000 * remaining_s
    assert before_ms + remaining_ms <= actual_ms <= boottime_ms() + remaining_ms


def test_deadline_falls_back_to_end_time_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_slurm_job(tmp_path, monkeypatch, squeue="exit 1")
    before_ms = boottime_ms()
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 600))

    actual_ms = deadline_ms(load_config(tmp_path, time_limit=NO_TIME_LIMIT))

    remaining_ms = 1_000 * (600 - SLURM_MARGIN_S)
    rounding_ms = 2_000
    assert before_ms + remaining_ms - rounding_ms <= actual_ms <= boottime_ms() + remaining_ms


def test_unlimited_job_ignores_end_time_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_slurm_job(tmp_path, monkeypatch, squeue="echo 7 UNLIMITED")
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 600))
    assert deadline_ms(load_config(tmp_path, time_limit=NO_TIME_LIMIT)) == NO_DEADLINE


def test_job_with_unknown_limit_has_no_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_slurm_job(tmp_path, monkeypatch, squeue="exit 1")
    assert deadline_ms(load_config(tmp_path, time_limit=NO_TIME_LIMIT)) == NO_DEADLINE
