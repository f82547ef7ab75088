"""What a node tells an attempt's processes about their checkpoint. ``raftctl.checkpoint`` is the other side.

A task may use another version of raftctl than its node's, so the variable and these records are frozen.
"""

from __future__ import annotations

from msgspec import Struct

from raftd.spec.records import BlobRef

CHECKPOINT_VARIABLE = "RAFTD_CHECKPOINT"
"""Holds a ``CheckpointContext`` as JSON, or ``IN_CHUNK``."""

IN_CHUNK = "chunk"
"""The task runs several calls, which must not share a checkpoint."""


class ResumePoint(Struct, frozen=True):
    """The checkpoint that earlier attempts have left. See ``raftd.scheduler.state.model.Checkpoint``."""

    blob: BlobRef
    is_object: bool
    replaced_inputs: tuple[str, ...] = ()


class CheckpointContext(Struct, frozen=True, omit_defaults=True):
    """An attempt's checkpoint and directories. Paths are bytes because they need not be valid UTF-8.

    Attributes:
        scratch_dir: a directory to create on demand, which the node deletes after the attempt.
        private_dir: the working directory in which the attempt started; empty if it would share that with others on
            this or any other node.
        is_project_call: whether it shares the directory with the other calls of a project.
    """

    scratch_dir: bytes
    private_dir: bytes = b""
    is_project_call: bool = False
    resume_from: ResumePoint | None = None
