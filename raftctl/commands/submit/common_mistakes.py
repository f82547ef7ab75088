"""Detection of ``submit`` and ``run`` command lines that are valid but probably unintended."""

import os
import re
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TextIO

from raftctl.base.hints import prog
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.cli.programs import is_assignment, is_command_line, is_script
from raftctl.cli.suggestions import suggest_run
from raftctl.client.submission import Submission, get_array
from raftctl.discovery.cluster_files import cluster_names
from raftctl.errors import UsageError
from raftd.base.capacity import GPU_ORDER, GPU_VARIABLES
from raftd.spec.file_names import STDIN
from raftd.spec.shells import SHELLS

_PLACEHOLDER_PROGRAMS = ("find", "fd", "xargs", "parallel")
"""Programs that expand ``{}`` themselves."""

_INTERACTIVE_PROGRAMS = ("bash", "sh", "zsh", "python", "python3", "ipython")
"""Programs that start an interactive session when run without arguments."""

_FD_PATH_PATTERN = r"(?:^|=)(/(?:dev|proc/self)/fd/[1-9][0-9]+)$"
"""Matches the path from a process substitution, ``<(...)``. bash and zsh use descriptors 10 and above."""

_ACTIVATE_PATTERN = r"(?:^|[;&|(\n])\s*(conda|mamba|micromamba) +activate\b"
_SHELL_SETUP_PATTERN = r"(?:^|[;&|(\s])(?:source|eval|\.) "

_SCRIPT_HEADER_BYTES = 16 * 1024


def check_common_mistakes(options: GlobalOptions, kind: str, args: Sequence[str]) -> None:
    """Reject ``-c`` used as a CPU count, a script submitted as a ``python`` task, and quoting mistakes."""
    cluster = options.target.cluster
    if cluster is not None and cluster.isdecimal() and cluster not in cluster_names():
        options.set_option("cluster", None)  # keep `-c` out of the hint
        raise UsageError(
            f"cluster {cluster!r} not found (-c means --cluster)", f"{prog()} run --cpus {cluster} PROGRAM"
        )
    program = args[0] if kind == "shell" and args else kind
    if is_assignment(program):
        raise UsageError(f"{program} is a variable assignment, not a program", suggest_run(options.argv))
    if is_command_line(program):
        raise UsageError(f"{program!r} is a command line, not a program name", suggest_run(options.argv))
    if is_script(kind, *args):
        raise UsageError("python tasks call functions, not scripts", suggest_run(options.argv))
    for arg in args:
        # Lenient: the argument need not be a file.
        if "/fd/" in arg and (match := re.search(_FD_PATH_PATTERN, arg)) and os.path.exists(match[1]):
            raise UsageError(
                f"a task cannot open {match[1]}, a process substitution in your shell",
                f"quote the whole command line: {prog()} run 'diff <(sort a) <(sort b)'",
            )


def warn_batch_directives(options: GlobalOptions, submission: Submission) -> None:
    """Warn that other schedulers' directives in a script, such as ``#SBATCH``, have no effect."""
    operands = (arg for arg in submission.args if not arg.startswith("-"))
    script = next((arg for arg in operands if os.path.basename(arg) not in SHELLS), "")
    # Lenient: only decides whether to print a note.
    if submission.kind != "shell" or not os.path.isfile(script):
        return
    with suppress(OSError), open(script, encoding="latin-1") as file:  # the node reports unreadable scripts
        if match := re.search(r"(?m)^(#(?:SBATCH|HQ|PBS|BSUB|\$))[ \t]+-", file.read(_SCRIPT_HEADER_BYTES)):
            notify(options, f"note: {match[1]} directives in {script} are ignored; use raftctl's options")


def warn_conda_activate(options: GlobalOptions, line: str) -> None:
    """Warn that ``conda activate`` in a command line needs a shell function that only rc files define."""
    match = re.search(_ACTIVATE_PATTERN, line)
    if match and not re.search(_SHELL_SETUP_PATTERN, line[: match.start()]):
        notify(
            options,
            f"note: {match[1]} activate needs your shell's rc file, which tasks do not read; activate the "
            f"environment before you submit, or use: {match[1]} run -n NAME PROGRAM",
        )


def warn_detached(options: GlobalOptions, submission: Submission, ident: str) -> None:
    """Warn about likely surprises when a program runs in the background."""
    if not options.for_scripts and _is_file(sys.stdout):
        notify(options, f"note: only the id is printed; for the task's output: {prog()} logs -f {ident}")
    if get_array(submission) is None:
        warn_literal_placeholder(options, submission.args)


def warn_gpu_variables(options: GlobalOptions, submission: Submission) -> None:
    """Warn about environment variables that the node overrides for GPU tasks."""
    for name in GPU_VARIABLES if submission.gpus else ():
        if name in submission.env or (name == GPU_ORDER and name in os.environ):
            notify(options, f"note: {name} is ignored: with --gpus, the node assigns the GPUs")


def warn_literal_placeholder(options: GlobalOptions, argv: Sequence[str]) -> None:
    """Warn that ``{}`` is passed literally, because the task is not part of an array."""
    if "{}" in argv and os.path.basename(argv[0]) not in _PLACEHOLDER_PROGRAMS:
        example = f"{prog()} run --each-line FILE --max-running 4 PROGRAM {{}}"
        notify(options, f"note: {{}} is passed to the program literally; to run it for each value: {example}")


def warn_interactive(options: GlobalOptions, argv: Sequence[str]) -> None:
    """Warn that an interactive program has no terminal, which makes it exit immediately."""
    if len(argv) == 1 and os.path.basename(argv[0]) in _INTERACTIVE_PROGRAMS:
        notify(options, f"note: {argv[0]} gets no input, because tasks have no terminal")


def is_stdin_partly_read() -> bool:
    """Return whether stdin is a file that another command has started to read. A pipe does not reveal that."""
    return _is_file(sys.stdin) and os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) > 0


def warn_consumed_stdin(options: GlobalOptions, submission: Submission, subject: str) -> None:
    """Warn that a task took input from stdin. Otherwise a ``while read`` loop would silently stop after one task."""
    if submission.stdin or STDIN in submission.files:
        notify(options, f"note: {subject} consumed all of standard input; if it needs none: </dev/null")


def _is_file(stream: TextIO) -> bool:
    try:
        return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except OSError:  # closed, or an in-memory stream
        return False
