"""Editions: the sets of defaults under which a task runs. See docs/internals/formats.md."""

from enum import IntEnum

EDITION_VARIABLE = "RAFTD_EDITION"
"""Holds the task's edition, such as ``V2``. It is absent in a task of `Edition.V1`."""


class Edition(IntEnum):
    """The major version whose behaviour a task's submitter expects.

    A task keeps its edition for life, so stored tasks and schedules run, save and report in the same way on every node,
    before and after an upgrade. Only format 12 accepts `V2`, so a 1.x node never receives such a task.
    """

    V1 = 0
    V2 = 1
