"""Helpers for building and unpacking scene bundles."""

import io
import zipfile
from collections.abc import Mapping
from pathlib import Path

from raftd.render import bundle

MINIMAL_SCENE = b'<scene version="3.0.0"><sensor type="perspective"/></scene>'


def make_zip(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return buffer.getvalue()


def unpack_bundle(tmp_path: Path, archive: bytes) -> Path:
    """Save the archive as bundle.zip, and unpack it. Return the new directory, ``tmp_path / "into"``."""
    file = tmp_path / "bundle.zip"
    file.write_bytes(archive)
    return bundle.unpack(file, tmp_path / "into")
