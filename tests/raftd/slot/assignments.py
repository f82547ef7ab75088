"""Builds assignments for Python tasks and runs them on real slot processes."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import cloudpickle
from msgspec.structs import replace

from raftd.environment.module_bundle import encode_modules
from raftd.environment.runtime_env import RuntimeEnv
from raftd.environment.stored_env import encrypt
from raftd.scheduler.attach.messages import Assignment
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.file_names import RUNTIME_ENV
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE
from raftd.tasks.builtin import PYTHON_VERSION as VERSION
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment


def python_task(task_id: int, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Assignment:
    payload = cloudpickle.dumps((function, args, kwargs))
    return make_assignment(task_id, "python", VERSION, payload=payload)


def make_harness(directory: Path, **settings: Any) -> ExecutorHarness:
    return ExecutorHarness(directory, kinds=("python", "noop"), task_env=dict(os.environ), **settings)


def with_runtime_env(
    harness: ExecutorHarness, task: Assignment, runtime_env: RuntimeEnv, modules: Mapping[str, bytes] = {}
) -> Assignment:
    """Store a runtime environment and its modules as blobs, and attach them to an assignment."""
    if modules:
        runtime_env.modules = harness.store.add(encode_modules(modules))
    key, blob = encrypt(runtime_env)
    files = {**task.files, RUNTIME_ENV: harness.store.add(blob)}
    return replace(task, files=files, env={**task.env, RUNTIME_ENV_VARIABLE: key})


async def run_call(harness: ExecutorHarness, task: Assignment, submitter_id: str = "program") -> Any:
    """Run a function on behalf of a client program and return its result."""
    report = await harness.run(replace(task, submitter_id=submitter_id))
    assert report.outcome is AttemptOutcome.SUCCEEDED, report.reason
    assert isinstance(report.result, bytes)
    return cloudpickle.loads(report.result)
