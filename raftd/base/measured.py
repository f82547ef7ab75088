"""What a slot and its node measure about an attempt. It travels as one record from the slot to the replicated state.

These are records like those of ``raftd.scheduler.state.model``, and the same rules hold for new fields. They are
defined here because each slot imports them, and the model would slow down its start.
"""

from msgspec import Struct


class Usage(Struct, frozen=True, gc=False, array_like=True):
    """What an attempt has used. For a job: the highest peak and the sum of the CPU times of all its attempts.

    Attributes:
        peak_memory_bytes: 0 if it was too little to measure.
    """

    peak_memory_bytes: int = 0
    cpu_ms: int = 0


class Measured(Struct, frozen=True, gc=False, array_like=True):
    """What is known about an attempt after its end. Each default means that nothing is known.

    Attributes:
        exit_status: how its program ended, as a shell shows it: 128 + N after signal N, and 126 or 127 if it could not
            be started. None if it was not a program, or if its status is unknown.
        usage: what it has used.
        silent: it has written no output. Empty output is not copied, so only this tells it from lost output.
        killed_after_grace: it was told to stop, and was killed because it had not ended within its grace period.
        files_deleted: its program has succeeded, returns no files, and has left new ones in its temporary directory.
        missing_module: it has failed because this module is not installed, before any of its calls has run.
    """

    exit_status: int | None = None
    usage: Usage | None = None
    silent: bool = False
    killed_after_grace: bool = False
    files_deleted: bool = False
    missing_module: str = ""


NOT_MEASURED = Measured()
