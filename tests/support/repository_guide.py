"""The steps of docs/getting-started/your-repository.md, which the README abridges."""

from tests.support import ROOT
from tests.support.doc_examples import Command, File, parse_steps

PAGE = ROOT / "docs/getting-started/your-repository.md"

_COMMIT = "git init -q && git add . && git -c user.name=anna -c user.email=anna@example.org commit -qm 'Add a model'"


def repository_steps() -> list[File | Command]:
    """Return the page's steps for an empty directory, which stands for the clone."""
    _clone, _enter, *steps = parse_steps(PAGE)
    files = [step for step in steps if isinstance(step, File)]
    return [*files, Command(_COMMIT, ""), *(step for step in steps if isinstance(step, Command))]
