"""Environment filtering for engine commands and pool workers.

``sbatch``, ``bsub`` and ``qsub -V`` export their whole environment to the job, and every submitter's tasks inherit the
worker's. The job script therefore unsets the pool's variables by name, leaving those that the engine adds.
"""

import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase

from raftctl.client.environment.runtime_env import check_inherited
from raftctl.cluster.node_variables import is_for_pool_worker
from raftctl.errors import UsageError
from raftd.base.capacity import THREAD_VARIABLES


def build_engine_env() -> dict[str, str]:
    """Return the environment for engine commands."""
    excluded = [
        r"RAFT(D|CTL)_.*",  # the pool's own token and join file
        r".*_VISIBLE_DEVICES|SLURM_(MEM|GPUS)_.*",  # workers would advertise the pool process's resources
        r"(SQUEUE|SCANCEL)_.*",  # filters that would hide allocations
    ]
    if "RAFTD_TASK_ID" in os.environ:
        excluded += [r".*_THREADS", *THREAD_VARIABLES]  # thread limits of the pool's own slot
    return {name: value for name, value in os.environ.items() if not re.fullmatch("|".join(excluded), name)}


def find_withheld_variables(inherit: Sequence[str], options: Sequence[str]) -> tuple[str, ...]:
    """Return the names in `build_engine_env` that workers must not inherit.

    Args:
        inherit: the names and glob patterns from ``--inherit-env``.
        options: the ``sbatch`` options.

    Raises:
        InvalidRequest: an `inherit` entry matches no variable.
        UsageError: ``--export`` names a variable that would be withheld.
    """
    names = build_engine_env().keys()
    check_inherited(inherit, names)
    withheld = {
        name
        for name in names
        if not is_for_pool_worker(name) and not any(fnmatchcase(name, pattern) for pattern in inherit)
    }
    exported = ",".join(re.findall(r"--export[= ](\S+)", " ".join(options))).split(",")
    if conflicts := withheld.intersection(entry.partition("=")[0] for entry in exported):
        raise UsageError(
            f"--export names {min(conflicts)}, but the pool removes its own variables from the workers",
            f"add --inherit-env {min(conflicts)} before --",
        )
    return tuple(sorted(withheld))
