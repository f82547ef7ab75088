"""The file format of backups: any damage is found, and nothing incomplete is accepted."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

from raftd import __version__
from raftd.backup.archive import (
    About,
    check_backup,
    check_replaceable,
    create_backup,
    encode_manifest,
    encode_member,
    encode_trailer,
)
from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.blobs.ref import compute_ref
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import StorageError, UnknownFormat
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.read_errors import fail_stat

ABOUT = About("00000000000000c1", 1, 19, 1_800_000_000_000, "0.1.0", 4, 3, 2, 1, 0)


def content(*members: bytes) -> bytes:
    import hashlib

    data = b"".join(members)
    return data + encode_trailer(hashlib.sha256(data).hexdigest())


BLOB = f"blobs/{compute_ref(b'result').digest}"
STATE = encode_member("state/00000000", b"".join(encode_snapshot(SchedulerWorld().state.freeze())))
WHOLE = content(
    encode_manifest(ABOUT),
    STATE,
    encode_member(BLOB, b"result"),
    encode_member("missing", b"cd\nef\n"),
)


def test_it_is_an_archive_that_other_programs_can_list(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    path.write_bytes(WHOLE)
    found = check_backup(path)
    assert found.about == ABOUT
    assert (found.size_bytes, found.blob_count, found.missing_count) == (len(WHOLE), 1, 2)
    with tarfile.open(path) as archive:
        assert archive.getnames() == [
            "about.json", "state/00000000", BLOB, "missing", "sha256"
        ]  # fmt: skip


def test_a_file_that_was_cut_off_anywhere_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    for length in (*range(0, len(WHOLE), 100), len(WHOLE) - 1):
        path.write_bytes(WHOLE[:length])
        with pytest.raises(StorageError, match="is not a complete backup"):
            check_backup(path)


def test_a_changed_byte_is_found_anywhere(tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    for place in (*range(0, len(WHOLE), 37), len(WHOLE) - 1):
        damaged = bytearray(WHOLE)
        damaged[place] ^= 1
        path.write_bytes(damaged)
        with pytest.raises((StorageError, UnknownFormat)):
            check_backup(path)
    path.write_bytes(WHOLE + b"more")
    with pytest.raises(StorageError, match="its checksum is wrong"):
        check_backup(path)


@pytest.mark.parametrize("number", [BASE_FORMAT - 1, FORMAT + 1])
def test_a_backup_of_another_format_names_both_versions(number: int, tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    about = {"format": number, "version": "0.9.0", "something": "new"}
    path.write_bytes(content(encode_member("about.json", json.dumps(about).encode())))
    with pytest.raises(UnknownFormat, match=rf"raftd 0\.9\.0.* raftd {__version__}"):
        check_backup(path)


def test_a_directory_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    for path in (tmp_path, Path(".")):
        with pytest.raises(IsADirectoryError), create_backup(path):
            raise AssertionError("the backup has begun")


def test_a_read_error_does_not_make_a_file_replaceable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "thesis").write_text("not a backup")
    fail_stat(monkeypatch, "thesis")
    with pytest.raises(OSError, match="Input/output error"):
        check_replaceable(tmp_path / "thesis", ABOUT.cluster_id, "")
