"""A real single-node Kubernetes on ``tests.support.hosts``. ``scripts/nightly`` installs its binaries."""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support import ROOT
from tests.support.hosts import Host, network
from tests.support.waiting import wait_until

DEADLINE_S = 300
IMAGE = "localhost/raft:1"
GATEWAY = "10.88.0.1"
"""The address at which pods reach the node."""

_LOG_IN = """
set -e
kubectl config set-cluster test --server=https://node:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token=test
kubectl config set-context test --cluster=test --user=admin
kubectl config use-context test
"""
_CONTROL_PLANE = """
openssl genrsa -out accounts.key 2048
echo test,admin,admin,system:masters >tokens.csv
etcd --data-dir etcd --unsafe-no-fsync &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=ADDRESS --advertise-address=ADDRESS \
    --cert-dir=certificates --token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/24 \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
    --service-account-issuer=https://test --kubelet-preferred-address-types=InternalIP &
until kubectl get --raw /readyz; do sleep 1; done
kube-scheduler --kubeconfig=.kube/config --leader-elect=false --secure-port=0 &
exec kube-controller-manager --kubeconfig=.kube/config --leader-elect=false --secure-port=0 \
    --flex-volume-plugin-dir="$PWD/plugins"
"""


def retry_until_success(host: Host, line: str) -> None:
    """Retry a bash command until it succeeds."""
    wait_until(lambda: host.run(f"({line}) &>/dev/null; echo $?") == "0\n", DEADLINE_S, line)


@contextmanager
def control_plane(directory: Path) -> Iterator[dict[str, Host]]:
    """Start the Kubernetes control plane on the host "node". The host "laptop" also has kubectl access.

    Args:
        directory: an empty directory that receives each program's output.
    """
    with network("node", "laptop", directory=directory) as hosts:
        for host in hosts.values():
            host.run(_LOG_IN)
            (host.home / "contrib").symlink_to(ROOT / "contrib")
        node = hosts["node"]
        node.start(_CONTROL_PLANE.replace("ADDRESS", node.address))
        retry_until_success(node, "kubectl get serviceaccount default")
        node.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        yield hosts


@contextmanager
def kubernetes(directory: Path) -> Iterator[dict[str, Host]]:
    """Like `control_plane`, plus a kubelet that has `IMAGE`. Only "node" can resolve and reach the pods."""
    with _cgroups() as groups, control_plane(directory) as hosts:
        node = hosts["node"]
        (node.home / "resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch default.svc.cluster.local\n")
        node.run("mount --bind resolv.conf /etc/resolv.conf")
        enter = shlex.join(["tee", *(f"{group}/cgroup.procs" for group in groups)])
        script = shlex.join([f"{ROOT}/tests/external/kubelet.sh", f"{ROOT}/build/image", GATEWAY])
        kubelet = node.start(f"echo $$ | {enter} && exec unshare --mount --ipc --cgroup bash {script}")

        def is_ready() -> bool:
            assert kubelet.process.poll() is None, kubelet.text()
            return " Ready " in node.run("kubectl get nodes")

        wait_until(is_ready, DEADLINE_S, f"the kubelet is ready; its log is in {node.home}/log")
        yield hosts
    shutil.rmtree(node.home / "lib")  # the unpacked images are large


def add_volume(node: Host, claim: str) -> None:
    """Create a claim's persistent volume, backed by a directory of the same name in the node's home."""
    (node.home / claim).mkdir()
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "claimRef": {"namespace": "default", "name": claim},
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(node.home / claim)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": claim}, "spec": spec}
    node.run(f"kubectl create -f - <<<{shlex.quote(json.dumps(volume))}")


@contextmanager
def _cgroups() -> Iterator[list[Path]]:
    """Create v1 cgroups nested in those of this process, so that its limits also apply to the pods."""
    groups = []
    with ExitStack() as stack:
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, parent = line.split(":", 2)
            if not controllers:  # cgroup v2
                continue
            group = Path(
                f"/sys/fs/cgroup/{controllers.removeprefix('name=')}{parent}/raft-kubelet-{os.getpid()}"
            )
            group.mkdir()
            stack.callback(_remove_cgroup, group)
            groups.append(group)
            if controllers == "cpuset":  # no process can join while these are empty
                for name in ("cpuset.cpus", "cpuset.mems"):
                    (group / name).write_text((group.parent / name).read_text())
        yield groups


def _remove_cgroup(group: Path) -> None:
    command = ["find", str(group), "-depth", "-type", "d", "-delete"]
    wait_until(lambda: subprocess.call(command) == 0, DEADLINE_S, f"the processes in {group} exit")
