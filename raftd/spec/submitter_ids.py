"""Submitter id variants, which give some of a program's calls separate processes: ``<random hex>/<variant>.<pid>``.

A request digest does not include the submitter id, whereas it would include a new variable in the task.
"""

import re

MAX_VARIANTS = 4
"""A slot keeps idle interpreters for this many of a program's variants."""


def with_variant(submitter_id: str, variant: str) -> str:
    """Replace an id's variant, which is alphanumeric. An empty one gives the program's own id."""
    marker = f"/{variant}" if variant else ""
    return re.sub(r"(/\w+)?(?P<pid>\.\w+)?$", rf"{marker}\g<pid>", submitter_id, count=1)
