"""Removes the zeros that a power failure can leave in unsynced segment files.

A file system may persist a file's length before its data, which then reads as zeros. Such a file would match the
attempt's recorded length. So after a reboot, an unsynced segment is trusted only up to its first NUL byte: text
survives, and binary output gets a gap.
"""

import logging
import os
import stat
from contextlib import suppress
from pathlib import Path

from raftd.base.durability import make_directories, sync_directory, sync_file
from raftd.base.expendable import remove_or_warn, skip_on_error
from raftd.base.paths import exists
from raftd.output.segments import parse_segment_name

log = logging.getLogger(__name__)

_BLOCK_BYTES = 1024 * 1024


def sync_segments(paths: list[Path], directory: Path) -> None:
    """Sync finished segments in place, then make them read-only, which marks them as synced."""
    for path in paths:
        with suppress(FileNotFoundError), path.open("rb") as file:  # the client may have consumed it since
            sync_file(file.fileno(), path)
            os.fchmod(file.fileno(), stat.S_IRUSR)
    sync_directory(directory)


def trim_after_reboot(directory: Path, boot_id: str) -> None:
    """Truncate each unsynced segment at its first NUL byte, unless the last call had the same ``boot_id``."""
    make_directories(directory, 0o700)
    marker = directory / "boot_id"
    with skip_on_error(marker):  # without a marker, assume a reboot
        if boot_id and exists(marker) and marker.read_bytes() == boot_id.encode():
            return
    for path in directory.iterdir():
        try:
            if parse_segment_name(path.name) and path.stat().st_mode & stat.S_IWUSR:
                _truncate_at_nul(path)
        except OSError as error:
            log.warning("deleting %s, which cannot be verified: %s", path, error.strerror)
            remove_or_warn(path)
    with suppress(OSError):  # a node must start even on a full disk
        marker.touch(0o600)
        marker.write_bytes(boot_id.encode())


def _truncate_at_nul(path: Path) -> None:
    with path.open("r+b") as file:
        while block := file.read(_BLOCK_BYTES):
            if (index := block.find(0)) >= 0:
                file.truncate(file.tell() - len(block) + index)
                return
