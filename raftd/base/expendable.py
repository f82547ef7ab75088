"""Error handling for files that a node can run without, such as task output, caches and leftovers.

One bad file must cost only itself. The health probe reports a disk that is broken as a whole.

A member that does not start cannot vote, so startup fails only for what is unsafe to lose: the identity, keys, log and
snapshot, and the listings of its replicas.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

log = logging.getLogger(__name__)


@contextmanager
def skip_on_error(path: Path | str) -> Iterator[None]:
    """Abandon the block with a warning on an ``OSError``. The file is kept, because the error may be transient."""
    try:
        yield
    except OSError as error:
        log.warning("skipping %s: %s", path, error.strerror)


def remove_or_warn(path: Path) -> None:
    """Delete an unneeded file. A failure only wastes space."""
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("cannot delete %s: %s", path, error.strerror)
