"""Identifiers that docstrings, comments and internal documentation mention in backticks must exist."""

import builtins
import re

import pytest

from tests.support import ROOT, repository_files

pytestmark = pytest.mark.static

DOCUMENTS = ("ARCHITECTURE.md", "docs/CONTRIBUTING.md", "docs/internals/**/*.md", "tests/README.md")
SOURCES = ("raftd/**/*.py", "raftctl/**/*.py", "tests/**/*.py", "scripts/**/*.py", "protos/**/*.proto")

DOCSTRING_OR_COMMENT = re.compile(r'^ *r?"""[^\n].*?"""$|(?:^| )(?:#|//) [^\n]*', re.MULTILINE | re.DOTALL)
STRING = re.compile(r'"[^"\n]*"')
QUOTED_NAME = re.compile(r"`(_*[A-Za-z][\w.]*[A-Za-z])(?:\(\))?`")
CLASS_NAME = re.compile(r"[A-Z][a-z]\w+")
WORD = re.compile(r"\w+")

# Names from other software, placeholders and command-line arguments.
EXTERNAL_NAMES = {
    "_args_from_interpreter_flags", "_bucket", "_do_NAME", "_sum", "arg_end", "arg_start", "assert_spawning",
    "b3sum", "buffersize", "check_x", "dictConfig", "DisplayHandle", "excludeOnFailure", "F_SETSIG",
    "IN_PROJECT", "IS_ADDED", "memfd", "MetaPathFinder", "Origin", "PR_SET_PDEATHSIG", "rsync", "start_state",
    "tqdm", "unpackArchive", "validate_x", "wait_for_jobs", "WITH_SUSPEND", "withhold",
    "_check_generic", "_collect_parameters", "sigcatch", "tlz", "toolz",
    "batch_execute_tasks", "execute_task", "sizeof", "isolate_user_state",
    "job_paused", "job_resumed", "job_stopping",  # composed at run time
}  # fmt: skip


def test_quoted_identifiers_exist() -> None:
    known_names = EXTERNAL_NAMES | set(dir(builtins))
    texts = {path: path.read_text("utf-8") for path in repository_files(*DOCUMENTS)}
    for path in repository_files(*SOURCES):
        source = path.read_text("utf-8")
        texts[path] = "\n".join(DOCSTRING_OR_COMMENT.findall(source))
        code = DOCSTRING_OR_COMMENT.sub("", source)
        known_names.add(path.stem)
        known_names.update(WORD.findall(STRING.sub("", code)))
        # Strings define keys and options, but a capitalized word in a message is not a class.
        known_names.update(word for word in WORD.findall(code) if not CLASS_NAME.fullmatch(word))

    stale = {
        f"{path.relative_to(ROOT)}: {name}"
        for path, text in texts.items()
        for name in QUOTED_NAME.findall(text)
        if not known_names.issuperset(WORD.findall(name))
    }
    assert not stale, "update these names, or add them to EXTERNAL_NAMES:\n" + "\n".join(sorted(stale))
