"""A temporary PostgreSQL server for `systems.Dbos`."""

from __future__ import annotations

import os
import pwd
import signal
import stat
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROLE = "bench"
SETTINGS = {
    "listen_addresses": "",  # only a Unix socket, which the data directory's permissions protect
    "fsync": "on",
    "synchronous_commit": "on",
    "shared_buffers": "512MB",
}
READY_POLL_INTERVAL_S = 0.05


def find_debian_directories() -> list[Path]:
    """Return the program directories of Debian's servers, newest first. They are not on PATH."""
    return sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)


def allow_traversal(directory: Path) -> None:
    """Let other users, such as the server's, reach the files in a private directory."""
    directory.chmod(directory.stat().st_mode | stat.S_IXOTH)


@contextmanager
def run_server(directory: Path) -> Iterator[str]:
    """Run a server in a new data directory, given as an absolute path, and yield its SQLAlchemy URL."""
    directory.mkdir()
    options: dict[str, Any] = {"cwd": directory, "stdout": subprocess.DEVNULL}
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        user = pwd.getpwnam("nobody")
        os.chown(directory, user.pw_uid, user.pw_gid)
        allow_traversal(directory.parent)
        options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": ()}

    initdb = ("initdb", f"--username={ROLE}", "--auth=trust", "--encoding=UTF8", "--no-locale", directory)
    subprocess.run(initdb, check=True, **options)
    settings = [f"--{name}={value}" for name, value in SETTINGS.items()]
    with subprocess.Popen(("postgres", "-D", directory, "-k", directory, *settings), **options) as server:
        try:
            _wait_until_ready(server, directory)
            yield f"postgresql+psycopg://{ROLE}@/postgres?host={directory}"
        finally:
            server.send_signal(signal.SIGINT)  # unlike SIGTERM, this does not wait for clients to disconnect


def _wait_until_ready(server: subprocess.Popen[Any], directory: Path) -> None:
    probe = ("pg_isready", "--quiet", f"--host={directory}", f"--username={ROLE}", "--dbname=postgres")
    while subprocess.run(probe, check=False).returncode:
        if server.poll() is not None:
            raise RuntimeError(f"postgres exited with status {server.returncode}")
        time.sleep(READY_POLL_INTERVAL_S)
