"""Stores a runtime environment as an encrypted blob, and reads it back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from msgspec import Struct, ValidationError, msgpack
from msgspec.structs import replace

from raftd import __version__
from raftd.environment.runtime_env import RuntimeEnv
from raftd.spec.task_variables import RUNTIME_ENV_VARIABLE, split_runtime_env
from raftd.tasks.failure import NotStarted


def encode(runtime: RuntimeEnv) -> bytes:
    """Serialize a runtime environment, tagged with our version."""
    return msgpack.encode(replace(runtime, version=__version__))


class _VersionHeader(Struct):
    """The subset of ``RuntimeEnv`` that every version can decode."""

    version: str = ""


def _decode(data: bytes) -> RuntimeEnv:
    """Deserialize a runtime environment. Raises ``NotStarted`` if it comes from an incompatible version."""
    try:
        return msgpack.decode(data, type=RuntimeEnv)
    except ValidationError as error:
        version = msgpack.decode(data, type=_VersionHeader).version or "(unknown)"
        raise NotStarted(
            f"raftd {__version__} on this node cannot read the environment sent by version {version}: {error}"
        ) from None


def encrypt(runtime: RuntimeEnv) -> tuple[str, bytes]:
    """Serialize and encrypt a runtime environment. Return the key for ``read`` and the blob contents."""
    from raftd.environment import cipher  # lazy: expensive to import

    return cipher.encrypt(encode(runtime))


FindBlob = Callable[[str], Path]
"""Maps a blob digest to a local path."""


def read(variables: Mapping[str, str], digest: str, find_blob: FindBlob) -> RuntimeEnv | None:
    """Fetch and decrypt a task's runtime environment, or return None if it has none.

    Args:
        variables: the environment variables in the task record. ``RUNTIME_ENV_VARIABLE`` holds ``KEY``, or
            ``KEY:INDEX`` with an index into ``RuntimeEnv.extra_env``.
        digest: the blob's digest, if any.
        find_blob: called on a cache miss. Its errors propagate.

    Raises:
        ValueError: the blob or its key is missing.
        NotStarted: the blob comes from an incompatible client version.
    """
    value = variables.get(RUNTIME_ENV_VARIABLE, "")
    if not digest and not value:
        return None
    if not digest:
        raise ValueError("the runtime environment is not in the restored backup")
    key, position = split_runtime_env(value)
    # The cache key must include the encryption key. Otherwise a task could read another task's environment just by
    # naming its digest.
    runtime = _cache.get((digest, key))
    if runtime is None:
        from raftd.environment import cipher  # lazy: expensive to import

        runtime = _decode(cipher.decrypt(find_blob(digest).read_bytes(), key))
        if len(_cache) > 1:
            del _cache[next(iter(_cache))]
        _cache[digest, key] = runtime
    return replace(runtime, env=runtime.env | runtime.extra_env[int(position)]) if position else runtime


_cache: dict[tuple[str, str], RuntimeEnv] = {}
"""The last two runtime environments decoded, by (digest, encryption key)."""
