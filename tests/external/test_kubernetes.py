"""Runs the commands in ``contrib/chart/README.md`` and ``raftctl pool kubernetes`` on a real Kubernetes.

Only ``scripts/nightly`` runs this file, because it needs the Kubernetes binaries.

There are two simulated hosts with kubectl. ``node`` is the Kubernetes node, not a raftd node; it can reach the pods,
and ``laptop`` cannot. `run` asserts that a shell command succeeds. The tests share one chart installation, so those
that need workers first scale them.
"""

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.external.kubelet import (
    DEADLINE_S,
    GATEWAY,
    IMAGE,
    add_volume,
    control_plane,
    kubernetes,
    retry_until_success,
)
from tests.support import ROOT
from tests.support.hosts import Host, Program
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.check("kubernetes"),
    pytest.mark.hosts,
    pytest.mark.timeout(1200),
    pytest.mark.requires("etcd", "helm", "kube-apiserver", "kubectl"),
]

PAGE = (ROOT / "contrib" / "chart" / "README.md").read_text()
# The README's console blocks in order, each as a list of commands.
INSTALL, ADD_WORKERS, REMOTE_ACCESS, REPLACE, NEW_WORKER_FILE = (
    [line.removeprefix("$ ").replace("IMAGE", IMAGE) for line in block.splitlines()]
    for block in re.findall(r"^```console\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
)
*INSTALL_CHART, WAIT_FOR_MEMBERS = INSTALL
SMALL_CLUSTER_FLAGS = " ".join(re.findall(r"^--set .*", PAGE, re.MULTILINE))
MEMBERS = {"raft-0", "raft-1", "raft-2"}
RAFTCTL = "raftctl --join-file tests.join --timeout 200s"

# A key-value store outside the pods, in which tasks save checkpoints and report progress.
STORE_SERVER = """
from xmlrpc.server import SimpleXMLRPCServer
server = SimpleXMLRPCServer(("", 8000), logRequests=False, allow_none=True)
server.register_instance({})
server.serve_forever()
"""
STORE = f"import xmlrpc.client; store = xmlrpc.client.ServerProxy('http://{GATEWAY}:8000')\n"
# Waits for the key "resume", then writes its input and its array index to INDEX.out.
COPY = """
import pathlib, sys
from time import sleep
store.update({"started": True})
while not store.get("resume"):
    sleep(1)
pathlib.Path(sys.argv[1] + ".out").write_bytes(pathlib.Path("input").read_bytes() + sys.argv[1].encode())
"""
# The first attempt saves a checkpoint on SIGTERM. The second one resumes from it.
TRAIN = """
import signal, socket
from time import sleep
if checkpoint := store.get("checkpoint"):
    print("resumed from", checkpoint)
else:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    store.update({"pod": socket.gethostname()})
    signal.sigwait([signal.SIGTERM])
    sleep(12)  # longer than the default grace period
    store.update({"checkpoint": socket.gethostname()})
    raise SystemExit(128 + signal.SIGTERM)
"""


@pytest.fixture(scope="module", autouse=True)
def isolate_kubeconfig() -> Iterator[None]:
    """Keep kubectl and helm away from the developer's own cluster."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("KUBECONFIG", raising=False)
        yield


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Host]]:
    """The chart with its workers. One member starts late, because its volume is missing."""
    with kubernetes(tmp_path_factory.mktemp("kubernetes")) as hosts:
        node = hosts["node"]
        laptop = hosts["laptop"]
        node.start(f"python -c {shlex.quote(STORE_SERVER)}")
        add_volume(node, "data-raft-0")
        add_volume(node, "data-raft-1")
        for line in INSTALL_CHART:
            run(laptop, f"{line} {SMALL_CLUSTER_FLAGS}" if line.startswith("helm") else line)

        # Bootstrap needs all three members. The startup probe must not kill those that wait.
        retry_until_success(node, "kubectl logs raft-0 | grep 'bootstrap is blocked'")
        pod = kubectl_get(node, "pod/raft-0")
        assert not pod["status"]["containerStatuses"][0]["ready"]
        probe = pod["spec"]["containers"][0]["startupProbe"]
        assert probe["failureThreshold"] * probe["periodSeconds"] > 365 * 86_400  # over a year

        add_volume(node, "data-raft-2")
        outputs = [run(laptop, line) for line in (WAIT_FOR_MEMBERS, *ADD_WORKERS)]
        assert "raft-workers-" in outputs[-1]  # from `raftctl run hostname`
        copy_join_file(node)
        yield hosts


@pytest.fixture
def node(installed: dict[str, Host]) -> Host:
    """The kubelet's host, once the cluster is healthy."""
    wait_until_healthy(installed["node"])
    return installed["node"]


def run(host: Host, line: str) -> str:
    return host.run(line, timeout_s=DEADLINE_S)


def finish(program: Program) -> str:
    assert program.process.wait(DEADLINE_S) == 0, program.text()
    return program.text()


def kubectl_get(node: Host, resource: str) -> Any:
    return json.loads(run(node, f"kubectl get {resource} -o json"))


def query_cluster(node: Host, command: str) -> Any:
    """Return a raftctl command's JSON output. Its stderr is diverted, so that notes do not corrupt the JSON."""
    return json.loads(run(node, f"{RAFTCTL} {command} -o json 2>>notes"))


def with_store(code: str) -> str:
    """Return a command that runs this Python code with the variable ``store``."""
    return shlex.join(["python", "-c", STORE + code])


def copy_join_file(node: Host) -> None:
    """Fetch the credentials that `RAFTCTL` uses."""
    run(node, "umask 077; kubectl exec raft-0 -- cat /mnt/data/member.join >tests.join")


def list_nodes(node: Host) -> dict[str, dict[str, Any]]:
    return {row["id"]: row for row in query_cluster(node, "node list")}


def wait_until_healthy(node: Host) -> None:
    retry_until_success(node, f"kubectl wait --for condition=Ready pod {' '.join(MEMBERS)}")
    run(node, f"{RAFTCTL} cluster wait --for healthy")


def scale_workers(node: Host, count: int) -> None:
    run(node, f"helm upgrade raft contrib/chart --reuse-values --set workers.replicas={count}")

    def is_done() -> bool:
        pods = {
            pod["metadata"]["name"]
            for pod in kubectl_get(node, "pods -l app.kubernetes.io/instance=raft")["items"]
        }
        return len(pods) == len(MEMBERS) + count and list_nodes(node).keys() == pods

    wait_until(is_done, DEADLINE_S, f"the cluster has {count} workers")


@contextmanager
def tasks_with_files(node: Host) -> Iterator[None]:
    """Keep some tasks running and others queued during the block, then verify their files."""
    scale_workers(node, count=2)
    data = bytes(range(256)) * 8192  # 2 MiB
    (node.home / "input").write_bytes(data)
    (node.home / "task.py").write_text(STORE + COPY)
    run(node, "rm -rf results; " + with_store("store.clear()"))
    client = node.start(
        "raftctl --join-file tests.join run --array 1-12 --in input --in task.py --out '*.out' --into results"
        " python task.py {}"
    )
    retry_until_success(node, with_store("assert store.get('started')"))

    yield

    run(node, with_store("store.update({'resume': True})"))
    finish(client)
    files = {path.stem: path.read_bytes() for path in (node.home / "results").rglob("*.out")}
    assert sorted(map(int, files)) == list(range(1, 13))
    assert not [name for name, contents in files.items() if contents != data + name.encode()]


def test_api_server_accepts_chart(tmp_path: Path) -> None:
    with control_plane(tmp_path) as hosts:
        for line in INSTALL_CHART:
            run(hosts["laptop"], line)
        # Pod security is enforced only when the controllers create the pods: three members and two workers.
        wait_until(
            lambda: len(kubectl_get(hosts["laptop"], "pods")["items"]) == 5, DEADLINE_S, "all pods exist"
        )


def test_api_server_receives_pod_values(tmp_path: Path) -> None:
    term = {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}
    node_affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    values: dict[str, Any] = {
        role: {
            "extraEnv": [{"name": "ROLE", "value": role}],
            "extraVolumes": [{"name": role, "persistentVolumeClaim": {"claimName": role}}],
            "extraVolumeMounts": [{"name": role, "mountPath": "/shared"}],
            "nodeSelector": {"pool": role},
            "tolerations": [{"key": role, "operator": "Exists"}],
            "affinity": {"nodeAffinity": node_affinity},
        }
        for role in ("members", "workers")
    }
    (tmp_path / "values.json").write_text(json.dumps(values))
    (tmp_path / "readme.yaml").write_text(
        re.findall(r"^```yaml\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)[0]
    )
    with control_plane(tmp_path) as hosts:
        laptop = hosts["laptop"]

        def pod_spec(name: str) -> Any:
            return kubectl_get(laptop, name)["spec"]["template"]["spec"]

        for line in INSTALL_CHART:
            run(laptop, f"{line} -f {tmp_path}/values.json" if line.startswith("helm") else line)
        for role, name in (("members", "statefulset/raft"), ("workers", "deployment/raft-workers")):
            pod, expected = pod_spec(name), values[role]
            assert pod["containers"][0]["env"][-1:] == expected["extraEnv"]
            assert pod["containers"][0]["volumeMounts"][-1:] == expected["extraVolumeMounts"]
            assert pod["volumes"][2:] == expected["extraVolumes"]
            assert pod["volumes"][1]["emptyDir"] == {"medium": "Memory"}
            assert pod["nodeSelector"] == expected["nodeSelector"]
            assert pod["tolerations"] == expected["tolerations"]
            assert pod["affinity"]["nodeAffinity"] == node_affinity
            assert ("podAntiAffinity" in pod["affinity"]) == (role == "members")

        upgrade = f"helm upgrade raft contrib/chart --set image={IMAGE} -f {tmp_path}/readme.yaml"
        run(laptop, f"{upgrade} --set-json 'members.affinity.podAntiAffinity={{}}'")
        assert pod_spec("deployment/raft-workers")["volumes"][-1]["name"] == "shared"
        assert not pod_spec("statefulset/raft")["affinity"].get("podAntiAffinity")


def test_tasks_run_on_workers_as_non_root(node: Host) -> None:
    scale_workers(node, count=2)
    assert "10001" in run(node, f"{RAFTCTL} run id -u").splitlines()  # the image's uid
    assert {name for name, row in list_nodes(node).items() if not row["slots"]} == MEMBERS


def test_client_connects_through_follower_port_forward(node: Host, installed: dict[str, Host]) -> None:
    scale_workers(node, count=2)
    # The README forwards a port to raft-0, which must be a follower here.
    if query_cluster(node, "status")["leader"] == "raft-0":
        run(node, f"{RAFTCTL} raft transfer-leader raft-1")

    laptop = installed["laptop"]
    *invite, forward, export, run_task = REMOTE_ACCESS
    for line in invite:
        run(laptop, line)
    forwarding = laptop.start(forward.removesuffix("&"))
    wait_until(lambda: "Forwarding from" in forwarding.text(), DEADLINE_S, "the port is open")

    # Programs, file transfers and projects all work through the forwarded port.
    assert "raft-workers-" in run(laptop, f"{export}; {run_task}")
    run(laptop, f"{export}; seq 300000 >a; raftctl run --in a --out b cp a b && cmp a b")
    run(laptop, "mkdir project; touch project/requirements.txt; echo 'print(6 * 7)' >project/main.py")
    assert "42" in run(laptop, f"{export}; raftctl run --project project python main.py").splitlines()
    forwarding.stop()


def test_tasks_survive_leader_pod_deletion(node: Host) -> None:
    with tasks_with_files(node):
        leader = query_cluster(node, "status")["leader"]
        store = list_nodes(node)[leader]["store_id"]
        address = kubectl_get(node, f"pod/{leader}")["status"]["podIP"]
        run(node, f"kubectl delete pod {leader}")

    wait_until_healthy(node)
    # The member is back with the same data at a new address.
    assert list_nodes(node)[leader]["store_id"] == store
    assert kubectl_get(node, f"pod/{leader}")["status"]["podIP"] != address


def test_tasks_survive_rolling_restart(node: Host) -> None:
    with tasks_with_files(node):
        for pods in ("statefulset/raft", "deployment/raft-workers"):
            run(node, f"kubectl rollout restart {pods} && kubectl rollout status {pods}")


def test_evicted_task_resumes_from_checkpoint(node: Host) -> None:
    scale_workers(node, count=2)
    (node.home / "train.py").write_text(STORE + TRAIN)
    client = node.start("raftctl --join-file tests.join run --grace 2m --in train.py python train.py")
    retry_until_success(node, with_store("assert store.get('pod')"))
    pod = run(node, with_store("print(store.get('pod'))")).strip()

    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    run(node, f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f - <<<'{eviction}'")
    assert f"resumed from {pod}" in finish(client)


def test_liveness_probe_detects_hung_node(node: Host) -> None:
    uid = kubectl_get(node, "pod/raft-1")["metadata"]["uid"]
    run(node, "kubectl exec raft-1 -- sh -c 'kill -STOP -1'")  # freezes the pod's processes
    try:
        retry_until_success(
            node,
            f"kubectl get events --field-selector involvedObject.uid={uid} | grep 'Liveness probe failed'",
        )
    finally:
        retry_until_success(node, "kubectl exec raft-1 -- sh -c 'kill -CONT -1'")


def test_pool_scales_workers_up_and_down(node: Host) -> None:
    scale_workers(node, count=0)
    pool = node.start(
        f"exec {RAFTCTL} pool kubernetes pods --max 2 --image {IMAGE} --idle-timeout 3s --interval 2s"
    )
    run(node, f"{RAFTCTL} submit --wait --array 1-6 sleep 1")
    assert kubectl_get(node, "jobs")["items"], pool.text()

    wait_until(
        lambda: all(job["status"].get("succeeded") for job in kubectl_get(node, "jobs")["items"]),
        DEADLINE_S,
        "the jobs finish",
    )
    wait_until(lambda: list_nodes(node).keys() == MEMBERS, DEADLINE_S, "their workers have left")
    assert pool.process.poll() is None, pool.text()
    pool.stop()


def test_member_with_empty_volume_is_rejected_until_replaced(node: Host) -> None:
    before = list_nodes(node)["raft-2"]["store_id"]
    run(node, "mv data-raft-2 lost && mkdir data-raft-2 && kubectl delete pod raft-2")
    retry_until_success(node, "kubectl logs raft-2 | grep 'node replace'")

    # `node replace` writes a join file, then blocks until the pod has restarted with it.
    node_replace, *restart_with_join_file = REPLACE
    replacement = node.start(node_replace)
    wait_until(
        lambda: re.search("raft-2.join|error", replacement.text()), DEADLINE_S, "the command's first output"
    )
    assert "raft-2.join" in replacement.text()
    for line in restart_with_join_file:
        run(node, line)
    finish(replacement)
    wait_until_healthy(node)
    assert list_nodes(node)["raft-2"]["store_id"] != before


def test_nodes_start_after_key_rotation(node: Host) -> None:
    scale_workers(node, count=0)
    run(node, "kubectl exec raft-0 -- raftctl cluster rotate-key")
    copy_join_file(node)

    # A restarted member and a new worker both start with the new key.
    run(node, "kubectl delete pod raft-1")
    wait_until_healthy(node)
    for line in NEW_WORKER_FILE:
        run(node, line)
    scale_workers(node, count=1)
    run(node, f"{RAFTCTL} run true")
