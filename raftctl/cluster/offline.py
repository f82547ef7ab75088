"""Operations on backups and data directories. They need a node's code, so they run in a ``raftd`` subprocess."""

import os
import subprocess
import sys
from pathlib import Path

from raftctl.base.hints import with_target_note
from raftctl.cluster.spawn import build_python_path
from raftd.base.bounded_read import decode
from raftd.base.last_error import LastError
from raftd.errors import RaftdError
from raftd.wire.backup_archive import BackupReport, check_backup


def run_raftd(*arguments: str) -> bytes:
    """Run a ``raftd`` command that reports errors as JSON, and return its stdout. Raises RaftdError if it fails."""
    # -P keeps files in the user's working directory from shadowing modules.
    command = [sys.executable, "-P", "-m", "raftd", *arguments]
    env = os.environ | {"PYTHONPATH": build_python_path(os.environ.get("PYTHONPATH", ""))}
    process = subprocess.run(command, env=env, capture_output=True, check=False)
    if process.returncode == 0:
        return process.stdout
    try:
        error = decode(process.stdout, LastError)
    except ValueError:  # raftd was killed or crashed
        stderr = process.stderr.decode(errors="replace")
        raise RaftdError(f"raftd failed with exit code {process.returncode}: {stderr}") from None
    raise RaftdError(error.message, with_target_note(error.hint))


def validate_backup(path: Path) -> BackupReport:
    """Return a backup's summary. Raises RaftdError unless it is intact and this version can restore it."""
    report = check_backup(path)
    run_raftd("check-backup", "--", str(path), report.checksum)
    return report
