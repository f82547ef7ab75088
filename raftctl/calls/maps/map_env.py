"""The runtime environment of one map's calls."""

from __future__ import annotations

from collections.abc import Iterable, Sized

from raftctl.calls.capture.call_env import CallEnvPacker
from raftctl.calls.serialization.pickling import References
from raftctl.client.environment.runtime_env import PackedEnv


def are_lazy(iterables: Iterable[object]) -> bool:
    """Return whether reading a map's input may run code that changes variables."""
    return not all(isinstance(iterable, Sized) for iterable in iterables)


class MapEnv:
    """Captures the runtime environment for a map's first call, and extends it by the variables that later ones name.

    Args:
        is_lazy: see `are_lazy`. Each call then compares its own variables again.

    Attributes:
        is_frozen: whether later calls keep the earlier values even if the program has changed them since.
    """

    def __init__(self, packer: CallEnvPacker, *, is_lazy: bool = False) -> None:
        self.is_frozen = False
        self._packer = packer
        self._is_lazy = is_lazy
        self._env: PackedEnv | None = None
        self._references: References = {}  # those of all calls so far

    def pack(self, references: References | None) -> PackedEnv:
        """Return the environment for a call. Raises like `CallEnvPacker.pack`."""
        references = references or {}
        if (env := self._env) is None:
            env = self._packer.pack(references)
        elif (self._is_lazy and references) or not references.keys() <= self._references.keys():
            env = self._packer.extend(env, references)
        else:
            return env
        self._references |= references
        if self._env is None or env.epoch == self._env.epoch:
            self._env = env
        elif not self.is_frozen:  # calls have started over, so the function must name its variables again
            self._env = self._packer.extend(env, self._references)
        return self._env
