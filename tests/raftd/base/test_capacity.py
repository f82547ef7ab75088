"""Tests for detecting a machine's cores, memory and GPUs."""

import os
from pathlib import Path

import pytest

from raftd.base import capacity
from raftd.base.addresses import MAX_TEXT_CHARS
from raftd.base.capacity import AMD, NVIDIA

GIB = 1 << 30
UUIDS = [f"GPU-{number:08x}-d72c-4106-c12f-20bd9faed9f6" for number in range(30)]


@pytest.fixture(autouse=True)
def _large_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Give the machine 64 cores and 64 GiB, no allocation, and only the programs in ``tmp_path``."""
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 64, "SC_PAGE_SIZE": GIB}.get)
    os.environ["PATH"] = str(tmp_path)


def write_script(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("cgroups", "files", "cores", "gib"),
    [
        (None, {}, 64, 64),
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}, 64, 64),
        ("0::/a/b", {"a/b/cpu.max": "250000 100000", "a/b/memory.high": 2 * GIB}, 3, 2),
        ("0::/a/b", {"a/cpu.max": "1000 100000", "a/memory.max": GIB, "a/b/memory.max": 2 * GIB}, 1, 1),
        ("0::/", {"cpu.max": "9900000 100000", "memory.max": 99 * GIB}, 64, 64),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, 64, 64),
        (
            "4:memory:/on/the:host\n2:cpu,cpuacct:/a\n0::/",
            {
                "memory/memory.limit_in_bytes": 3 * GIB,
                "cpu,cpuacct/a/cpu.cfs_quota_us": 400000,
                "cpu,cpuacct/a/cpu.cfs_period_us": 100000,
            },
            4,
            3,
        ),
    ],
)
def test_lowest_cgroup_limit_applies(
    tmp_path: Path, cgroups: str | None, files: dict[str, object], cores: int, gib: int
) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    if cgroups:
        contents["proc/self/cgroup"] = cgroups
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    assert (capacity.cores(tmp_path), capacity.memory_mib(tmp_path)) == (cores, gib * 1024)


@pytest.mark.parametrize(
    ("variables", "cores", "mib"),
    [
        ({"CPUS_ON_NODE": "8", "CPUS_PER_TASK": "2", "MEM_PER_NODE": "4000"}, 8, 4000),
        ({"CPUS_PER_TASK": "4", "MEM_PER_CPU": "500"}, 4, 2000),
        ({"GPUS_ON_NODE": "2", "MEM_PER_GPU": "500"}, 64, 1000),
        ({"CPUS_ON_NODE": "many", "MEM_PER_NODE": "0"}, 64, 65536),
    ],
)
def test_slurm_limits_cores_and_memory(
    tmp_path: Path, variables: dict[str, str], cores: int, mib: int
) -> None:
    os.environ.update({f"SLURM_{name}": value for name, value in variables.items()})
    assert (capacity.cores(tmp_path), capacity.memory_mib(tmp_path)) == (cores, mib)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "0,1,2"),
        ({NVIDIA: "2, 0,2"}, "2,0"),
        ({NVIDIA: ""}, None),
        ({NVIDIA: "-1"}, None),
        ({NVIDIA: "1,-1,0"}, "1"),
        ({NVIDIA: UUIDS[0]}, UUIDS[0]),
        ({NVIDIA: ",".join(UUIDS[:8])}, ",".join(uuid[:12] for uuid in UUIDS[:8])),
        ({AMD: "3"}, "3"),
        ({"SLURM_JOB_ID": "7"}, None),
        ({"SLURM_JOB_ID": "7", NVIDIA: "NoDevFiles"}, None),
        ({"SLURM_JOB_ID": "7", NVIDIA: "1", AMD: "1"}, "1"),
    ],
)
def test_gpu_variables_take_precedence_over_driver(
    tmp_path: Path, variables: dict[str, str], expected: str | None
) -> None:
    write_script(tmp_path / "nvidia-smi", r"printf '0\n1\n2\n'")
    os.environ.update(variables)
    assert capacity.with_resource_labels({}).get("gpus") == expected


def test_explicit_labels_override_detected_resources() -> None:
    os.environ[NVIDIA] = "0"
    labels = {"mem": "1G", "gpus": "", "zone": "a"}
    assert capacity.with_resource_labels(labels, 100) == labels


def test_memory_label_excludes_node_overhead() -> None:
    os.environ["SLURM_MEM_PER_NODE"] = "400"
    assert capacity.with_resource_labels({}, capacity.overhead_mib(2, is_worker=False))["mem"] == "278M"
    assert capacity.with_resource_labels({}, 500)["mem"] == "0M"


def test_oversized_gpu_label_is_truncated_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    os.environ[NVIDIA] = ",".join(UUIDS)
    label = capacity.with_resource_labels({})["gpus"]
    assert len(label) <= MAX_TEXT_CHARS
    assert label.split(",") == [uuid[:12] for uuid in UUIDS[:19]]
    assert "30 GPUs" in caplog.text


def test_gpu_vendor_is_detected_from_driver(tmp_path: Path) -> None:
    assert (capacity.gpu_variable(), capacity.gpus()) == (NVIDIA, ())
    write_script(tmp_path / "rocm-smi", r"printf 'device,GPU ID\ncard0,0x738c\ncard1,0x738c\n'")
    assert (capacity.gpu_variable(), capacity.gpus()) == (AMD, ("0", "1"))
    os.environ.update({NVIDIA: "1", AMD: "1"})
    assert (capacity.gpu_variable(), capacity.gpus()) == (AMD, ("1",))


@pytest.mark.parametrize(
    ("script", "timeout_s", "message"),
    [
        ("echo 0; echo version mismatch >&2; exit 18", 60, "version mismatch"),
        ("echo No devices were found", 60, "No devices"),
        ("exec /bin/sleep 60", 0.01, "timed out"),
    ],
)
def test_driver_failure_is_logged(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    script: str,
    timeout_s: float,
    message: str,
) -> None:
    write_script(tmp_path / "nvidia-smi", script)
    monkeypatch.setattr(capacity, "DRIVER_TIMEOUT_S", timeout_s)
    assert capacity.gpus() == ()
    assert message in caplog.text
