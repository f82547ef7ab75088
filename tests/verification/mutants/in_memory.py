"""Applies patches to the functions of this process, without changing a file. The Raft lab switches rules off so."""

import importlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

from tests.verification.mutants.mutant import Edit

ROOT = Path(__file__).parents[3]


def patched_source(file: str, edits: tuple[Edit, ...]) -> str:
    """Return the text of a file after those of the edits that belong to it."""
    source = (ROOT / file).read_text("utf-8")
    for edit in edits:
        if edit.file == file:
            source = source.replace(edit.old, edit.new)
    return source


@contextmanager
def patched(edits: tuple[Edit, ...]) -> Iterator[None]:
    """Run the block with these edits. Only edits in the body of a plain function or method have an effect."""
    with ExitStack() as undo:
        for file in {edit.file for edit in edits}:
            for function, code in _replacements(file, edits):
                undo.callback(setattr, function, "__code__", function.__code__)
                function.__code__ = code
        yield


@cache
def _replacements(file: str, edits: tuple[Edit, ...]) -> list[tuple[FunctionType, CodeType]]:
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    code = compile(patched_source(file, edits), str(module.__file__), "exec", dont_inherit=True)
    return list(_functions_in(module, code))


def _functions_in(owner: object, body: CodeType) -> Iterator[tuple[FunctionType, CodeType]]:
    """Return the functions of a module or a class, each with its code in the compiled body."""
    for code in body.co_consts:
        if isinstance(code, CodeType):
            found = vars(owner).get(code.co_name)
            if isinstance(found, FunctionType):
                yield found, code
            elif isinstance(found, type):
                yield from _functions_in(found, code)
