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

VERSION_0_2_0 = "d408e5131270a0fef8161b89993941b2b04ab981"

NUMBERS = "".join(f"{number}\n" for number in range(1, 301))
"""The content of the blob ``numbers``."""


def unpack_old_cluster(home: Path) -> Path:
    """Put the cluster of 0.2.0 and its backup into a state directory. Return the directory of the cluster."""
    subprocess.run(["tar", "-xzf", TESTS / "version_0_2_0.tar.gz", "-C", home], check=True)
    return home / "raftctl" / "default"


def source_of(commit: str, directory: Path, *paths: str) -> Path:
    """Write the source code of a commit, or only these paths of it, to a directory, and return that."""
    command = ["git", "archive", commit, *paths]
    archive = subprocess.run(command, cwd=TESTS.parent, capture_output=True, check=True)
    directory.mkdir()
    subprocess.run(["tar", "-xf", "-", "-C", directory], input=archive.stdout, check=True)
    return directory


def packages_of(code: str, directory: Path) -> Path:
    """Create a directory for PYTHONPATH with only the two packages of a checkout or a commit, and return it."""
    if not Path(code, "raftd").is_dir():
        return source_of(code, directory, "raftd", "raftctl")
    directory.mkdir()
    for name in ("raftd", "raftctl"):
        (directory / name).symlink_to(Path(code, name).absolute())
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
