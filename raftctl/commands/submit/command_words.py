"""Splits a program's arguments into the words that could name files, including those in a quoted command line."""

import glob
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from raftd.spec.shells import SHELLS

QUOTED = r"""'[^']*'|"(?:\\.|[^"\\])*"|\\."""

_TOKEN = rf"(?s)#[^\n]*|(?P<word>(?:{QUOTED}|\{{[^\s{{}}][^{{}};]*\}}|[^\s;&|<>()`])+)|>[>|&]|<>|[\S\n]"
"""Matches a comment, a word or an operator. A placeholder may contain spaces."""

_SEPARATORS = ";&|(`\n"

_SETUP_COMMAND = r"(set|cd|export|source|\.|module|(conda|mamba|micromamba) activate)( |$)"

_APPENDERS = ("tee -a ", "tee --append ")

_WORKING_DIRECTORY = r"\$PWD\b|\$\{PWD\}|\$\(pwd\)"

_BRACES = r"(?<!\$)\{(?:(?P<first>\d{1,9})\.\.(?P<last>\d{1,9})|(?P<items>[^{},]*,[^{}]*))\}"
"""Matches a shell's brace expansion: ``{1..3}`` or ``{a,b}``."""

_MAX_BRACE_WORDS = 10_000

_FILE_PATTERN = r"[^-].*(\w/.*|\.\w+)"
"""A quoted glob that a program probably expands itself: ``*.csv`` or ``data/*``, but not the regex ``.*``."""


class Word(NamedTuple):
    """A word without its quotes.

    Attributes:
        is_glob: whether it stands for the files that it matches.
        is_program: whether it is the first word of a command.
        is_input: whether the command certainly needs the file's contents, as after ``<`` or ``>>``.
        is_overwritten: whether ``>`` replaces the file before the command uses this word.
        directory: where a preceding ``cd`` has led, relative to the task's directory.
    """

    text: str
    is_glob: bool = False
    is_program: bool = False
    is_input: bool = False
    is_overwritten: bool = False
    directory: str = ""

    @property
    def path(self) -> str:
        """The word as a path that is relative to the task's directory."""
        return os.path.normpath(os.path.join(self.directory, self.text)) if self.directory else self.text


def split_command(args: Sequence[str]) -> list[Word]:
    """Return a command's words, without the files that it overwrites with ``>`` before it reads them."""
    return list(dict.fromkeys(iter_words(args)))


def list_first_command(args: Sequence[str]) -> list[Word]:
    """Return the words of the first command that runs, after any ``sh -c`` or setup such as ``cd``."""
    command: list[Word] = []
    for word in iter_words(args):
        if word.is_program and command:
            is_shell = os.path.basename(command[0].text) in SHELLS
            is_wrapper = is_shell and re.fullmatch(r"-[a-z]*c", command[-1].text)
            if not _is_setup(command) and not is_wrapper:
                break
            command = []
        command.append(word)
    return [] if _is_setup(command) else command


def _is_setup(command: Sequence[Word]) -> bool:
    return bool(re.match(_SETUP_COMMAND, " ".join(word.text for word in command[:2])))


def iter_words(args: Sequence[str]) -> Iterator[Word]:
    """Yield the words of `split_command` in order, including repeated ones."""
    return (word for word in iter_all_words(args) if not word.is_overwritten)


def iter_all_words(args: Sequence[str]) -> Iterator[Word]:
    """Like `iter_words`, but include the overwritten files."""
    return _split_scripts(_make_word(arg, "", is_program=position == 0) for position, arg in enumerate(args))


def _make_word(text: str, unquoted: str, *, is_program: bool) -> Word:
    is_glob = glob.has_magic(unquoted) or (glob.has_magic(text) and bool(re.fullmatch(_FILE_PATTERN, text)))
    return Word(text, is_glob, is_program)


def _split_scripts(words: Iterable[Word]) -> Iterator[Word]:
    """Replace the operand of ``sh -c`` with its words."""
    has_shell, previous = False, ""
    for word in words:
        if has_shell and not word.is_overwritten and re.fullmatch(r"-[a-z]*c", previous):
            yield from _split_scripts(_split_line(word.text, word.directory))
        else:
            yield word
        has_shell, previous = has_shell or os.path.basename(word.text) in SHELLS, word.text


def _split_line(line: str, directory: str = "") -> Iterator[Word]:
    overwritten: set[str] = set()
    outer_directories: list[str] = []
    operator, command = ";", ""
    for token in re.finditer(_TOKEN, line := re.sub(_WORKING_DIRECTORY, os.curdir, line)):
        if token["word"] is None:
            if (operator := token[0]) == "(":
                outer_directories.append(directory)
            elif operator == ")" and outer_directories:
                directory = outer_directories.pop()
            continue
        text = re.sub(QUOTED, lambda match: match[0][1:-1] if match[0][0] != "\\" else match[0][1], token[0])
        word = Word(text, directory=directory)
        is_program = operator in _SEPARATORS
        command = text if is_program else f"{command} {text}"
        if operator in (">", ">|", ">&"):
            overwritten.add(os.path.normpath(word.path))
        if os.path.normpath(word.path) in overwritten:
            yield word._replace(is_overwritten=True)
        elif '"' in token[0] and re.search(r"\$\(|`", text):  # "$(cat a.txt)"
            yield from _split_line(text, directory)
        else:
            unquoted = re.sub(QUOTED, "", token[0])
            is_input = operator in ("<", ">>", "<>") or command.startswith(_APPENDERS)
            texts = _expand_braces(text) if re.search(_BRACES, unquoted) else [text]
            for expansion in islice(texts, _MAX_BRACE_WORDS):
                yield _make_word(expansion, unquoted, is_program=is_program)._replace(
                    is_input=is_input, directory=directory
                )
        if command == f"cd {text}":
            directory = word.path if _is_local_directory(text, line[: token.start()]) else ""
        operator = " "


def _is_local_directory(text: str, line_before: str) -> bool:
    """Return whether the operand of ``cd`` stands for a directory here, rather than one that the task provides.

    After ``mkdir build`` or ``git clone URL/build``, uploading a file to ``build`` would make that command fail.
    """
    if re.search(r"^[-/~]|\$", text):
        return False
    top = re.escape(os.path.normpath(text).partition("/")[0])
    return text.startswith("..") or not re.search(rf"(?<!cd )(?<![\w.-]){top}(?![\w/])", line_before)


def _expand_braces(text: str) -> Iterator[str]:
    """Yield the words that Bash makes of ``r{1,2}.fq`` or ``part{01..10}``."""
    match = re.search(_BRACES, text)
    if match is None:
        yield text
        return
    items: Iterable[str]
    if match["items"]:
        items = match["items"].split(",")
    else:
        low, high = sorted(match.group("first", "last"), key=int)
        width = max(len(low), len(high)) if re.match(r"0\d", low) else 0
        items = (f"{number:0{width}}" for number in range(int(low), int(high) + 1))
    for item in items:
        yield from _expand_braces(text[: match.start()] + item + text[match.end() :])
