"""Builds assignments for Python tasks and runs them on real slot processes."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import cloudpickle
from msgspec.structs import replace

from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.file_names import RUNTIME_ENV, RUNTIME_ENV_VARIABLE
from raftd.tasks.builtin import PYTHON_VERSION as VERSION
from raftd.tasks.runtime_env import RuntimeEnv, encode_modules, encrypt
from tests.raftd.executor.fakes import Rig, assignment


def call(counter: int, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Assignment:
    payload = cloudpickle.dumps((function, args, kwargs))
    return assignment(counter, "python", VERSION, payload=payload)


def rig(directory: Path, **settings: Any) -> Rig:
    return Rig(directory, kinds=("python", "noop"), task_env=dict(os.environ), **settings)


def with_runtime_env(
    rig: Rig, task: Assignment, runtime_env: RuntimeEnv, modules: Mapping[str, bytes] = {}
) -> Assignment:
    """Store a runtime environment and its modules as blobs, and attach them to an assignment."""
    if modules:
        runtime_env.modules = rig.store.add(encode_modules(modules))
    key, blob = encrypt(runtime_env)
    files = {**task.files, RUNTIME_ENV: rig.store.add(blob)}
    return replace(task, files=files, env={**task.env, RUNTIME_ENV_VARIABLE: key})


async def result(one: Rig, task: Assignment, submitter_id: str = "program") -> Any:
    """Run a function on behalf of a client program and return its result."""
    end = await one.run(replace(task, submitter_id=submitter_id))
    assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
    assert isinstance(end.result, bytes)
    return cloudpickle.loads(end.result)
