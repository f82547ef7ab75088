"""A real API server of Kubernetes, and a stand-in for its kubelet and its DNS.

Each pod gets a new host of ``tests/hosts.py``, and so a new address. Its command runs there with the programs of this
environment instead of an image, but with the user, the volumes and the probes of its specification.
"""

import base64
import json
import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.hosts import Host, Program, network
from tests.support import wait_until

DEADLINE_S = 90
MAX_PODS = 24

_CONTROL_PLANE = """
openssl genrsa -out accounts.key 2048
echo test,admin,admin,system:masters >tokens.csv
kubectl config set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token=test
kubectl config set-context test --cluster=test --user=admin
kubectl config use-context test
etcd --data-dir etcd --unsafe-no-fsync &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=ADDRESS \
    --cert-dir=certificates --token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/24 \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
    --service-account-issuer=https://test &
until kubectl get --raw /readyz; do sleep 1; done
exec kube-controller-manager --kubeconfig=.kube/config --leader-elect=false --secure-port=0 \
    --controllers=statefulset,deployment,replicaset,job,garbagecollector,serviceaccount
"""


@dataclass
class Pod:
    """A pod whose command was started.

    Attributes:
        entry: the words before a command that give it the user and the environment of the container.
    """

    name: str
    spec: dict[str, Any]
    host: Host
    entry: str
    program: Program
    phase: str = "Pending"

    def run(self, line: str) -> str:
        """Run a command in the container, as ``kubectl exec`` does."""
        return self.host.run(f"{self.entry} {line}")

    def passes(self, probe_name: str) -> bool:
        """Run a probe once. A pod without this probe passes it."""
        (container,) = self.spec["containers"]
        if (probe := container.get(probe_name)) is None:
            return True
        if get := probe.get("httpGet"):
            (port,) = (one["containerPort"] for one in container["ports"] if one["name"] == get["port"])
            line = f"curl --fail --noproxy '*' http://{self.host.address}:{port}{get['path']}"
        else:
            line = shlex.join(probe["exec"]["command"])
        return (
            self.host.run(f"timeout {probe['timeoutSeconds']} {self.entry} {line} &>/dev/null; echo $?")
            == "0\n"
        )


