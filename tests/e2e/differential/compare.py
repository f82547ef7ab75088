"""Runs a program on a reference tool and on a cluster, and compares the observable behaviour.

The runs differ only in their prelude, which for example binds ``Executor`` to a process pool or to ``RaftExecutor``. A
program prints its results and anything else that should be compared.
"""

import os
import re
import signal
import stat
import subprocess
import sys
import tempfile
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

from raftctl.discovery.process import find_by_marker, send_signal, wait_for_exit
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster

PYTHON = (sys.executable, "program.py")
SHELL = ("sh", "-e", "program.sh")

MUTE_EXIT_WARNING = """
        import logging
        logging.getLogger("raftctl.calls.futures").addFilter(lambda record: "exited" not in record.msg)"""
"""A program prefix that hides an intended difference: only the SDK logs the traceback of a call's ``sys.exit()``."""

_MARK = "RAFTCTL_TEST_PROGRAM"
_EXIT_TIMEOUT_S = 30.0
_EXCEPTION = re.compile(r"^Traceback .*\n(?: .*\n)+(.+)", re.MULTILINE)
_WARNING = re.compile(r"^.+?:\d+: (\w*Warning: .*)", re.MULTILINE)


@dataclass(frozen=True)
class File:
    """A file, directory or symlink.

    Attributes:
        mode: file type and permissions in ``ls -l`` notation.
        content: the contents, or the symlink target.
        modified_s: the mtime if the program set one; None for any time during the run.
    """

    mode: str
    content: bytes
    modified_s: int | None


@dataclass(frozen=True)
class Observation:
    """The observable effects of a program run.

    Attributes:
        exception: type and message from the last printed traceback.
        leaked_processes: number of processes that outlived the program.
        stderr: not compared, because traceback frames differ.
    """

    exit_code: int
    stdout: str
    exception: str
    warnings: list[str]
    files: dict[str, File]
    leaked_processes: int
    stderr: str = field(compare=False)


@dataclass(frozen=True)
class ReferenceTool:
    """A tool that we replace.

    Attributes:
        command: argv that runs a program. The last argument is the source file.
        reference_prelude: code prepended to run the program on the reference tool.
        cluster_prelude: code prepended to run it on a cluster.
        timeout_s: the time limit for each run.
    """

    command: tuple[str, ...]
    reference_prelude: str
    cluster_prelude: str
    timeout_s: float = COMMAND_TIMEOUT_S

    def run_both(self, cluster: ProcessCluster, program: str) -> tuple[Observation, Observation]:
        """Run a program on the reference tool, then on the cluster."""
        return self._run(cluster, self.reference_prelude, program), self.run_on_cluster(cluster, program)

    def run_on_cluster(self, cluster: ProcessCluster, program: str) -> Observation:
        """Run a program only on the cluster."""
        return self._run(cluster, self.cluster_prelude, program)

    def assert_same(self, cluster: ProcessCluster, program: str, exit_code: int = 0) -> None:
        """Assert that both runs behave alike. Also check the exit code, since a broken program fails on both."""
        expected, actual = self.run_both(cluster, program)
        assert expected.exit_code == exit_code, expected.stderr
        assert actual == expected, f"\nreference: {expected}\ncluster:   {actual}"

    def _run(self, cluster: ProcessCluster, prelude: str, program: str) -> Observation:
        directory = Path(tempfile.mkdtemp(prefix="a program ", dir=cluster.home))
        source = directory / self.command[-1]
        source.write_text(f"{textwrap.dedent(prelude)}\n{textwrap.dedent(program)}")
        start_s = int(source.stat().st_mtime)
        environment = {**cluster.environment, _MARK: str(directory)}
        environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"

        try:
            result = subprocess.run(
                self.command,
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                errors="backslashreplace",
                timeout=self.timeout_s,
                check=False,
            )
        finally:
            survivors = wait_for_exit(find_by_marker(_MARK, [str(directory)]), _EXIT_TIMEOUT_S)
            for process in survivors:
                send_signal(process, signal.SIGKILL)

        source.touch()  # file timestamps can lag behind `time`
        run_interval = range(start_s, int(source.stat().st_mtime) + 1)
        stdout, stderr = (text.replace(str(directory), ".") for text in (result.stdout, result.stderr))
        return Observation(
            exit_code=result.returncode,
            stdout=stdout,
            exception="".join(_EXCEPTION.findall(stderr)[-1:]),
            warnings=sorted(set(_WARNING.findall(stderr))),
            files={
                str(path.relative_to(directory)): _read(path, run_interval)
                for path in directory.rglob("*")
                if path != source and "__pycache__" not in path.parts
            },
            leaked_processes=len(survivors),
            stderr=stderr,
        )


def _read(path: Path, run_interval: range) -> File:
    status = path.lstat()
    if path.is_symlink():
        content = bytes(path.readlink())
    elif path.is_file():
        content = path.read_bytes()
    else:
        content = b""
    modified_s = int(status.st_mtime)
    return File(stat.filemode(status.st_mode), content, None if modified_s in run_interval else modified_s)
