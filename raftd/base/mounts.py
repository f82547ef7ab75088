"""Detects network file systems."""

import os
from collections.abc import Iterable
from pathlib import Path

_NETWORK_FILE_SYSTEMS = frozenset({
    "afs", "beegfs", "ceph", "cifs", "fuse.ceph", "fuse.ceph-fuse", "fuse.glusterfs", "fuse.juicefs", "gfs2",
    "gpfs", "lustre", "nfs", "nfs4", "ocfs2", "panfs", "pvfs2", "smb3", "wekafs",
})  # fmt: skip
"""Remote tasks inherit a working directory that is on one of these file systems.

Their inode numbers are the same on every machine, so a node can verify that it sees the same directory.
"""


def is_network_device(device: int) -> bool:
    """Return whether a device number belongs to a network file system (Linux)."""
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    return file_system_type(mounts, device) in _NETWORK_FILE_SYSTEMS


def file_system_type(mounts: Iterable[str], device: int) -> str:
    """Return a device's file system type, such as ``ext4``, or an empty string if it is not mounted.

    Args:
        mounts: the lines of ``/proc/self/mountinfo``.
    """
    device_id = f"{os.major(device)}:{os.minor(device)}"
    for mount in mounts:
        fields, _, source = mount.partition(" - ")
        if fields.split()[2] == device_id:
            return source.split()[0]
    return ""
