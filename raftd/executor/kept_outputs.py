"""Keeps and expires the outputs that could not be stored (``raftd.slot.attempt.outputs``).

Each attempt has one directory in ``<data>/kept``. Its mtime is when it was kept, so a restart loses no state.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable
from pathlib import Path

from raftd.base.expendable import skip_on_error
from raftd.base.paths import is_dir, list_names
from raftd.base.tree_removal import remove_tree
from raftd.executor.config import ExecutorConfig
from raftd.slot.attempt.outputs import MARKER_SUFFIX, keep_outputs, read_marker
from raftd.spec.reasons import Reason, ReasonCode

log = logging.getLogger(__name__)

KEPT_DIRECTORY = "kept"
RETENTION_S = 24 * 3600


def add_location(reason: Reason | None, config: ExecutorConfig, directory: Path) -> Reason:
    """Add to an attempt's reason where its outputs are kept."""
    path = bytes(directory).decode(errors="replace")
    period = "until this temporary worker exits, and at most a day" if config.node.temporary else "for a day"
    note = f"the outputs are kept in {config.name}:{path} {period}, unless that disk fills up"
    reason = (reason or Reason.of(ReasonCode.STOPPED)).with_note(note)
    return reason.with_fields(
        node=config.name, path=path, local_cluster="yes" if config.node.cluster_dir else ""
    )


def keep_interrupted(run_dir: Path) -> None:
    """Keep the outputs that a slot was storing when it died. Its processes must have exited. Blocks."""
    with skip_on_error(run_dir):
        for marker in (*run_dir.glob(f"*{MARKER_SUFFIX}"), *run_dir.glob(f"python-*/*{MARKER_SUFFIX}")):
            workdir, names = read_marker(marker)
            if is_dir(workdir) and run_dir.resolve() in workdir.parents:  # a task can write a marker
                destination = run_dir.parent.parent / KEPT_DIRECTORY / marker.stem
                keep_outputs(workdir, names, destination)
                log.warning("storing outputs was interrupted; keeping them in %s", destination)


def probe_with_eviction(directory: Path, probe: Callable[[], None], has_headroom: Callable[[], bool]) -> None:
    """Run a health probe, deleting kept outputs that have expired or whose space the node needs. Blocks.

    Args:
        probe: raises ``OSError`` if the node is unhealthy. That propagates once nothing is left to delete.
        has_headroom: returns whether the log has enough free space.
    """
    kept: list[tuple[float, Path]] = []
    with skip_on_error(directory):
        kept = sorted(
            ((directory / name).lstat().st_mtime, directory / name) for name in list_names(directory)
        )
    for kept_at_s, path in kept:
        if time.time() - kept_at_s >= RETENTION_S:
            log.info("deleting the outputs in %s: they were kept for a day", path)
        elif _is_full(probe) or not has_headroom():
            log.warning("deleting the outputs in %s early: the disk is full", path)
        else:
            return
        for error in remove_tree(path)[:1]:
            log.warning("cannot delete %s: %s", error.filename, error.strerror)
    probe()


def _is_full(probe: Callable[[], None]) -> bool:
    try:
        probe()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return True
    return False
