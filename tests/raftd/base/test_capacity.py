"""Tests for detecting a machine's cores and memory."""

import os
from pathlib import Path

import pytest

from raftd.base import capacity

GIB = 1 << 30


@pytest.fixture(autouse=True)
def _large_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the machine 64 cores and 64 GiB, and no allocation."""
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 64, "SC_PAGE_SIZE": GIB}.get)


def write_cgroups(root: Path, cgroups: str | None, files: dict[str, object]) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    if cgroups:
        contents["proc/self/cgroup"] = cgroups
    for name, text in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("cgroups", "files", "cores", "gib"),
    [
        pytest.param(None, {}, 64, 64, id="no-cgroups"),
        pytest.param(
            "0::/a/b", {"a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}, 64, 64, id="v2-unlimited"
        ),
        pytest.param(
            "0::/a/b",
            {"a/b/cpu.max": "250000 100000", "a/b/memory.high": 2 * GIB},
            3,
            2,
            id="v2-cores-round-up",
        ),
        pytest.param(
            "0::/a/b",
            {"a/cpu.max": "1000 100000", "a/memory.max": GIB, "a/b/memory.max": 2 * GIB},
            1,
            1,
            id="v2-parent-is-lower",
        ),
        pytest.param(
            "0::/", {"cpu.max": "9900000 100000", "memory.max": 99 * GIB}, 64, 64, id="v2-above-hardware"
        ),
        pytest.param(
            "1:cpu:/",
            {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000},
            64,
            64,
            id="v1-unlimited",
        ),
        pytest.param(
            "4:memory:/on/the:host\n2:cpu,cpuacct:/a\n0::/",
            {
                "memory/memory.limit_in_bytes": 3 * GIB,
                "cpu,cpuacct/a/cpu.cfs_quota_us": 400000,
                "cpu,cpuacct/a/cpu.cfs_period_us": 100000,
            },
            4,
            3,
            id="v1-limited",
        ),
    ],
)
def test_lowest_cgroup_limit_applies(
    tmp_path: Path, cgroups: str | None, files: dict[str, object], cores: int, gib: int
) -> None:
    """`cgroups` is the content of /proc/self/cgroup. A CPU limit is a quota divided by a period."""
    write_cgroups(tmp_path, cgroups, files)

    assert capacity.cores(tmp_path) == cores
    assert capacity.memory_mib(tmp_path) == gib * 1024


@pytest.mark.parametrize(
    ("files", "group"),
    [
        pytest.param({}, None, id="no-memory-controller"),
        pytest.param({"a/b/memory.oom.group": 0, "a/b/memory.max": GIB}, None, id="off"),
        pytest.param({"a/b/memory.oom.group": 1, "a/b/memory.max": GIB}, "a/b", id="own"),
        pytest.param({"a/b/memory.oom.group": 1, "a/memory.max": GIB}, "a/b", id="below-the-limit"),
        pytest.param({"a/b/memory.oom.group": 0, "a/memory.oom.group": 1}, "a", id="parent-without-limit"),
        pytest.param({"a/b/memory.oom.group": 1, "a/memory.oom.group": 1}, "a", id="highest-wins"),
        pytest.param({"a/memory.oom.group": 1, "a/b/memory.max": GIB}, None, id="above-the-limit"),
        pytest.param({"a/memory.oom.group": 1, "a/b/memory.max": 99 * GIB}, "a", id="limit-above-hardware"),
        pytest.param(
            {"a/memory.oom.group": 1, "a/memory.max": GIB, "a/b/memory.max": GIB}, "a", id="equal-limits"
        ),
        pytest.param({"a/c/memory.oom.group": 1, "a/b/c/memory.oom.group": 1}, None, id="sibling-and-child"),
        pytest.param({"memory.oom.group": 1, "memory.max": GIB}, ".", id="container-mount"),
    ],
)
def test_oom_group_counts_up_to_cgroup_that_runs_out(
    tmp_path: Path, files: dict[str, object], group: str | None
) -> None:
    write_cgroups(tmp_path, "0::/a/b", files)
    assert capacity.find_oom_group(tmp_path) == (group and tmp_path / "sys/fs/cgroup" / group)


@pytest.mark.parametrize(
    ("files", "group"),
    [
        pytest.param({}, None, id="no-memory-controller"),
        pytest.param({"a/b/memory.high": "max", "a/b/memory.max": GIB}, None, id="off"),
        pytest.param({"a/b/memory.high": GIB, "a/b/memory.max": "max"}, "a/b", id="own"),
        pytest.param({"a/b/memory.high": GIB, "a/b/memory.max": 2 * GIB}, "a/b", id="below-max"),
        pytest.param({"a/b/memory.high": GIB, "a/b/memory.max": GIB}, None, id="equal-to-max"),
        pytest.param({"a/b/memory.high": 2 * GIB, "a/memory.max": GIB}, None, id="above-parent-max"),
        pytest.param({"a/memory.high": 2 * GIB, "a/b/memory.max": GIB}, None, id="parent-above-max"),
        pytest.param({"a/memory.high": GIB, "a/b/memory.high": 2 * GIB}, "a", id="lowest-wins"),
        pytest.param({"a/b/memory.high": 99 * GIB}, None, id="above-hardware"),
        pytest.param({"memory.high": GIB}, ".", id="container-mount"),
    ],
)
def test_memory_high_counts_only_below_every_hard_limit(
    tmp_path: Path, files: dict[str, object], group: str | None
) -> None:
    write_cgroups(tmp_path, "0::/a/b", files)
    assert capacity.find_throttling_group(tmp_path) == (group and tmp_path / "sys/fs/cgroup" / group)


def test_settings_are_found_in_cgroup_namespace(tmp_path: Path) -> None:
    write_cgroups(tmp_path, "0::/", {"memory.oom.group": 1, "memory.high": GIB, "memory.max": 2 * GIB})
    assert capacity.find_oom_group(tmp_path) == tmp_path / "sys/fs/cgroup"
    assert capacity.find_throttling_group(tmp_path) == tmp_path / "sys/fs/cgroup"


@pytest.mark.parametrize(
    ("variables", "cores", "mib"),
    [
        pytest.param(
            {"CPUS_ON_NODE": "8", "CPUS_PER_TASK": "2", "MEM_PER_NODE": "4000"}, 8, 4000, id="per-node"
        ),
        pytest.param({"CPUS_PER_TASK": "4", "MEM_PER_CPU": "500"}, 4, 2000, id="per-cpu"),
        pytest.param({"GPUS_ON_NODE": "2", "MEM_PER_GPU": "500"}, 64, 1000, id="per-gpu"),
        pytest.param({"CPUS_ON_NODE": "many", "MEM_PER_NODE": "0"}, 64, 65536, id="invalid-values"),
    ],
)
def test_slurm_limits_cores_and_memory(
    tmp_path: Path, variables: dict[str, str], cores: int, mib: int
) -> None:
    os.environ.update({f"SLURM_{name}": value for name, value in variables.items()})
    assert capacity.cores(tmp_path) == cores
    assert capacity.memory_mib(tmp_path) == mib


def test_explicit_labels_override_detected_resources() -> None:
    labels = {"mem": "1G", "zone": "a"}
    assert capacity.with_memory_label(labels, reserved_mib=100) == labels


def test_memory_label_excludes_node_overhead() -> None:
    os.environ["SLURM_MEM_PER_NODE"] = "400"
    overhead_mib = capacity.overhead_mib(slots=2, is_worker=False)  # 122 MiB
    assert capacity.with_memory_label({}, overhead_mib)["mem"] == "278M"


def test_memory_label_is_never_negative() -> None:
    os.environ["SLURM_MEM_PER_NODE"] = "400"
    assert capacity.with_memory_label({}, reserved_mib=500)["mem"] == "0M"
