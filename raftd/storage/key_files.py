"""The TLS credentials in a node's data directory.

::

    DATA/certificate.pem    the node's private key and certificate, in one file so that they are replaced atomically
    DATA/trusted.pem        the trust store: the certificates of all accepted signing keys

Both files are readable only by their owner.
"""

from __future__ import annotations

from pathlib import Path

from raftd.base.bounded_read import read_small
from raftd.base.filesystem import FileSystem
from raftd.errors import ConfigError
from raftd.security.certificates import check_pem
from raftd.storage.errors import storage_errors
from raftd.storage.identity import replace_file

CERTIFICATE_FILE = "certificate.pem"
TRUSTED_FILE = "trusted.pem"


def write_certificate(fs: FileSystem, directory: str, key: bytes, certificate: bytes, trusted: bytes) -> None:
    """Durably replace a node's private key, certificate and trust store.

    Args:
        certificate: from ``raftd.security.certificates.issue``.
        trusted: the certificates of all accepted signing keys.

    Raises:
        StorageFailed: a file cannot be written.
    """
    # Write the trust store first, so that after a crash in between the node already trusts the new signing key.
    write_trusted(fs, directory, trusted)
    _write(fs, directory, CERTIFICATE_FILE, key + certificate)


def write_trusted(fs: FileSystem, directory: str, trusted: bytes) -> None:
    """Durably replace a node's trust store. Raises ``StorageFailed``."""
    _write(fs, directory, TRUSTED_FILE, trusted)


def _write(fs: FileSystem, directory: str, name: str, data: bytes) -> None:
    with storage_errors(f"writing {directory}/{name}"):
        replace_file(fs, directory, name, data)


def read_certificate(directory: str) -> bytes:
    """Return a node's private key and certificate as one PEM bundle. A new worker has only the key.

    Raises:
        ConfigError: the file is unreadable or corrupt.
    """
    return _read(Path(directory, CERTIFICATE_FILE), signing=False)


def read_trusted(directory: str) -> bytes:
    """Return a node's trust store. Raises ``ConfigError``."""
    return _read(Path(directory, TRUSTED_FILE), signing=True)


def _read(path: Path, *, signing: bool) -> bytes:
    try:
        check_pem(pem := read_small(path), signing=signing)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise ConfigError(
            f"cannot read {path}: {reason}", "start the node with an empty data directory"
        ) from None
    return pem
