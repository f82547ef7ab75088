"""The exception of a task that fails in good order. Other packages import it from ``context``."""


class TaskFailed(Exception):
    """Raised by a task that fails and wants to keep a result, for example details of the error.

    Args:
        reason: one line, shown to users.
        result: the bytes of the result.
        traceback_bytes: if this is not None, the node appends the end of the task's output to the result, without this
            many last bytes of stderr. Tasks of the kind ``python`` use this.
        missing_module: see ``Measured``; only for the kind ``python``.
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
