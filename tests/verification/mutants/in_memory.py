"""Patches functions in the running process without modifying files. The Raft lab uses this to disable rules."""

import importlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

from tests.verification.mutants.mutant import Edit

ROOT = Path(__file__).parents[3]


def patched_source(file: str, edits: tuple[Edit, ...]) -> str:
    """Return a file's source with its edits applied."""
    source = (ROOT / file).read_text("utf-8")
    for edit in edits:
        if edit.file == file:
            source = source.replace(edit.old, edit.new)
    return source


@contextmanager
def patched(edits: tuple[Edit, ...]) -> Iterator[None]:
    """Apply the edits for the duration of the block. Only edits within plain function or method bodies take effect."""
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
    return list(_walk_functions(module, code))


def _walk_functions(owner: object, body: CodeType) -> Iterator[tuple[FunctionType, CodeType]]:
    """Yield each function of a module or class, paired with its code object from the compiled body."""
    for code in body.co_consts:
        if isinstance(code, CodeType):
            member = vars(owner).get(code.co_name)
            if isinstance(member, FunctionType):
                yield member, code
            elif isinstance(member, type):
                yield from _walk_functions(member, code)
