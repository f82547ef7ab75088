"""Files that version 0.2.0 has written, and the source code of old versions.

``version_0_2_0.tar.gz`` has the stopped local cluster ``default``, with the member n1 and the worker w1, and its backup
``old.backup``. Never change it. These commands of 0.2.0 have made it, in the directory ``/`` and with GREETING=hello::

    raftctl blob put numbers.txt --name numbers
    raftctl submit --wait shell -- echo done
    raftctl node cordon n1; raftctl node cordon w1
    raftctl submit shell -- sh -c 'echo $GREETING'
    raftctl submit noop
    raftctl backup old.backup
    raftctl cluster stop
"""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

TESTS = Path(__file__).parent

NUMBERS = "".join(f"{number}\n" for number in range(1, 301))
"""The content of the blob ``numbers``."""


def unpack_old_cluster(home: Path) -> Path:
    """Put the cluster of 0.2.0 and its backup into a state directory. Return the directory of the cluster."""
    subprocess.run(["tar", "-xzf", TESTS / "version_0_2_0.tar.gz", "-C", home], check=True)
    return home / "raftctl" / "default"


def source_of(commit: str, directory: Path) -> Path:
    """Write the source code of a commit to a directory, and return that."""
    archive = subprocess.run(["git", "archive", commit], cwd=TESTS.parent, capture_output=True, check=True)
    directory.mkdir()
    subprocess.run(["tar", "-xf", "-", "-C", directory], input=archive.stdout, check=True)
    return directory


def tree_of(directory: Path) -> dict[Path, tuple[int, int, str]]:
    """Return the inode, the time of the last change and a digest of everything in a directory, to find any change."""
    return {
        path: (
            path.stat().st_ino,
            path.stat().st_ctime_ns,
            "" if path.is_dir() else hashlib.sha256(path.read_bytes()).hexdigest(),
        )
        for path in (directory, *directory.rglob("*"))
    }