class Kubernetes:
    """Pods start, stop and become ready only while a test is in `until` or `run`.

    Attributes:
        held: the names of pods that are not started, as if their machine were missing.
    """

    def __init__(self, control: Host, free: list[Host], directory: Path) -> None:
        self.control = control
        self.held: set[str] = set()
        self._free = free
        self._directory = directory
        self._pods: dict[str, Pod] = {}  # by uid: a StatefulSet uses the names again

    @property
    def pods(self) -> dict[str, Pod]:
        """The pods that were started and still exist, by name."""
        return {pod.name: pod for pod in self._pods.values()}

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Do the work of the kubelet until a condition is true."""

        def check() -> object:
            self._synchronize()
            return condition()

        wait_until(check, DEADLINE_S, what)

    def run(self, line: str) -> str:
        """Run a line of bash, which may contain ``kubectl exec``, and return its output. It must succeed."""

        def executed(found: re.Match[str]) -> str:
            return f"printf %s {shlex.quote(self.pods[found[1]].run(found[2]))}"

        program = self.control.start(re.sub(r"kubectl exec (\S+) -- ([^|)]+)", executed, line))
        self.until(lambda: program.process.poll() is not None, line)
        assert program.process.returncode == 0, f"{line}\n{program.text()}"
        return program.text()

    def get(self, kinds: str) -> list[dict[str, Any]]:
        """Return all objects of these kinds."""
        return list(json.loads(self.control.run(f"kubectl get {kinds} -o json"))["items"])

    def lose_volume(self, claim: str) -> None:
        """Delete the files of a persistent volume."""
        shutil.rmtree(self._directory / claim)

    def _synchronize(self) -> None:
        objects = self.get("pods,secrets,services")
        pods, secrets, services = (
            [one for one in objects if one["kind"] == kind] for kind in ("Pod", "Secret", "Service")
        )
        wanted = {pod["metadata"]["uid"]: pod for pod in pods}
        for uid in self._pods.keys() - wanted.keys():
            if (gone := self._pods.pop(uid)).program.process.poll() is None:
                gone.program.stop()
        files = {secret["metadata"]["name"]: secret["data"] for secret in secrets}
        for uid, pod in wanted.items():
            needed = {one["secret"]["secretName"] for one in pod["spec"]["volumes"] if "secret" in one}
            if uid in self._pods:
                self._report(self._pods[uid])
            elif needed <= files.keys() and pod["metadata"]["name"] not in self.held:
                self._pods[uid] = self._start(pod["metadata"]["name"], pod["spec"], files)
        names = [
            f"{pod.host.address} {pod.name}.{service['metadata']['name']}\n"
            for uid, pod in self._pods.items()
            for service in services
            if pod.spec.get("subdomain") == service["metadata"]["name"]
            and service["spec"]["selector"].items() <= wanted[uid]["metadata"]["labels"].items()
            and (pod.phase == "Running" or service["spec"].get("publishNotReadyAddresses"))
        ]
        known, text = self._directory / "etc-hosts", "".join(("127.0.0.1 localhost\n", *names))
        if known.read_text() != text:
            known.write_text(text)

    def _start(self, name: str, spec: dict[str, Any], secrets: dict[str, dict[str, str]]) -> Pod:
        host, (container,) = self._free.pop(0), spec["containers"]
        context = {**spec.get("securityContext", {}), **container.get("securityContext", {})}
        user, group = context["runAsUser"], context.get("fsGroup", 0)
        lines = ["set -e", f"hostname {name}", "mount -t tmpfs tmpfs /mnt", f"install -d -o {user} /mnt/own"]
        for mount in container["volumeMounts"]:
            (volume,) = (one for one in spec["volumes"] if one["name"] == mount["name"])
            path = mount["mountPath"]
            lines.append(f"mkdir -p {path}")
            if claim := volume.get("persistentVolumeClaim"):
                disk = self._directory / claim["claimName"]
                disk.mkdir(exist_ok=True)
                # Some storage drivers do this at each mount, whatever fsGroupChangePolicy says.
                lines += [f"mount --bind {disk} {path}", f"chgrp -R {group} {path}", f"chmod -R g+rwX {path}"]
            elif secret := volume.get("secret"):
                for key, data in secrets[secret["secretName"]].items():
                    (host.home / key).write_bytes(base64.b64decode(data))
                    lines.append(f"install -g {group} -m {secret['defaultMode']:o} {key} {path}")
        # Give it a /tmp of its own. The old files stay visible, because this project may be among them.
        lines += [
            "install -d -m 1777 /mnt/upper /mnt/lower",
            "mount -t overlay -o lowerdir=/tmp,upperdir=/mnt/upper,workdir=/mnt/lower overlay /tmp",
        ]
        host.run("\n".join(lines))
        entry = shlex.join(
            [
                *("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups"),
                # Python may be in a directory that only root can read.
                *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
                *("env", "--chdir=/mnt/own", "HOME=/mnt/own", "TMPDIR=/tmp"),
                *(f"{one['name']}={one['value']}" for one in container.get("env", ())),
            ]
        )
        command = shlex.join([*container["command"], *container.get("args", ())])
        return Pod(name, spec, host, entry, host.start(f"exec {entry} {command}"))

    def _report(self, pod: Pod) -> None:
        """Tell the API server if a pod has become ready, or has ended. It is not started again."""
        if (code := pod.program.process.poll()) is not None:
            phase = "Failed" if code else "Succeeded"
        elif pod.phase == "Pending" and pod.passes("startupProbe") and pod.passes("readinessProbe"):
            phase = "Running"
        else:
            return
        if phase != pod.phase:
            pod.phase = phase
            status: dict[str, Any] = {"conditions": [{"type": "Ready", "status": str(phase == "Running")}]}
            status["phase"] = phase if pod.spec["restartPolicy"] == "Never" else "Running"
            patch = shlex.quote(json.dumps({"status": status}))
            # The pod may have been deleted meanwhile.
            self.control.run(f"kubectl patch pod {pod.name} --subresource=status -p {patch} || true")


@contextmanager
def kubernetes(directory: Path) -> Iterator[Kubernetes]:
    """Start Kubernetes in an empty directory, which then has the output of each program. At the end, stop all pods."""
    with network("control", *(f"p{number}" for number in range(MAX_PODS)), directory=directory) as hosts:
        control, *free = hosts.values()
        control.start(_CONTROL_PLANE.replace("ADDRESS", control.address))
        wait_until(
            lambda: control.run("kubectl get serviceaccount default &>/dev/null; echo $?") == "0\n",
            DEADLINE_S,
            "the controllers of Kubernetes run",
        )
        yield Kubernetes(control, free, directory)
