"""Tests for the backup file format: corrupt and truncated archives are rejected."""

from __future__ import annotations

import json
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.errors import IncompatibleVersion, StorageError
from raftd.wire.backup_archive import (
    check_backup,
    check_replaceable,
    create_backup,
    encode_header,
    encode_manifest,
    encode_member,
    read_backup,
)
from tests.support.read_errors import fail_stat
from tests.support.sample_archive import BLOB, MANIFEST, VALID_ARCHIVE, build_archive


def test_backup_is_standard_tar_archive(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    path.write_bytes(VALID_ARCHIVE)
    summary = check_backup(path)
    assert summary.manifest == MANIFEST
    assert summary.size_bytes == len(VALID_ARCHIVE)
    assert summary.blob_count == 1
    assert summary.missing_count == 2  # the lines of the archive's "missing" member

    with tarfile.open(path) as archive:
        assert archive.getnames() == [
            "manifest.json", "state/00000000", BLOB, "missing", "sha256"
        ]  # fmt: skip


def test_member_can_exceed_the_octal_size_field(tmp_path: Path) -> None:
    """The classic tar header holds sizes below 8 GiB."""
    size_bytes = 50 * 1024**3
    (path := tmp_path / "a.backup").write_bytes(encode_manifest(MANIFEST) + encode_header(BLOB, size_bytes))
    with closing(read_backup(path)) as members:
        next(members)
        assert next(members).size_bytes == size_bytes


def test_truncated_backup_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    for length in (*range(0, len(VALID_ARCHIVE), 100), len(VALID_ARCHIVE) - 1):
        path.write_bytes(VALID_ARCHIVE[:length])
        with pytest.raises(StorageError, match="is not a complete backup"):
            check_backup(path)


def test_corrupt_backup_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    for offset in (*range(0, len(VALID_ARCHIVE), 37), len(VALID_ARCHIVE) - 1):
        corrupt = bytearray(VALID_ARCHIVE)
        corrupt[offset] ^= 1
        path.write_bytes(corrupt)
        with pytest.raises((StorageError, IncompatibleVersion)):
            check_backup(path)


def test_trailing_data_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    path.write_bytes(VALID_ARCHIVE + b"more")
    with pytest.raises(StorageError, match="checksum mismatch"):
        check_backup(path)


@pytest.mark.parametrize("number", [BASE_FORMAT - 1, FORMAT + 1])
def test_incompatible_format_error_reports_both_versions(number: int, tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    manifest = {"format": number, "version": "0.5.0", "something": "new"}
    path.write_bytes(build_archive(encode_member("manifest.json", json.dumps(manifest).encode())))
    with pytest.raises(IncompatibleVersion) as exc_info:
        check_backup(path)
    assert "raftd 0.5.0" in str(exc_info.value)
    assert f"raftd {__version__}" in str(exc_info.value)


def test_directory_target_is_rejected_before_writing(tmp_path: Path) -> None:
    for path in (tmp_path, Path(".")):
        with pytest.raises(IsADirectoryError), create_backup(path):
            raise AssertionError("the backup should not have started")


def test_check_replaceable_propagates_read_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "thesis").write_text("not a backup")
    fail_stat(monkeypatch, "thesis")
    with pytest.raises(OSError, match="Input/output error"):
        check_replaceable(tmp_path / "thesis", MANIFEST.cluster_id, hint="")
