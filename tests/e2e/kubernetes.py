"""The commands of ``contrib/chart/README.md`` and ``raftctl pool kubernetes``, on a real API server.

Only ``scripts/nightly`` runs this file, because it needs the programs of Kubernetes.
"""

import json
import os
import re
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.conftest import ROOT
from tests.e2e.kubelet import Kubernetes, kubernetes

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(600)]

PAGE = (ROOT / "contrib" / "chart" / "README.md").read_text()
INSTALL, ADD_WORKERS, REPLACE, NEW_WORKER_FILE = (
    [line.removeprefix("$ ") for line in block.splitlines()]
    for block in re.findall(r"^```console\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
)
MEMBERS = {"raft-0", "raft-1", "raft-2"}
RAFTCTL = "kubectl exec raft-0 -- raftctl"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    """The chart with its workers. One member starts late."""
    with kubernetes(tmp_path_factory.mktemp("kubernetes")) as made:
        (made.control.home / "contrib").symlink_to(ROOT / "contrib")
        made.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        made.run("helm template contrib/chart --set image=IMAGE | kubectl apply --dry-run=server -f -")
        made.held.add("raft-2")
        for line in INSTALL[:-1]:
            made.run(line)
        made.until(
            lambda: "raft-0" in made.pods and "first start waits" in made.pods["raft-0"].program.text(),
            "raft-0 waits for the others",
        )
        assert not made.pods["raft-0"].passes("readinessProbe")
        probe = made.pods["raft-0"].spec["containers"][0]["startupProbe"]
        assert probe["failureThreshold"] * probe["periodSeconds"] > 365 * 86_400
        made.held.clear()
        printed = [made.run(line) for line in (INSTALL[-1], *ADD_WORKERS)]
        assert printed[-1].startswith("raft-workers-")
        yield made


def nodes(cluster: Kubernetes) -> dict[str, dict[str, Any]]:
    return {row["id"]: row for row in json.loads(cluster.pods["raft-0"].run("raftctl node list -o json"))}


def until_replaced(cluster: Kubernetes, name: str, line: str) -> None:
    """Run a command that deletes a pod, and wait until the new pod is ready at another address."""
    old = cluster.pods[name].host.address
    cluster.run(line)
    cluster.until(
        lambda: (new := cluster.pods.get(name)) and new.host.address != old and new.phase == "Running",
        f"{name} is back",
    )
    cluster.run(f"{RAFTCTL} cluster wait --for healthy --timeout 50s")


def scale_workers(cluster: Kubernetes, count: int) -> None:
    cluster.run(f"helm upgrade raft contrib/chart --reuse-values --set workers.replicas={count}")

    def is_done() -> bool:
        pods = {name: pod.phase for name, pod in cluster.pods.items() if name.startswith("raft-")}
        return list(pods.values()) == ["Running"] * (3 + count) and nodes(cluster).keys() == pods.keys()

    cluster.until(is_done, f"the cluster has {count} workers")


def test_tasks_run_on_workers_and_not_as_root(installed: Kubernetes) -> None:
    assert installed.run(f"{RAFTCTL} run id -u") == "10001\n"
    assert {name for name, row in nodes(installed).items() if not row["slots"]} == MEMBERS


def test_the_liveness_probe_notices_a_node_that_hangs(installed: Kubernetes) -> None:
    pod = installed.pods["raft-1"]
    assert all(one.passes("livenessProbe") for one in installed.pods.values())
    os.killpg(pod.program.process.pid, signal.SIGSTOP)
    try:
        assert not pod.passes("livenessProbe")
    finally:
        os.killpg(pod.program.process.pid, signal.SIGCONT)
    installed.until(lambda: pod.passes("livenessProbe"), "raft-1 answers again")


def test_the_leader_comes_back_with_another_address(installed: Kubernetes) -> None:
    installed.run(f"{RAFTCTL} cluster wait --for healthy --timeout 50s")
    leader = json.loads(installed.run(f"{RAFTCTL} status -o json"))["leader"]
    before = nodes(installed)[leader]["store_id"]
    until_replaced(installed, leader, f"kubectl delete pod {leader}")
    assert nodes(installed)[leader]["store_id"] == before
    installed.run(f"{RAFTCTL} run true")


def test_a_pool_starts_workers_for_tasks_and_they_end_when_idle(installed: Kubernetes) -> None:
    scale_workers(installed, 0)
    control = installed.control
    (control.home / "pool.join").touch(0o600)
    (control.home / "pool.join").write_text(installed.pods["raft-0"].run("cat /mnt/data/member.join"))
    pool = control.start(
        "exec raftctl --join-file pool.join pool kubernetes pods --max 2 --image IMAGE --idle-timeout 3s --interval 2s"
    )
    installed.run("raftctl --join-file pool.join submit --wait --array 1-6 sleep 1")
    assert 1 <= len(installed.get("jobs")) <= 2, pool.text()
    installed.until(lambda: nodes(installed).keys() == MEMBERS, "the workers have ended")
    installed.until(
        lambda: all(job["status"].get("succeeded") for job in installed.get("jobs")), "their jobs have ended"
    )
    assert pool.process.poll() is None, pool.text()
    pool.stop(signal.SIGTERM)


def test_a_member_with_an_empty_volume_is_refused_until_it_is_replaced(installed: Kubernetes) -> None:
    before = nodes(installed)["raft-2"]["store_id"]
    installed.pods["raft-2"].host.crash()
    installed.lose_volume("data-raft-2")
    installed.run("kubectl delete pod raft-2")
    installed.until(
        lambda: "raft-2" in installed.pods and "node replace" in installed.pods["raft-2"].program.text(),
        "raft-2 says what to do",
    )
    first = installed.pods["raft-0"]
    replacing = first.host.start(f"{first.entry} {REPLACE[0].partition(' -- ')[2]}")
    installed.until(lambda: re.search("raft-2.join|error", replacing.text()), "the command answers")
    assert "raft-2.join" in replacing.text()
    installed.run(REPLACE[1])
    until_replaced(installed, "raft-2", REPLACE[2])
    installed.until(lambda: replacing.process.poll() is not None, "raft-2 is replaced")
    assert replacing.process.returncode == 0, replacing.text()
    assert nodes(installed)["raft-2"]["store_id"] != before


def test_members_and_new_workers_start_after_the_key_was_renewed(installed: Kubernetes) -> None:
    scale_workers(installed, 0)
    installed.run(f"{RAFTCTL} cluster renew-key")
    until_replaced(installed, "raft-1", "kubectl delete pod raft-1")
    for line in NEW_WORKER_FILE:
        installed.run(line)
    scale_workers(installed, 1)
    installed.run(f"{RAFTCTL} run true")
