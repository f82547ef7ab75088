"""Runs raftctl commands from a fork server, for tests that need hundreds of them.

Each command still runs the console script in its own process. Forking skips interpreter startup and imports, which
dominate a short command's run time.
"""

import multiprocessing
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

_server = multiprocessing.get_context("forkserver")
_server.set_forkserver_preload(["tests.support.forkserver_preload"])


def run_command(
    arguments: Sequence[str], *, stdin: str, cwd: Path, environment: Mapping[str, str], timeout_s: float
) -> tuple[int, str, str]:
    """Run a command; return its exit code, stdout and stderr. After `timeout_s`, kill it and raise TimeoutError."""
    with tempfile.TemporaryDirectory(prefix="command-") as directory:
        streams = [Path(directory, name) for name in ("stdin", "stdout", "stderr")]
        streams[0].write_text(stdin)
        process = _server.Process(target=_run_child, args=(tuple(arguments), streams, cwd, dict(environment)))
        process.start()
        process.join(timeout_s)
        if process.exitcode is None:
            process.kill()
            process.join()
            raise TimeoutError(f"raftctl {' '.join(arguments)} took over {timeout_s:g} s")
        return process.exitcode, streams[1].read_text(), streams[2].read_text()


def _run_child(
    arguments: tuple[str, ...], streams: Sequence[Path], cwd: Path, environment: Mapping[str, str]
) -> None:
    for fd, path in enumerate(streams):
        file = os.open(path, os.O_RDONLY if fd == 0 else os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(file, fd)
        os.close(file)
    sys.stdin = os.fdopen(0, encoding="utf-8")  # multiprocessing has replaced sys.stdin
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["raftctl", *arguments]
    from raftctl.cli.app import main

    main()
