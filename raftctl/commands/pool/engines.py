"""Slurm and Kubernetes engines, each defined by shell command templates and a job script or manifest."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE

from raftctl.base.record import Record
from raftctl.base.text import to_json
from raftctl.commands.pool.environment import build_engine_env
from raftctl.errors import CliError, UsageError
from raftd.base.config import NODE_STOP_S

COMMAND_TIMEOUT_S = 120
KILL_TIMEOUT_S = 5
_EXIT_NOT_FOUND = 127
_PENDING_STATES = ("PENDING", "PD", "PEND", "Q", "QUEUED")
"""The Slurm, LSF and PBS states of a queued allocation."""
_POD_USER = 10001
_ID_LINE = re.compile(r"(?:Submitted batch job )?(\d+(?:\.[a-zA-Z]\S*)?)(?:;\S+| on cluster \S+)?")
"""A line with only a Slurm or PBS job id. Site wrappers often print notices around it."""

JOB_PREFIX = "raft-"
"""The Slurm job name prefix. The pool cancels jobs by name, so it must not match a user's own job called "gpu"."""


class WorkerSpec(Record):
    """The configuration shared by a pool's workers.

    Attributes:
        file: the join file path, or the Kubernetes secret name.
        memory_mib, gpus, time_limit_ms: 0 if unspecified.
        image: the container image (Kubernetes only).
        withheld: the pool's environment variables that workers must not inherit.
    """

    pool: str
    file: str
    slots: int
    memory_mib: int
    gpus: int
    labels: Mapping[str, str]
    idle_timeout_ms: int
    time_limit_ms: int
    image: str = ""
    withheld: tuple[str, ...] = ()

    def build_command(self, join_file: str) -> str:
        """Return the shell command that execs a worker. The worker detects its allocated GPUs itself."""
        # Unlike `unset`, env also removes exported functions and names such as a.b. exec leaves no parent shell whose
        # environment a task could read from /proc.
        env = ["env", *(arg for name in self.withheld for arg in ("-u", name))] if self.withheld else []
        argv = ["exec", *env, "raftd", "run", "--join-file", join_file, "--slots", str(self.slots)]
        argv += [arg for name, value in self.labels.items() for arg in ("--label", f"{name}={value}")]
        for option, ms in (("--idle-timeout", self.idle_timeout_ms), ("--time-limit", self.time_limit_ms)):
            argv += [option, f"{-(-ms // 1000)}s"] if ms else []
        return shlex.join(argv)


def _render_batch_script(spec: WorkerSpec) -> str:
    name = JOB_PREFIX + spec.pool
    lines = [
        "#!/usr/bin/env bash",  # dash would drop the exported `module` function
        f"#SBATCH --job-name={name} --output={name}-%j.out",  # for custom --submit wrappers
        "#SBATCH --nodes=1 --ntasks=1 --no-requeue",
        f"#SBATCH --cpus-per-task={spec.slots}",
    ]
    lines += [f"#SBATCH --mem={spec.memory_mib}M"] if spec.memory_mib else []
    lines += [f"#SBATCH --gres=gpu:{spec.gpus}"] if spec.gpus else []
    lines += [f"#SBATCH --time={-(-spec.time_limit_ms // 60_000)}"] if spec.time_limit_ms else []
    # Compute nodes usually share the file system, but the virtual environment is not activated there.
    lines.append(f'PATH={shlex.quote(str(Path(sys.executable).parent))}:"$PATH"')
    return "\n".join((*lines, spec.build_command(spec.file), ""))


