"""Lets a checkpoint include the changes that its call has made to its working directory."""

from typing import Protocol


class ChangeTracker(Protocol):
    """Knows what the running attempt has changed in ``CheckpointContext.private_dir``."""

    def list_changes(self) -> list[str]:
        """Return the names to save."""

    def on_restored(self) -> None:
        """Finish a restore, which has written those names."""


TRACKERS: list[ChangeTracker] = []
"""The running attempt's tracker, if it has one."""
