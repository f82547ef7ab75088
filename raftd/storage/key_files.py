"""The certificate and the keys of a node in its data directory.

::

    DATA/certificate.pem    the private key and the certificate of the node, in one file: so after a crash, the
                            certificate always belongs to the key
    DATA/trusted.pem        the certificates of the signing keys that this node accepts

Only the user of the node can read them.
"""

from __future__ import annotations

from pathlib import Path

from raftd.base.bounded_read import read_small
from raftd.base.filesystem import FileSystem
from raftd.errors import ConfigError
from raftd.security.certificates import check_pem
from raftd.storage.errors import StorageFailed
from raftd.storage.identity import replace_file

CERTIFICATE_FILE = "certificate.pem"
TRUSTED_FILE = "trusted.pem"


def write_certificate(fs: FileSystem, directory: str, key: bytes, certificate: bytes, trusted: bytes) -> None:
    """Replace the key, the certificate and the accepted signing certificates of a node, durably.

    Args:
        key: the private key of the node.
        certificate: its certificate (``raftd.security.certificates.issue``).
        trusted: the certificates of the signing keys that the node accepts (``raftd.security.certificates.Signer``).

    Raises:
        StorageFailed: a file cannot be written.
    """
    # In this order, a crash between the two steps leaves a node that already accepts nodes with a new signing key.
    write_trusted(fs, directory, trusted)
    _write(fs, directory, CERTIFICATE_FILE, key + certificate)


def write_trusted(fs: FileSystem, directory: str, trusted: bytes) -> None:
    """Replace the accepted signing certificates of a node, durably. Raises ``StorageFailed``."""
    _write(fs, directory, TRUSTED_FILE, trusted)


def _write(fs: FileSystem, directory: str, name: str, data: bytes) -> None:
    try:
        replace_file(fs, directory, name, data)
    except OSError as error:
        raise StorageFailed(f"writing {directory}/{name}", error) from error


def read_certificate(directory: str) -> bytes:
    """Return the private key and the certificate of a node, in one PEM text. A worker first has only a key.

    Raises:
        ConfigError: the file cannot be read, or is damaged.
    """
    return _read(Path(directory, CERTIFICATE_FILE), signing=False)


def read_trusted(directory: str) -> bytes:
    """Return the certificates of the signing keys that a node accepts. Raises ``ConfigError``."""
    return _read(Path(directory, TRUSTED_FILE), signing=True)


def _read(path: Path, *, signing: bool) -> bytes:
    try:
        check_pem(text := read_small(path), signing=signing)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise ConfigError(
            f"cannot read {path}: {reason}", "start the node with an empty data directory"
        ) from None
    return text
