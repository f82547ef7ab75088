"""A scene bundle is an untrusted zip archive, which the node validates as it unpacks it."""

import io
import stat
import struct
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.errors import InvalidRequest
from raftd.render import bundle
from tests.raftd.render.bundles import MINIMAL_SCENE, make_zip, unpack_bundle

MIB = 1 << 20


@pytest.mark.parametrize(
    "name",
    ["../evil", "a/../../evil", "/evil", "a\\..\\evil", "c:evil", "files/../../x", ".."],
)
def test_path_traversal_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidRequest, match="unsafe path"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, name: b"x"}))
    # Only the archive and its empty target directory exist: nothing was extracted.
    assert {path.name for path in tmp_path.iterdir()} == {"bundle.zip", "into"}
    assert list((tmp_path / "into").iterdir()) == []


@pytest.mark.parametrize("kind", [stat.S_IFLNK, stat.S_IFIFO, stat.S_IFCHR])
def test_links_and_devices_are_rejected(tmp_path: Path, kind: int) -> None:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("scene.xml", MINIMAL_SCENE)
        entry = zipfile.ZipInfo("link")
        entry.create_system = 3  # Unix
        entry.external_attr = (kind | 0o777) << 16  # the upper half holds st_mode
        archive.writestr(entry, "/etc/passwd")
    with pytest.raises(InvalidRequest, match="special file: 'link'"):
        unpack_bundle(tmp_path, buffer.getvalue())


def test_bundle_at_size_limit_is_unpacked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundle, "MAX_UNPACKED_BYTES", MIB)
    half = bytes(MIB // 2)
    directory = unpack_bundle(tmp_path, make_zip({"scene.xml": b"", "a.vol": half, "b.vol": half}))
    assert (directory / "b.vol").read_bytes() == half


def test_zip_bomb_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit applies to the total size: the two volumes reach it, and the scene exceeds it."""
    monkeypatch.setattr(bundle, "MAX_UNPACKED_BYTES", MIB)
    half = bytes(MIB // 2)
    with pytest.raises(InvalidRequest, match=f"unpacks to more than {MIB} bytes"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, "a.vol": half, "b.vol": half}))


def test_too_many_files_are_rejected(tmp_path: Path) -> None:
    files = {"scene.xml": MINIMAL_SCENE} | {f"f{number}": b"" for number in range(bundle.MAX_FILES)}
    with pytest.raises(InvalidRequest, match=r"has 4097 files \(limit: 4096"):
        unpack_bundle(tmp_path, make_zip(files))


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"other.xml": MINIMAL_SCENE}, "no scene.xml at its root"),
        ({"Scene.XML": MINIMAL_SCENE}, "no scene.xml at its root"),
        ({"deep/scene.xml": MINIMAL_SCENE}, "no scene.xml at its root"),
        ({"scene.xml": MINIMAL_SCENE, "a.txt": b"1", "A.txt": b"2"}, "duplicate path: 'A.txt'"),
        ({"scene.xml": MINIMAL_SCENE, "a.txt": b"1", "./a.txt": b"2"}, "duplicate path"),
        (
            {"scene.xml": MINIMAL_SCENE, "a.txt": b"1", "a.txt/b.txt": b"2"},
            "'a.txt/b.txt' is both a file and a directory",
        ),
    ],
)
def test_invalid_layout_is_rejected(tmp_path: Path, files: dict[str, bytes], message: str) -> None:
    with pytest.raises(InvalidRequest) as exc_info:
        unpack_bundle(tmp_path, make_zip(files))
    assert message in str(exc_info.value)


def make_corrupt_zips() -> dict[str, bytes | bytearray]:
    """Return invalid archives, keyed by their defect."""
    valid = make_zip({"scene.xml": MINIMAL_SCENE * 100})
    local_header_bytes = 30
    central = valid.index(b"PK\x01\x02")  # the signature of a central directory entry
    # The flags and the compression method appear in both the local header and the central directory.
    flags_offsets = (6, central + 8)
    method_offsets = (8, central + 10)

    flipped = bytearray(valid)
    flipped[45] ^= 0xFF  # in the compressed data

    encrypted = bytearray(valid)
    for offset in flags_offsets:
        encrypted[offset] |= 1

    unknown_compression = bytearray(valid)
    for offset in method_offsets:
        struct.pack_into("<H", unknown_compression, offset, 77)

    invalid_name = bytearray(valid)
    invalid_name[central + 9] |= 8  # the flag for UTF-8 names
    invalid_name[central + 46] = 0xFF  # the first byte of the name

    return {
        "empty": b"",
        "not a zip": b"not a zip",
        "truncated": valid[:-5],
        "no local header": valid[local_header_bytes:],
        "flipped byte": flipped,
        "encrypted": encrypted,
        "unknown compression": unknown_compression,
        "invalid name": invalid_name,
    }


CORRUPT_ZIPS = make_corrupt_zips()


@pytest.mark.parametrize("defect", CORRUPT_ZIPS)
def test_corrupt_zip_file_is_rejected(tmp_path: Path, defect: str) -> None:
    with pytest.raises(InvalidRequest, match="cannot be unpacked"):
        unpack_bundle(tmp_path, bytes(CORRUPT_ZIPS[defect]))


@given(st.data())
@pytest.mark.requires(modules=["mitsuba"])
def test_random_corruption_raises_only_invalid_request(data: st.DataObject) -> None:
    archive = bytearray(make_zip({"scene.xml": MINIMAL_SCENE, "files/a.ply": b"ply" * 50}))
    for _ in range(data.draw(st.integers(1, 4))):
        position = data.draw(st.integers(0, len(archive) - 1))
        archive[position] = data.draw(st.integers(0, 255))
    with tempfile.TemporaryDirectory() as temp_dir:
        try:
            directory = unpack_bundle(Path(temp_dir), bytes(archive))
            xml = bundle.prepare(directory, width=64, height=36, block_size=16)
        except InvalidRequest:
            return
        assert xml.is_file()


def test_overlong_file_name_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="a path of more than 240 bytes"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, "x" * 300: b""}))


@pytest.mark.parametrize(
    "name",
    [
        "plugins/sphere.so",
        "plugins/x.dylib",
        "x.DLL",
        "data/srgb.coeff",
        "run.py",
        "files/noname",
        "x.png.so",
        ".png",
    ],
)
def test_non_scene_files_are_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidRequest, match="not scene data"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, name: b"x"}))


def test_executable_disguised_as_image_is_rejected(tmp_path: Path) -> None:
    library = Path(sys.executable).read_bytes()[:4096]
    with pytest.raises(InvalidRequest, match=r"an executable: 'sky\.png'"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, "sky.png": library}))
