"""Compares a node's operating system limits with what its slots need, for the node's log and for ``doctor``."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

# Measured while every slot runs a Python call. Each further cached interpreter takes three more descriptors.
_FILES_PER_SLOT, _NODE_FILES = 12, 256
_PROCESSES_PER_SLOT, _NODE_PROCESSES = 3, 64
_PIPE_PAGES_PER_SLOT = 66


def open_file_limit() -> int:
    """Return this process's descriptor limit, or 0 if it has none."""
    return max(0, resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def process_limit() -> int:
    """Return the limit on this user's processes and threads, or 0 if there is none. Root is exempt."""
    return max(0, resource.getrlimit(resource.RLIMIT_NPROC)[0]) if os.geteuid() else 0


def pipe_page_limit() -> int:
    """Return this user's pipe quota in pages, or 0 if there is none. Root is exempt."""
    with suppress(OSError):
        return int(Path("/proc/sys/fs/pipe-user-pages-soft").read_bytes()) if os.geteuid() else 0
    return 0


def find_problems(
    slots: int, files: int, processes: int, pipe_pages: int, is_noexec: bool
) -> Iterator[tuple[str, str]]:
    """Yield what keeps a node from serving its slots, as a verb phrase and a hint. A limit of 0 is ignored."""
    if not slots:
        return
    if is_noexec:
        yield (
            "has its work directory on a noexec file system: tasks cannot execute their own files",
            "remount it with exec, or move the node's data (--data-dir; local clusters: XDG_STATE_HOME)",
        )
    if 0 < files < (needed := _NODE_FILES + slots * _FILES_PER_SLOT):
        yield (
            f"may open only {files} files, but needs {needed} for {slots} slots: tasks can lose output",
            f"use fewer --slots, or raise the hard limit to {needed} (limits.conf: nofile; systemd: LimitNOFILE)",
        )
    if 0 < processes < (needed := _NODE_PROCESSES + slots * _PROCESSES_PER_SLOT):
        yield (
            f"may run only {processes} processes, but needs {needed} for {slots} slots: tasks can fail to start",
            f"use fewer --slots, or raise the limit to {needed} (ulimit -u; systemd: LimitNPROC)",
        )
    if 0 < pipe_pages < (needed := slots * _PIPE_PAGES_PER_SLOT):
        yield (
            f"has a pipe quota of {pipe_pages} pages, but needs {needed} for {slots} slots: output can be slow",
            f"use fewer --slots, or: sysctl fs.pipe-user-pages-soft={2 * needed}",
        )
