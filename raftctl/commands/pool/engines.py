"""The systems that start workers. Each is a few command lines, and the text that the first of them reads."""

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
from raftctl.commands.pool.variables import build_engine_env
from raftctl.errors import CliError, UsageError
from raftd.base.config import NODE_STOP_S

COMMAND_TIMEOUT_S = 120
_NOT_FOUND = 127
_WAITING = ("PENDING", "PD", "PEND", "Q", "QUEUED")
"""What Slurm, LSF and PBS call an allocation that has not started."""
_POD_USER = 10001

JOB_PREFIX = "raft-"
"""Begins the name of a pool's jobs in Slurm. The pool cancels jobs by name, and the user may have others called gpu."""


class WorkerSpec(Record):
    """What all workers of a pool have in common.

    Attributes:
        file: the path of their join file, or the name of their secret.
        memory_mib, gpus, time_limit_ms: 0 if the pool was not told.
        image: only for Kubernetes.
        withheld: the names of the pool's environment variables that they must not get.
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

    def command(self, join_file: str) -> str:
        """Return the line of a shell that becomes one worker. It finds out itself which GPUs it was given."""
        # Unlike `unset`, env also removes exported functions and names such as a.b. After exec, no shell is left whose
        # variables a task could read in /proc.
        env = ["env", *(word for name in self.withheld for word in ("-u", name))] if self.withheld else []
        words = ["exec", *env, "raftd", "run", "--join-file", join_file, "--slots", str(self.slots)]
        words += [word for name, value in self.labels.items() for word in ("--label", f"{name}={value}")]
        for option, ms in (("--idle-timeout", self.idle_timeout_ms), ("--time-limit", self.time_limit_ms)):
            words += [option, f"{-(-ms // 1000)}s"] if ms else []
        return shlex.join(words)


def _script(workers: WorkerSpec) -> str:
    name = JOB_PREFIX + workers.pool
    lines = [
        "#!/usr/bin/env bash",  # dash would not pass the function `module` on
        f"#SBATCH --job-name={name} --output={name}-%j.out",  # for a wrapper that --submit names
        "#SBATCH --nodes=1 --ntasks=1 --no-requeue",
        f"#SBATCH --cpus-per-task={workers.slots}",
    ]
    lines += [f"#SBATCH --mem={workers.memory_mib}M"] if workers.memory_mib else []
    lines += [f"#SBATCH --gres=gpu:{workers.gpus}"] if workers.gpus else []
    lines += [f"#SBATCH --time={-(-workers.time_limit_ms // 60_000)}"] if workers.time_limit_ms else []
    # Compute nodes usually see the same files, but nothing activates a virtual environment there.
    lines.append(f'PATH={shlex.quote(str(Path(sys.executable).parent))}:"$PATH"')
    return "\n".join((*lines, workers.command(workers.file), ""))


def _manifest(workers: WorkerSpec) -> str:
    limits = {"memory": f"{workers.memory_mib}Mi"} if workers.memory_mib else {}
    limits |= {"nvidia.com/gpu": str(workers.gpus)} if workers.gpus else {}
    # The files of a secret belong to root and others can read them, but a join file must be private.
    copy = "install -m 600 /mnt/join/workers.join /tmp/workers.join"
    container = {
        "name": "worker",
        "image": workers.image,
        "command": ["sh", "-c", f"{copy} && {workers.command('/tmp/workers.join')}"],
        "resources": {"requests": {"cpu": str(workers.slots)}, "limits": limits},
        "volumeMounts": [{"name": "join", "mountPath": "/mnt/join", "readOnly": True}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    user = {"runAsNonRoot": True, "runAsUser": _POD_USER, "runAsGroup": _POD_USER}
    pod = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": NODE_STOP_S,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,  # a service named raftd would set variables that raftd reads as settings
        "securityContext": {**user, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        # If the secret is missing, the pod must fail. Otherwise it would wait for ever, and the pool would say nothing.
        "volumes": [{"name": "join", "secret": {"secretName": workers.file, "optional": True}}],
    }
    labels = {"raft-pool": workers.pool}
    # A Job, because Kubernetes does not delete a bare pod that has ended.
    job = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"generateName": f"{workers.pool}-", "labels": labels},
        "spec": {
            "backoffLimit": 0,
            "ttlSecondsAfterFinished": 3600,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    return to_json(job, indent=2) + "\n"


class Engine(Record):
    """The command lines of a system that starts workers. ``{name}``, ``{id}`` and ``{options}`` are filled in.

    Attributes:
        describe: returns the standard input of `submit`.
        submit: starts an allocation. The last word that it prints is the id.
        list: prints a line with the id and the state of each allocation of the pool that has not ended.
        cancel: cancels an allocation that has not started.
        check: fails if `submit` would, and starts nothing; empty if there is no such command.
        output: prints the last lines that an allocation has written.
        without_output: what the user can try if `output` fails.
    """

    describe: Callable[[WorkerSpec], str]
    submit: str
    list: str
    cancel: str
    check: str
    output: str
    without_output: str


SLURM = Engine(
    _script,
    submit="sbatch --parsable {options} --job-name={name}",
    list="squeue --me --all --noheader --name={name} --format='%i %T'",
    cancel="scancel --state=PENDING {id}",
    check="sbatch --test-only {options} --job-name={name}",
    output="tail -n 3 {name}-{id}.out",
    without_output="start the pool in a directory that the compute nodes share, and put the join file there",
)
KUBERNETES = Engine(
    _manifest,
    submit="kubectl {options} create -f - -o jsonpath={.metadata.name}",
    list="kubectl {options} get jobs -l raft-pool={name} -o go-template='{{range .items}}"
    "{{if not (or .status.succeeded .status.failed)}}"
    "{{.metadata.name}} {{if .status.ready}}RUNNING{{else}}PENDING{{end}}{{println}}{{end}}{{end}}'",
    cancel="kubectl {options} delete job --ignore-not-found --wait=false {id}",
    check="kubectl {options} create -f - --dry-run=server",
    output="kubectl {options} logs --tail=3 job/{id}",
    without_output="kubectl {options} describe job/{id}",
)
ENGINES = {"slurm": SLURM, "kubernetes": KUBERNETES}


def parse_slurm_time_ms(options: Sequence[str]) -> int:
    """Return the time limit in these options of ``sbatch``; 0 if there is none."""
    found = re.findall(r"(?:^| )(?:--time[= ]|-t ?)(?:(\d+)-)?(\d+(?::\d+){0,2})(?= |$)", " ".join(options))
    if not found:
        return 0
    days, parts = found[-1][0], [int(part) for part in found[-1][1].split(":")]
    # The first number means hours after days or in H:M:S, and minutes otherwise.
    units_s = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    return 1000 * (
        86_400 * int(days or 0) + sum(part * unit for part, unit in zip(parts, units_s, strict=False))
    )


class CommandFailed(CliError):
    """A command of the engine has failed. The message contains what it has printed."""

    retryable = True


class EngineClient:
    """Runs the commands of an engine for one pool.

    All coroutines raise `CommandFailed`, or `UsageError` if the program of a command is not installed.
    """

    def __init__(self, engine: Engine, name: str, options: Sequence[str]) -> None:
        self.engine = engine
        self._values = {"name": name, "options": shlex.join(options)}
        self._have_worked: set[str] = set()

    def line(self, template: str, allocation: str = "") -> str:
        """Return a command line of the engine as it is run."""
        values = {**self._values, "id": shlex.quote(allocation)}
        return re.sub(r"\{(name|options|id)\}", lambda found: values[found[1]], template)

    async def listed(self) -> dict[str, bool]:
        """Return for each allocation whether it waits for its start."""
        rows = [line.split() for line in (await self.run(self.engine.list)).splitlines()]
        return {row[0]: row[-1].upper() in _WAITING for row in rows if row}

    async def submit(self, workers: WorkerSpec) -> str:
        """Ask for one worker. Return the id of its allocation."""
        words = (await self.run(self.engine.submit, stdin=self.engine.describe(workers))).split()
        if not words:
            raise CommandFailed(f"`{self.line(self.engine.submit)}` has printed no id")
        return words[-1].partition(";")[0]  # Slurm may append the name of its cluster

    async def run(self, template: str, allocation: str = "", stdin: str = "") -> str:
        """Run a command line of the engine, and return its standard output."""
        line = self.line(template, allocation)
        # Without pipefail, `qstat | awk ...` would print an empty list if qstat fails.
        bash = ("bash", "-o", "pipefail", "-c", line)
        process = await asyncio.create_subprocess_exec(
            *bash, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=build_engine_env(), start_new_session=True
        )
        try:
            printed = await asyncio.wait_for(process.communicate(os.fsencode(stdin)), COMMAND_TIMEOUT_S)
        except BaseException as error:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            if isinstance(error, TimeoutError):
                raise CommandFailed(f"`{line}` has not ended within {COMMAND_TIMEOUT_S} s") from None
            raise
        out, err = (one.decode(errors="replace").strip() for one in printed)
        message = f"`{line}` has failed with exit code {process.returncode}: {err or out}"
        if process.returncode == _NOT_FOUND and template not in self._have_worked:
            raise UsageError(message, "run the pool where this program is on PATH, such as a login node")
        if process.returncode:
            raise CommandFailed(message)
        self._have_worked.add(template)
        return out