def _render_manifest(spec: WorkerSpec) -> str:
    limits = {"cpu": str(spec.slots)}  # without it, a worker sizes its tasks' thread pools for the whole host
    limits |= {"memory": f"{spec.memory_mib}Mi"} if spec.memory_mib else {}
    limits |= {"nvidia.com/gpu": str(spec.gpus)} if spec.gpus else {}
    # Mounted secrets are root-owned and world-readable, but a join file must be private.
    copy = "install -m 600 /mnt/join/workers.join /tmp/workers.join"
    # Tasks get the soft limit on open files, which is 1024 under containerd 2.
    raise_limit = 'ulimit -Sn "$(ulimit -Hn)"'
    container = {
        "name": "worker",
        "image": spec.image,
        "command": ["sh", "-c", f"{copy} && {raise_limit} && {spec.build_command('/tmp/workers.join')}"],
        "resources": {"requests": {"cpu": str(spec.slots)}, "limits": limits},
        "volumeMounts": [
            {"name": "join", "mountPath": "/mnt/join", "readOnly": True},
            {"name": "shm", "mountPath": "/dev/shm"},
        ],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    user = {"runAsNonRoot": True, "runAsUser": _POD_USER, "runAsGroup": _POD_USER}
    pod = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": NODE_STOP_S,
        "shareProcessNamespace": True,  # as PID 1, raftd would ignore SIGTERM during startup
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,  # a service named raftd would set variables that raftd reads as settings
        "securityContext": {**user, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [
            # Optional, so that a missing secret fails the pod instead of leaving it silently pending forever.
            {"name": "join", "secret": {"secretName": spec.file, "optional": True}},
            # The runtime's own 64 MB are too little for PyTorch's DataLoader.
            {"name": "shm", "emptyDir": {"medium": "Memory"}},
        ],
    }
    labels = {"raft-pool": spec.pool}
    # Use a Job, because Kubernetes does not clean up finished bare pods.
    job = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"generateName": f"{spec.pool}-", "labels": labels},
        "spec": {
            "backoffLimit": 0,
            "ttlSecondsAfterFinished": 3600,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    return to_json(job, indent=2) + "\n"


class Engine(Record):
    """Shell command templates for a workload manager, with ``{name}``, ``{id}`` and ``{options}`` placeholders.

    Attributes:
        render: returns the script or manifest that `submit` reads from stdin.
        submit: submits an allocation and prints its id, as an `_ID_LINE` or else as the last field.
        list: prints the id and state of each of the pool's unfinished allocations, one per line.
        cancel: cancels a pending allocation.
        check: a dry run of `submit`; empty if unsupported.
        output: prints the tail of an allocation's output.
        output_hint: the hint to show if `output` fails.
    """

    render: Callable[[WorkerSpec], str]
    submit: str
    list: str
    cancel: str
    check: str
    output: str
    output_hint: str


SLURM = Engine(
    _render_batch_script,
    submit="sbatch --parsable {options} --job-name={name}",
    list="squeue --me --all --noheader --name={name} --format='%i %T'",
    cancel="scancel --state=PENDING {id}",
    check="sbatch --test-only {options} --job-name={name}",
    output="tail -n 3 {name}-{id}.out",
    output_hint="start the pool in a shared directory that contains the join file",
)
KUBERNETES = Engine(
    _render_manifest,
    submit="kubectl {options} create -f - -o jsonpath={.metadata.name}",
    list="kubectl {options} get jobs -l raft-pool={name} -o go-template='{{range .items}}"
    "{{if not (or .status.succeeded .status.failed)}}"
    "{{.metadata.name}} {{if .status.ready}}RUNNING{{else}}PENDING{{end}}{{println}}{{end}}{{end}}'",
    cancel="kubectl {options} delete job --ignore-not-found --wait=false {id}",
    check="kubectl {options} create -f - --dry-run=server",
    output="kubectl {options} logs --tail=3 job/{id}",
    output_hint="kubectl {options} describe job/{id}",
)
ENGINES = {"slurm": SLURM, "kubernetes": KUBERNETES}


def parse_slurm_time_ms(options: Sequence[str]) -> int:
    """Extract the time limit from ``sbatch`` options, or return 0 if there is none."""
    matches = re.findall(r"(?:^| )(?:--time[= ]|-t ?)(?:(\d+)-)?(\d+(?::\d+){0,2})(?= |$)", " ".join(options))
    if not matches:
        return 0
    days, parts = matches[-1][0], [int(part) for part in matches[-1][1].split(":")]
    # The first field is hours in D-H and H:M:S, and minutes otherwise.
    units_s = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    return 1000 * (
        86_400 * int(days or 0) + sum(part * unit for part, unit in zip(parts, units_s, strict=False))
    )


def parse_slurm_cluster(options: Sequence[str]) -> str:
    """Return the cluster that ``sbatch`` submits to with these options, or "" for the default one."""
    matches: list[str] = re.findall(r"(?:^| )(?:--clusters?[= ]|-M ?)(\S+)", " ".join(options))
    return (matches or [os.environ.get("SLURM_CLUSTERS") or os.environ.get("SBATCH_CLUSTERS", "")])[-1]


class CommandFailed(CliError):
    """An engine command failed. The message includes its output."""

    retryable = True


class EngineClient:
    """Runs an engine's commands on behalf of one pool.

    All coroutines raise `CommandFailed`, or `UsageError` if the executable is not installed.
    """

    def __init__(self, engine: Engine, name: str, options: Sequence[str]) -> None:
        self.engine = engine
        self._values = {"name": name, "options": shlex.join(options)}
        self._succeeded: set[str] = set()

    def format_command(self, template: str, allocation: str = "") -> str:
        """Substitute the placeholders in a command template."""
        values = {**self._values, "id": shlex.quote(allocation)}
        return re.sub(r"\{(name|options|id)\}", lambda match: values[match[1]], template)

    async def list_allocations(self) -> dict[str, bool]:
        """Map each allocation id to whether it is pending."""
        rows = [line.split() for line in (await self.run(self.engine.list)).splitlines()]
        return {row[0]: row[-1].upper() in _PENDING_STATES for row in rows if row}

    async def submit(self, spec: WorkerSpec) -> str:
        """Submit an allocation for one worker and return its id."""
        stdout = await self.run(self.engine.submit, stdin=self.engine.render(spec))
        ids = [match[1] for line in stdout.splitlines() if (match := _ID_LINE.fullmatch(line.strip()))]
        fields: list[str] = ids or stdout.split()
        if not fields:
            raise CommandFailed(f"`{self.format_command(self.engine.submit)}` printed no id")
        return fields[-1].partition(";")[0]  # Slurm may append its cluster name

    async def run(self, template: str, allocation: str = "", stdin: str = "") -> str:
        """Run a command template and return its stdout."""
        command = self.format_command(template, allocation)
        # Without pipefail, `qstat | awk ...` would print an empty list if qstat fails.
        bash = ("bash", "-o", "pipefail", "-c", command)
        process = await asyncio.create_subprocess_exec(
            *bash, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=build_engine_env(), start_new_session=True
        )
        try:
            outputs = await asyncio.wait_for(process.communicate(os.fsencode(stdin)), COMMAND_TIMEOUT_S)
        except BaseException as error:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            # Unlike `wait`, this closes the pipes on every Python version. A daemon may have inherited them.
            with suppress(TimeoutError):
                await asyncio.wait_for(process.communicate(), KILL_TIMEOUT_S)
            if isinstance(error, TimeoutError):
                raise CommandFailed(f"`{command}` timed out after {COMMAND_TIMEOUT_S} s") from None
            raise
        stdout, stderr = (data.decode(errors="replace").strip() for data in outputs)
        message = f"`{command}` failed with exit code {process.returncode}: {stderr or stdout}"
        if process.returncode == _EXIT_NOT_FOUND and template not in self._succeeded:
            raise UsageError(message, "run the pool where this program is on PATH, such as a login node")
        if process.returncode:
            raise CommandFailed(message)
        self._succeeded.add(template)
        return stdout
