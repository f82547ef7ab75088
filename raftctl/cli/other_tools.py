"""``raftctl`` equivalents of common Slurm, Docker, kubectl, HyperQueue and GNU parallel commands.

The equivalents are static examples with upper-case placeholders. The user's arguments are never carried over: option
semantics differ between tools, so a translated command could look right but behave differently.
"""

from collections.abc import Sequence

_TOOLS = ("docker", "podman", "kubectl", "hq", "slurm")
"""Tool names to skip at the start of a command, as in ``raftctl docker ps``."""

_EQUIVALENTS = {
    "exec, salloc, time, run -i, run -it, run --rm, run --pty": "raftctl run PROGRAM",
    "sbatch, bsub, qsub, nohup, job submit, submit -d, submit --detach, run --wrap": "raftctl run -d PROGRAM",
    "parallel, xargs, map, run -P": "raftctl run --each-line FILE --max-running 4 PROGRAM {}",
    "run -n, run --ntasks": "raftctl run --array 1-4 PROGRAM",
    "run --halt": "raftctl run --each-line FILE --max-failures 1 PROGRAM {}",
    "run --cpus-per-task": "raftctl run --cpus 4 PROGRAM",
    "run --memory, run --mem-per-cpu": "raftctl run --mem 8G PROGRAM",
    "run --gres, run --gpu, run --gpus-per-task": "raftctl run --gpus 1 PROGRAM",
    "run -J, run --job-name": "raftctl run --name NAME PROGRAM",
    "run --time, run --time-limit": "raftctl run --run-timeout 1h30m PROGRAM",
    "run --dependency": "raftctl run -d --after ID PROGRAM",
    "run --chdir, run --workdir": "raftctl run --cwd DIRECTORY PROGRAM",
    "run --error": "raftctl run --stderr FILE PROGRAM",
    "run -e": "raftctl run --env NAME=VALUE PROGRAM",
    "apply, create -f": "raftctl submit --file FILE",
    "ps, ls, queue, history, sacct, qstat, container ls, get pods": "raftctl task list",
    "squeue": "raftctl task list --state pending,running",
    "task list --failed, job list --state, job list --status": "raftctl task list --state failed",
    "scontrol show job, describe pod": "raftctl task info ID",
    "scancel, qdel, delete pod": "raftctl cancel ID",
    "cancel --name": "raftctl cancel NAME",
    "attach, job cat": "raftctl logs -f ID",
    "job progress, wait --for": "raftctl wait ID",
    "cluster-info, server info": "raftctl status",
    "stats": "raftctl status --watch",
    "get events": "raftctl events",
    "sinfo, scontrol show node, scontrol show nodes, worker list, top nodes": "raftctl node list",
    "worker start": "raftctl node add --worker",
    "worker stop": "raftctl node stop NAME",
    "init, compose up, server start": "raftctl cluster up",
    "server stop, compose down": "raftctl cluster stop",
    "config": "raftctl cluster use NAME",
    "cron, crontab, scrontab, create cronjob, run --schedule": "raftctl run -d --cron '30 2 * * *' PROGRAM",
    "crontab -l, get cronjobs": "raftctl task list --state scheduled",
    "at, run --at, run --begin": "raftctl run -d --delay 2h PROGRAM",
}
"""Each key is a comma-separated list of command prefixes, or of commands with an unsupported option."""

_BY_PREFIX = {prefix: example for row, example in _EQUIVALENTS.items() for prefix in row.split(", ")}


def find_equivalent(argv: Sequence[str]) -> str:
    """Return the equivalent for the longest matching prefix of `argv`, or an empty string."""
    args = argv[1:] if argv and argv[0] in _TOOLS else argv
    example = next(filter(None, (_BY_PREFIX.get(" ".join(args[:length])) for length in (3, 2, 1))), "")
    # Like sbatch and srun, submit and run share their options.
    if not example and args and args[0] == "submit":
        example = find_equivalent(["run", *args[1:]])
        return example if " -d " in example else example.replace(" run ", " run -d ")
    return example
