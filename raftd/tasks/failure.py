"""The exception for deliberate task failures. Other packages import it from ``context``."""


class TaskFailed(Exception):
    """Raised by a task to fail while still recording a result, such as error details.

    Args:
        reason: a one-line message for users.
        result: the result to record.
        traceback_bytes: if set, the node appends the tail of the task output to the result, omitting this many trailing
            bytes of stderr. Used by the ``python`` kind.
        missing_module: see ``Measured``. Used only by the ``python`` kind.
    """

    def __init__(
        self,
        reason: str,
        result: bytes = b"",
        *,
        traceback_bytes: int | None = None,
        missing_module: str = "",
    ) -> None:
        super().__init__(reason)
        self.result = bytes(result)
        self.traceback_bytes = traceback_bytes
        self.missing_module = missing_module
