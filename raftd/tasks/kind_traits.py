"""How a node treats a kind's attempts, beyond what ``TaskKind`` offers to plugins. Looking it up loads no kind."""

from typing import NamedTuple


class KindTraits(NamedTuple):
    """What slots and executors know about a kind.

    Attributes:
        runner: the ``module:class`` of its ``Runner``.
        forwards_output: whether its output belongs to its submitter, and its stderr has marked lines (``call_output``).
    """

    runner: str = "raftd.slot.python.runner:Runner"
    forwards_output: bool = False


_DEFAULT = KindTraits()
TRAITS = {"python": KindTraits("raftd.calls.runner.call_runner:CallRunner", forwards_output=True)}


def traits_of(kind: str) -> KindTraits:
    """Return a kind's traits."""
    return TRAITS.get(kind, _DEFAULT)
