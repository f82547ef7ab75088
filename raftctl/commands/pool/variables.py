"""Which environment variables of a pool reach the commands of its engine, and which reach its workers.

``sbatch``, ``bsub`` and ``qsub -V`` pass all their variables on to the job, and a worker passes its own on to the tasks
of all submitters. So the job's script removes those of the pool by name. What the engine adds is not affected.
"""

import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase

from raftctl.client.program.runtime_env import check_inherited
from raftctl.errors import UsageError

_WORKER_ALLOWLIST = re.compile(r"""(?x)
      PATH | HOME | USER | LOGNAME | SHELL | TMPDIR | XDG_\w+_HOME | LANG | LANGUAGE | LC_\w+ | TZ
    | LD_LIBRARY_PATH | PYTHONPATH | PYTHONHOME     # raftd may not start without them
    # The command `module`, but not its list of loaded modules: it would not load them again.
    | MODULE\w+ | LMOD_\w+ | BASH_ENV | BASH_FUNC_(module|_module_raw|ml)\W+
    # The settings of the engines, and what they set for a job. The pool has these, too, if it runs in a job.
    | (SLURM|SLURMD|PBS|LSB|LSF|SGE)_\w+ | JOB_ID | NSLOTS | HOSTNAME | GPU_DEVICE_ORDINAL | ZE_AFFINITY_MASK
    """)

_SECRET = re.compile(r"(?i)JWT|TOKEN|SECRET|PASS|KEY|CRED|AUTH")
"""Finds the exceptions from `_WORKER_ALLOWLIST`, such as SLURM_JWT."""


def build_engine_env() -> dict[str, str]:
    """Return the variables for the commands of the engine."""
    excluded = [
        r"RAFT(D|CTL)_.*",  # the pool's own token and join file
        r".*_VISIBLE_DEVICES|SLURM_(MEM|GPUS)_.*",  # the worker would offer what the pool's process has
        r"(SQUEUE|SCANCEL)_.*",  # filters, which would hide allocations
        *[r".*_THREADS"] * ("RAFTD_TASK_ID" in os.environ),  # those of the pool's slot
    ]
    return {name: value for name, value in os.environ.items() if not re.fullmatch("|".join(excluded), name)}


def find_withheld_variables(inherit: Sequence[str], options: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the variables `build_engine_env` that workers must not get.

    Args:
        inherit: the names and patterns of ``--inherit-env``.
        options: those for ``sbatch``.

    Raises:
        InvalidRequest: an entry of `inherit` matches no variable.
        UsageError: ``--export`` names a variable that would be removed.
    """
    names = build_engine_env().keys()
    check_inherited(inherit, names)
    withheld = {
        name
        for name in names
        if (not _WORKER_ALLOWLIST.fullmatch(name) or _SECRET.search(name))
        and not any(fnmatchcase(name, pattern) for pattern in inherit)
    }
    exported = ",".join(re.findall(r"--export[= ](\S+)", " ".join(options))).split(",")
    if conflicts := withheld.intersection(entry.partition("=")[0] for entry in exported):
        raise UsageError(
            f"--export names {min(conflicts)}, but the pool removes its own variables from the workers",
            f"add --inherit-env {min(conflicts)} before --",
        )
    return tuple(sorted(withheld))
