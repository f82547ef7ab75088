"""Other schedulers' directives in a job script, such as ``#SBATCH``, which have no effect here."""

import os
import re
from collections.abc import Iterable, Iterator
from itertools import takewhile

from raftctl.base.text import sanitize
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.client.submission import Submission, get_array
from raftctl.commands.submit.command_words import Word, iter_words
from raftctl.errors import UsageError
from raftd.spec.arrays import SLURM_TASK_ID
from raftd.spec.shells import SHELLS

_HEADER_BYTES = 16 * 1024
_DIRECTIVE = r"(?m)^(#(?:SBATCH|HQ|PBS|BSUB|\$))([ \t]+-[^#\n]*)"

_BEFORE_SCRIPT = r"(?s)-.*|\w+=.*|pipefail|env|exec|nice|nohup|time"
"""Matches the options, assignments and wrappers that may precede a script's name."""

_ARRAY_OPTIONS = {
    "#SBATCH": r"(?:--array|-a)[= \t]*",
    "#HQ": r"--array[= \t]+",
    "#PBS": r"-[Jt][ \t]*",
    "#BSUB": r"-J[ \t]*\S*\[",
    "#$": r"-t[ \t]+",
}
"""Matches what precedes the indexes of a job array, by directive."""


def check_directives(options: GlobalOptions, submission: Submission) -> None:
    """Reject a job array's script that would run once, without an index. Warn about other directives."""
    words = list(iter_words(submission.args)) if submission.kind == "shell" else []
    has_index = (
        get_array(submission) is not None
        or SLURM_TASK_ID in submission.env
        or any(word.text.startswith(f"{SLURM_TASK_ID}=") for word in words)
    )
    for script in dict.fromkeys(_iter_scripts(words)):
        directives = re.findall(_DIRECTIVE, _read_header(os.path.join(submission.cwd, script)))
        if not has_index:
            _reject_array(script, directives)
        if directives:
            ignored = f"{directives[0][0]} directives in {sanitize(script)} are ignored"
            notify(options, f"note: {ignored}; use raftctl's options")


def _reject_array(script: str, directives: Iterable[tuple[str, str]]) -> None:
    for prefix, arguments in directives:
        if match := re.search(rf"""\s{_ARRAY_OPTIONS[prefix]}["']?([0-9][-0-9,:%]*)""", arguments):
            variable = "" if prefix == "#SBATCH" else ", and read the index from $RAFTD_ARRAY_INDEX"
            raise UsageError(
                f"{sanitize(script)} is a job array, but {prefix} directives have no effect",
                f"--array {match[1]}{variable}",
            )


def _iter_scripts(words: Iterable[Word]) -> Iterator[str]:
    """Yield the files that a command runs, directly or through a shell."""
    expects_script = False
    for word in words:
        is_shell = os.path.basename(word.text) in SHELLS
        expects_script |= word.is_program or is_shell
        if expects_script and not is_shell and not re.fullmatch(_BEFORE_SCRIPT, word.text):
            yield word.text
            expects_script = False


def _read_header(script: str) -> str:
    """Return the lines before a script's first command. Later directives may belong to a script that it writes."""
    # Lenient: the argument need not be a file, and the node reports an unreadable script.
    if not (os.path.isfile(script) and os.access(script, os.R_OK)):
        return ""
    with open(script, encoding="latin-1") as file:
        lines = file.read(_HEADER_BYTES).removeprefix("\xef\xbb\xbf").split("\n")
    return "\n".join(takewhile(lambda line: line.strip()[:1] in ("", "#"), lines))
