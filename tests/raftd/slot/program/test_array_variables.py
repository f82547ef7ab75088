"""The node sets ``SLURM_ARRAY_TASK_ID`` for the programs of a job array, and hides its own Slurm job."""

from types import SimpleNamespace
from typing import cast

import pytest

from raftd.slot.attempt.launch import Launch
from raftd.slot.protocol.frames import RunRequest
from raftd.spec.editions import Edition
from raftd.tasks.context import TaskContext

TASK_ID = b"SLURM_ARRAY_TASK_ID"


def launch_env(
    kind: str,
    index: int | None,
    env: dict[str, str],
    node_env: dict[bytes, bytes],
    edition: Edition = Edition.V2,
) -> dict[bytes, bytes]:
    """Return the environment of an attempt with this array index and these explicit variables."""
    request = RunRequest(
        task_id=1,
        attempt=1,
        token="1.1",
        kind=kind,
        args=(),
        payload=b"",
        env=env,
        array_index=index,
        deadline_ms=0,
        inline_bytes=0,
        result_limit_bytes=0,
        edition=edition,
    )
    return Launch(request, cast("TaskContext", SimpleNamespace(input=None)), node_env, threads=1).env


@pytest.mark.parametrize("index", [0, 7])
def test_array_index_overrides_inherited_value(index: int) -> None:
    assert launch_env("shell", index, env={}, node_env={TASK_ID: b"99"})[TASK_ID] == b"%d" % index


def test_explicit_value_is_kept() -> None:
    assert launch_env("shell", 7, env={TASK_ID.decode(): "3"}, node_env={})[TASK_ID] == b"3"


@pytest.mark.parametrize(("kind", "index"), [("python", 7), ("shell", None)])
def test_maps_and_single_programs_get_no_slurm_variables(kind: str, index: int | None) -> None:
    assert not [name for name in launch_env(kind, index, env={}, node_env={}) if name.startswith(b"SLURM")]


JOB_ENV = dict.fromkeys(
    b"SLURM_JOB_ID SLURM_NTASKS SLURM_CPUS_PER_TASK SLURM_ARRAY_TASK_ID SLURMD_NODENAME PMI_RANK".split(),
    b"7",
)
SITE_ENV = dict.fromkeys(b"SLURM_CONF SLURM_TMPDIR PMIX_MCA_gds HYDRA_FULL_ERROR".split(), b"site")


@pytest.mark.parametrize("kind", ["shell", "python"])
def test_task_does_not_inherit_the_nodes_slurm_job(kind: str) -> None:
    env = launch_env(kind, None, env={}, node_env=JOB_ENV | SITE_ENV)
    assert not env.keys() & JOB_ENV.keys()
    assert env.items() >= SITE_ENV.items()
    assert env[b"RAFTD_SLURM_JOB_ID"] == b"7"


def test_task_of_the_first_edition_inherits_the_nodes_slurm_job() -> None:
    assert launch_env("shell", None, env={}, node_env=JOB_ENV, edition=Edition.V1).items() >= JOB_ENV.items()
