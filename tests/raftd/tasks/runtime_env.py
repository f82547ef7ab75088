"""Decodes the runtime environment that a client submitted."""

from __future__ import annotations

from pathlib import Path
from tempfile import NamedTemporaryFile

from raftd.base.digests import digest_of
from raftd.environment.runtime_env import RuntimeEnv
from raftd.environment.stored_env import read
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE


def decode_runtime_env(variable: str, blob: bytes) -> RuntimeEnv:
    """Decrypt a task's runtime environment as a slot would."""
    with NamedTemporaryFile() as file:
        Path(file.name).write_bytes(blob)
        runtime_env = read({RUNTIME_ENV_VARIABLE: variable}, digest_of(blob), lambda _: Path(file.name))
    assert runtime_env is not None
    return runtime_env
