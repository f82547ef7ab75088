"""The ids of tasks and jobs: ``t17`` and ``j3``."""


def is_job(ident: str) -> bool:
    """Return whether an id is that of a job, and not of a task."""
    return ident.startswith("j")


def parse_id(ident: str) -> int:
    """Return the number in an id. Tasks and jobs that were submitted later have higher numbers."""
    return int(ident[1:])
