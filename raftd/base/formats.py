"""The number of the format in which nodes store and exchange data. docs/internals/formats.md says how to change it.

The log, snapshots, data directories, backups, join files and the ``Hello`` of each executor contain this number. Most
of them also name the version of raftd that wrote it, so that a refusal can name both versions.
"""

from __future__ import annotations

from raftd import __version__
from raftd.errors import UnknownFormat

BASE_FORMAT = 6
"""The oldest format that this version can read. Every node that can take part in a cluster knows it, so new clusters,
data directories, backups and join files have it. It stays the same when ``FORMAT`` is raised."""

FORMAT = 7
"""The newest format that this version can read. The cluster uses it as soon as all nodes can read it."""


def release_number(version: str) -> int:
    """Return a version as one number, for entries of the log: 10203 for "1.2.3" and for "1.2.3.dev0"."""
    major, minor, patch = version.split(".")[:3]
    return 10_000 * int(major) + 100 * int(minor) + int(patch)


def release_name(number: int) -> str:
    """Return the version for a result of ``release_number``."""
    return f"{number // 10_000}.{number // 100 % 100}.{number % 100}"


RELEASE = release_number(__version__)
"""The number of this version."""

TOO_OLD_HINT = "finish that work with the old version, and start a new cluster with this one"


def check_format(what: str, number: int, version: str) -> None:
    """Refuse data in a format that this version does not know.

    Args:
        what: the data, for example "the log".
        number: the number of its format.
        version: the version of raftd that wrote the data; empty if it is not known.

    Raises:
        UnknownFormat: the data is too old or too new.
    """
    if number < BASE_FORMAT:
        writer = f"raftd {version}" if version else "an earlier version"
        raise UnknownFormat(
            f"{what} is from {writer}, and too old for raftd {__version__}", try_=TOO_OLD_HINT
        )
    if number > FORMAT:
        raise UnknownFormat(
            f"{what} has format {number} of raftd {version or '(unknown version)'}; "
            f"this is raftd {__version__}, which knows the formats up to {FORMAT}",
            try_=f"install raftd {version or 'in the version of the other nodes'} on this node",
        )
