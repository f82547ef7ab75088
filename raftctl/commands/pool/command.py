"""Option parsing and validation for ``raftctl pool``."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.base.durations import parse_duration_ms
from raftctl.base.hints import prog
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client.models import POOL_LABEL, TICKET_LABEL
from raftctl.client.options.option_parsers import split_pair
from raftctl.commands.pool import engines
from raftctl.commands.pool.engines import Engine, EngineClient, WorkerSpec, parse_slurm_time_ms
from raftctl.commands.pool.environment import find_withheld_variables
from raftctl.commands.pool.loop import PoolLoop
from raftctl.discovery.target import NAME_PATTERN
from raftctl.errors import UsageError
from raftd.base.paths import exists
from raftd.security import join_file
from raftd.spec.resources import MAX_GPUS, MEMORY_LABEL, check_labels, parse_memory_mib

app = CommandGroup()


def _option(name: str, metavar: str, help: str, **limits: Any) -> Any:
    return typer.Option(name, metavar=metavar, help=help, **limits)


@app.command()
async def pool(
    options: GlobalOptions,
    client: TaskClient,
    system: Annotated[str, typer.Argument(metavar="slurm|kubernetes", help="Resource manager.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="Pool name; Slurm jobs are named raft-NAME.")],
    engine_options: Annotated[
        list[str] | None, typer.Argument(metavar="-- OPTION", help="Options for sbatch or kubectl.")
    ] = None,
    *,
    max_size: Annotated[int, _option("--max", "N", "Maximum allocations (one worker each).", min=1)],
    slots: Annotated[int, _option("--slots", "N", "Slots (cores) per worker.", min=1, max=1024)] = 1,
    mem: Annotated[str, _option("--mem", "64G", "Memory per worker.")] = "",
    gpus: Annotated[int, _option("--gpus", "N", "GPUs per worker.", min=0, max=MAX_GPUS)] = 0,
    label: Annotated[list[str] | None, _option("--label", "K=V", "Worker label; repeatable.")] = None,
    inherit_env: Annotated[
        list[str] | None, _option("--inherit-env", "NAME", "Pass a variable or 'AWS_*' to tasks; repeatable.")
    ] = None,
    time_limit: Annotated[str, _option("--time-limit", "8h", "Wall time limit per worker.")] = "",
    idle_timeout: Annotated[
        str, _option("--idle-timeout", "TIME", "Idle time before a worker exits.")
    ] = "5m",
    worker_file: Annotated[
        str, _option("--worker-file", "FILE", "Join file (workers.join) or secret (raft-workers).")
    ] = "",
    image: Annotated[str, _option("--image", "IMAGE", "Pod image.")] = "",
    interval: Annotated[str, _option("--interval", "TIME", "Polling interval.")] = "30s",
    submit: Annotated[str, _option("--submit", "LINE", "Reads a script or manifest; prints an id.")] = "",
    list_: Annotated[str, _option("--list", "LINE", "Prints `ID STATE` for each allocation of {name}.")] = "",
    cancel: Annotated[str, _option("--cancel", "LINE", "Cancels the allocation {id}.")] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print and validate without submitting.")
    ] = False,
) -> None:
    """Start workers in Slurm or Kubernetes while tasks wait.

    The pool runs until Ctrl-C, and keeps no state. It counts only tasks that its workers could run. They end by
    themselves when they are idle. --submit, --list and --cancel replace the commands of the engine.

    The pool treats all your Slurm jobs named raft-NAME as its own. Batch system commands get your full environment, but
    workers get neither that nor the pool's join file.

    Examples:
      raftctl pool slurm cpu --max 100 --slots 64 -- --time=8:00:00
      raftctl pool kubernetes gpu --max 8 --gpus 1 --image example.org/raft
    """
    engine = _build_engine(system, engine_options or (), submit, list_, cancel)
    is_slurm = engines.ENGINES[system] is engines.SLURM
    if not re.fullmatch(NAME_PATTERN, name):
        raise UsageError(f"invalid pool name {name!r}", "up to 40 lower-case letters, digits and dashes")
    if is_slurm == bool(image):
        raise UsageError("--image is required for kubernetes and invalid for slurm", "raftctl pool --help")
    if inherit_env and not is_slurm:
        raise UsageError("--inherit-env requires slurm", f"{prog()} run --inherit-env NAME, for each task")
    limits_ms = (
        time_limit and _parse_ms("--time-limit", time_limit),
        is_slurm and parse_slurm_time_ms(engine_options or ()),
    )
    spec = WorkerSpec(
        pool=name,
        file=_resolve_join_file(worker_file or "workers.join") if is_slurm else worker_file or "raft-workers",
        slots=slots,
        memory_mib=parse_memory_mib(mem) if mem else 0,
        gpus=gpus,
        labels={**_parse_labels(label or []), **({MEMORY_LABEL: mem} if mem else {}), POOL_LABEL: name},
        idle_timeout_ms=_parse_ms("--idle-timeout", idle_timeout),
        time_limit_ms=min([ms for ms in limits_ms if ms], default=0),
        image=image,
        withheld=find_withheld_variables(inherit_env or (), engine_options or ()) if is_slurm else (),
    )
    job_name = engines.JOB_PREFIX + name if is_slurm else name
    engine_client = EngineClient(engine, job_name, engine_options or ())
    loop = PoolLoop(options, client, engine_client, spec, max_size, _parse_ms("--interval", interval) / 1000)
    await (loop.dry_run() if dry_run else loop.run())


def _build_engine(system: str, options: Sequence[str], submit: str, list_: str, cancel: str) -> Engine:
    if system not in engines.ENGINES:
        raise UsageError(
            f"invalid engine {system!r}: expected slurm or kubernetes", f"{prog()} pool slurm NAME --max 10"
        )
    engine = engines.ENGINES[system]
    if engine is engines.SLURM and (cluster := engines.parse_slurm_cluster(options)):
        if not list_ and ("," in cluster or cluster == "all"):  # their job ids would be ambiguous
            raise UsageError(
                f"a pool needs a single Slurm cluster, not {cluster}",
                "one pool per cluster, each with its own name and -- --clusters=NAME",
            )
        option = f"--clusters={shlex.quote(cluster)}"
        engine = replace(engine, list=f"{engine.list} {option}", cancel=f"{engine.cancel} {option}")
    if submit:
        engine = replace(engine, submit=submit if "{options}" in submit else submit + " {options}", check="")
    if cancel:
        engine = replace(engine, cancel=cancel if "{id}" in cancel else cancel + " {id}")
    return replace(engine, list=list_ or engine.list)


def _parse_ms(option: str, text: str) -> int:
    if not (ms := parse_duration_ms(text)):
        raise UsageError(f"{option} must be positive", f"{option} 5m")
    return ms


def _parse_labels(args: list[str]) -> dict[str, str]:
    labels = dict(split_pair(arg, "label") for arg in args)
    if reserved := labels.keys() & {POOL_LABEL, TICKET_LABEL}:
        raise UsageError(f"label {min(reserved)} is reserved for the pool", "choose another name")
    check_labels(labels.items())
    return labels


def _resolve_join_file(text: str) -> str:
    """Return the absolute path of the workers' join file, which may exist only on the compute nodes."""
    path = Path(text).absolute()
    if exists(path) and (role := join_file.read(path).role) != join_file.WORKER:
        raise UsageError(
            f"{text} is not for workers: its role is {role}", f"{prog()} cluster invite workers --role worker"
        )
    return str(path)
