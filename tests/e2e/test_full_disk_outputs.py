"""A finished task's outputs survive full disks. Nodes and clients run as a non-root user."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftd.errors import ExitCode
from tests.support.hosts import Host, network
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("large"), pytest.mark.hosts]

TIMEOUT_S = 120.0
PAST_TIMEOUT_MS = 20_000
"""Longer than the run timeout of 5 s, and than the 10 s after it at which a 1.2.0 leader marked the attempt."""
OUTPUTS = "--out model.bin --out metrics.txt"
SCRIPT = "cp ~/model.bin .; echo 0.9 > metrics.txt"
IMPATIENT_RAFTD = (
    "python -c 'from raftd.app.cli import main; from raftd.blobs.cluster import DEFAULT_TIMEOUTS; "
    'object.__setattr__(DEFAULT_TIMEOUTS, "give_up_s", 6); main()\''
)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    """A user with the 100 MiB file `model.bin`, three members on the 500 MiB disk `disk`, and the 250 MiB `small`."""
    with network("m1", directory=tmp_path) as hosts:
        root = hosts["m1"]
        user = root.as_non_root()
        for name, size in (("disk", "500m"), ("small", "250m")):
            root.run(f"mkdir {name} && mount -t tmpfs -o size={size},uid={user.uid},mode=700 tmpfs {name}")
        user.variables["XDG_STATE_HOME"] = str(user.home / "disk")
        user.run("head -c 100M /dev/urandom > model.bin")
        user.run("raftctl cluster up -n 3 --slots 0 && raftctl cluster invite worker --role worker")
        yield user


def start_worker(host: Host, name: str, data_dir: str = "", raftd: str = "raftd") -> None:
    address = f"127.0.0.1:{7600 + 10 * int(name[1:])}"
    options = f"--name {name} --data-dir {data_dir or name} --slots 1 --listen {address}"
    host.start(f"echo $$ > {name}.pid; exec {raftd} run --join-file worker.join {options}")
    wait_until(
        lambda: name in {row["node"] for row in query(host, "status")["free_nodes"]}, TIMEOUT_S, "the worker"
    )


def query(host: Host, command: str) -> Any:
    return json.loads(host.run(f"raftctl {command} -o json"))


def attempts(host: Host) -> list[tuple[str, str]]:
    return [(attempt["node"], attempt["outcome"]) for attempt in query(host, "task info t1")["attempts"]]


def waits_for_space(host: Host, task: str) -> bool:
    return "disk space" in query(host, f"task explain {task}")["cause"]


def check_kept(host: Host) -> None:
    path = query(host, "task info t1")["attempts"][0]["reason_fields"]["path"]
    host.run(f"cmp model.bin '{path}/model.bin' && test -s '{path}/metrics.txt'")


def check_success(host: Host) -> None:
    host.run(
        "raftctl wait t1 && raftctl result t1 --into got && cmp model.bin got/model.bin", timeout_s=TIMEOUT_S
    )


@pytest.fixture
def blocked(host: Host) -> Host:
    """The same, once t1 on w1 has waited past its run timeout because the file `disk/filler` fills the members."""
    start_worker(host, "w1")
    host.run(f"fallocate -l 380M disk/filler && raftctl run -d --run-timeout 5s {OUTPUTS} '{SCRIPT}'")

    def is_overdue() -> bool:
        return any(row["elapsed_ms"] > PAST_TIMEOUT_MS for row in query(host, "status")["executing"])

    wait_until(is_overdue, TIMEOUT_S, "the run timeout to pass")
    return host


def test_full_members_are_named_and_the_task_succeeds_later(blocked: Host) -> None:
    findings = query(blocked, "status")["findings"]
    assert {item["node"] for item in findings if item["code"] == "no_space_for_outputs"} == {"n1", "n2", "n3"}
    assert "no space for the outputs" in blocked.run("raftctl doctor", code=1)
    assert "n1, n2, n3" in query(blocked, "task explain t1")["cause"]

    blocked.run("raftctl kill leader && rm disk/filler")
    check_success(blocked)
    assert attempts(blocked) == [("w1", "succeeded")]
    assert not blocked.run("ls w1/kept")


def test_undeclared_files_that_never_fit_are_kept_with_a_hint(host: Host) -> None:
    start_worker(host, "w1", raftd=IMPATIENT_RAFTD)
    host.run(f"fallocate -l 380M disk/filler && raftctl run -d --cwd private --retries 1 '{SCRIPT}'")
    host.run("raftctl wait t1", code=ExitCode.TASK_FAILED, timeout_s=TIMEOUT_S)
    assert attempts(host) == [("w1", "failed")]
    reason = query(host, "task info t1")["reason"]
    assert all(text in reason for text in ("n1", "$TMPDIR", "--no-keep"))
    check_kept(host)

    host.run(f"raftctl run --no-keep --cwd private '{SCRIPT}'", timeout_s=TIMEOUT_S)


def test_stdout_waits_for_full_members(host: Host) -> None:
    host.run("raftctl run -d seq 2000 && raftctl run -d seq 500000 && raftctl task pause t1 t2")
    start_worker(host, "w1")
    host.run("fallocate -l $(($(df -m --output=avail disk | tail -1) - 45))M disk/filler")
    for task, count in (("t1", 2000), ("t2", 500_000)):
        host.run(f"raftctl task resume {task}")
        wait_until(partial(waits_for_space, host, task), TIMEOUT_S, "the wait for disk space")
        host.run(
            f"mv disk/filler filler && raftctl wait {task} && seq {count} > expected", timeout_s=TIMEOUT_S
        )
        host.run(f"raftctl result {task} | cmp - expected && mv filler disk/filler")


def test_endless_stdout_leaves_space_for_the_log_and_other_tasks(host: Host) -> None:
    host.run("raftctl cluster down --yes && raftctl cluster up -n 3 --slots 1")
    host.start("while df -m --output=avail disk | tail -1 >> free; do sleep 0.05; done")
    host.run("raftctl run -d yes && raftctl wait t1", code=ExitCode.TASK_FAILED)
    assert query(host, "task info t1")["reason_code"] == "outputs_not_stored"
    assert int(host.run("sort -n free | head -1")) > 200

    host.run("raftctl run -d --array 1-3 yes && raftctl wait last", code=ExitCode.TASK_FAILED)
    assert int(host.run("sort -n free | head -1")) > 100
    host.run("raftctl wait $(raftctl run -dq seq 500000) && raftctl cluster wait --for healthy")


def test_cancellation_keeps_the_outputs(blocked: Host) -> None:
    blocked.run("raftctl cancel t1")
    wait_until(lambda: query(blocked, "task info t1")["state"] == "cancelled", TIMEOUT_S, "the cancellation")
    check_kept(blocked)


@pytest.mark.parametrize(
    ("fault", "outcome"),
    [("raftctl node drain w1 --deadline 1s", "cancelled"), ("kill -KILL $(cat w1.pid)", "lost")],
    ids=["drain", "node loss"],
)
def test_task_reruns_without_a_retry(blocked: Host, fault: str, outcome: str) -> None:
    blocked.run(fault)
    wait_until(lambda: attempts(blocked) == [("w1", outcome)], TIMEOUT_S, "the attempt to end")
    blocked.run("rm disk/filler")
    start_worker(blocked, "w2")
    check_success(blocked)


def test_full_worker_keeps_the_outputs_until_it_needs_the_space(host: Host) -> None:
    # The model fits, but its copy in the blob store does not.
    host.run("fallocate -l 60M small/filler")
    start_worker(host, "w1", "small/data")
    start_worker(host, "w2")
    host.run("raftctl node cordon w2")
    host.run(f"raftctl run -d {OUTPUTS} 'until test -e ~/go; do sleep 0.1; done; {SCRIPT}'")
    wait_until(lambda: query(host, "task info t1")["state"] == "running", TIMEOUT_S, "t1 to start")
    host.run("raftctl node uncordon w2 && touch go")

    check_success(host)
    assert attempts(host) == [("w1", "crashed"), ("w2", "succeeded")]
    host.run("kill $(cat w1.pid); while kill -0 $(cat w1.pid); do sleep 0.1; done")
    start_worker(host, "w1", "small/data")
    check_kept(host)

    host.run("fallocate -l 80M small/more")
    wait_until(lambda: not host.run("ls small/data/kept"), TIMEOUT_S, "the eviction")
    host.run("raftctl cluster wait --for healthy")


def test_local_cluster_does_not_rerun_on_its_full_disk(host: Host) -> None:
    host.run(
        "raftctl cluster down --yes && raftctl cluster up -n 3 --slots 1 && fallocate -l 240M disk/filler"
    )
    host.run(f"raftctl run -d --retries 1 {OUTPUTS} '{SCRIPT}'")
    host.run("raftctl wait t1", code=ExitCode.TASK_FAILED)
    assert len(attempts(host)) == 1
    check_kept(host)


def test_directory_that_cannot_be_packed_does_not_rerun(host: Host) -> None:
    """Here the slot runs out of space, rather than the blob store."""
    host.run(
        "raftctl cluster down --yes && raftctl cluster up -n 3 --slots 1 && fallocate -l 290M disk/filler"
    )
    host.run("raftctl run -d --retries 1 --out model 'mkdir model && cp ~/model.bin model'")
    host.run("raftctl wait t1", code=ExitCode.TASK_FAILED)
    [attempt] = query(host, "task info t1")["attempts"]
    assert "no space to pack" in attempt["reason"]
    host.run(f"cmp model.bin '{attempt['reason_fields']['path']}/model/model.bin'")
