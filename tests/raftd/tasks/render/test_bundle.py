"""Tests for packing scene bundles and validating them when unpacking."""

import io
import shutil
import stat
import struct
import sys
import tempfile
import xml.etree.ElementTree as ET
import zipfile
from collections.abc import Mapping
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.commands.render.scenes import BundleError, make_bundle, read_bundle, read_frame_settings
from raftd.errors import InvalidRequest
from raftd.tasks.render import bundle
from tests.raftd.tasks.render.scenes import write_scene

MINIMAL_SCENE = b'<scene version="3.0.0"><sensor type="perspective"/></scene>'


def make_zip(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return buffer.getvalue()


def unpack_bundle(tmp_path: Path, archive: bytes) -> Path:
    file = tmp_path / "bundle.zip"
    file.write_bytes(archive)
    return bundle.unpack(file, tmp_path / "into")


def prepare_scene(tmp_path: Path, xml: str, files: Mapping[str, bytes] | None = None) -> Path:
    directory = unpack_bundle(tmp_path, make_zip({"scene.xml": xml.encode(), **(files or {})}))
    return bundle.prepare(directory, width=64, height=36, block_size=16)


def test_bundle_contains_only_referenced_files(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    (scene.parent / "unrelated.txt").write_text("private")
    with zipfile.ZipFile(io.BytesIO(make_bundle(scene))) as archive:
        names = archive.namelist()
        text = archive.read("scene.xml").decode()

    # Referenced files are stored as PREFIX-NAME. The empty name comes from scene.xml, which has no prefix.
    base_names = sorted(name.partition("-")[2] for name in names)
    assert base_names == ["", "camera.xml", "checks.png", "floor.obj", "triangle.ply"]
    assert "meshes/triangle.ply" not in text


def test_bundle_is_independent_of_location_and_mtime(tmp_path: Path) -> None:
    first = make_bundle(write_scene(tmp_path / "one"))
    scene = write_scene(tmp_path / "elsewhere/two")
    scene.touch()
    assert make_bundle(scene) == first


def test_bundle_changes_with_included_file(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    first = make_bundle(scene)
    camera = scene.parent / "parts/camera.xml"
    camera.write_text(camera.read_text().replace('"45"', '"46"'))
    assert make_bundle(scene) != first


def test_bundle_includes_files_outside_scene_directory(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    shutil.move(scene.parent / "meshes/triangle.ply", tmp_path / "my triangle.ply")
    shutil.move(scene.parent / "meshes/floor.obj", tmp_path / "floor.obj")
    text = scene.read_text().replace("meshes/triangle.ply", "../my triangle.ply")
    scene.write_text(text.replace("./meshes/../meshes/floor.obj", str(tmp_path / "floor.obj")))

    directory = unpack_bundle(tmp_path, make_bundle(scene))
    xml = bundle.prepare(directory, width=64, height=36, block_size=16)
    assert str(tmp_path / "floor.obj") not in xml.read_text()
    assert {path.suffix for path in (directory / "files").iterdir()} == {".ply", ".obj", ".png", ".xml"}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("meshes/triangle.ply", "meshes/gone.ply", "file not found: meshes/gone.ply"),
        ("meshes/triangle.ply", "$mesh", "has no <default>"),
        ("parts/camera.xml", "scene.xml", "nested over 15 deep"),
        ("</scene>", "", "not well-formed XML"),
        (
            '<scene version="3.0.0">',
            '<scene version="3.0.0"><path value="gone"/>',
            "directory not found: gone",
        ),
    ],
)
def test_packing_error_reports_scene_and_reason(tmp_path: Path, old: str, new: str, message: str) -> None:
    scene = write_scene(tmp_path / "scene")
    scene.write_text(scene.read_text().replace(old, new))
    with pytest.raises(BundleError) as exc_info:
        make_bundle(scene)
    assert message in str(exc_info.value)
    assert str(scene) in str(exc_info.value)


@pytest.mark.parametrize(
    "name",
    ["../evil", "a/../../evil", "/evil", "a\\..\\evil", "c:evil", "files/../../x", ".."],
)
def test_path_traversal_is_rejected(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidRequest, match="unsafe path"):
        unpack_bundle(tmp_path, make_zip({"scene.xml": MINIMAL_SCENE, name: b"x"}))
    assert {path.name for path in tmp_path.iterdir()} == {"bundle.zip", "into"}
    assert list((tmp_path / "into").iterdir()) == []


@pytest.mark.parametrize("kind", [stat.S_IFLNK, stat.S_IFIFO, stat.S_IFCHR])
def test_links_and_devices_are_rejected(tmp_path: Path, kind: int) -> None:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("scene.xml", MINIMAL_SCENE)
        entry = zipfile.ZipInfo("link")
        entry.create_system = 3  # Unix
        entry.external_attr = (kind | 0o777) << 16
        archive.writestr(entry, "/etc/passwd")
    with pytest.raises(InvalidRequest, match="special file: 'link'"):
        unpack_bundle(tmp_path, buffer.getvalue())


def test_zip_bomb_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundle, "MAX_UNPACKED_BYTES", 1 << 20)
    half = bytes(1 << 19)
    fits = tmp_path / "fits"
    fits.mkdir()
    unpack_bundle(fits, make_zip({"scene.xml": b"", "a.vol": half, "b.vol": half}))
    with pytest.raises(InvalidRequest, match="unpacks to more than 1048576 bytes"):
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
    central = valid.index(b"PK\x01\x02")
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
def test_random_corruption_raises_only_invalid_request(data: st.DataObject) -> None:
    archive = bytearray(make_zip({"scene.xml": MINIMAL_SCENE, "files/a.ply": b"ply" * 50}))
    for _ in range(data.draw(st.integers(1, 4))):
        archive[data.draw(st.integers(0, len(archive) - 1))] = data.draw(st.integers(0, 255))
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


def test_prepare_overrides_film_sampler_and_block_size(tmp_path: Path) -> None:
    directory = unpack_bundle(tmp_path, make_bundle(write_scene(tmp_path / "scene")))
    xml = bundle.prepare(directory, width=64, height=36, block_size=16)
    (camera,) = xml.parent.glob("files/*camera.xml")
    sensor = ET.parse(camera).find("sensor")
    assert sensor is not None
    (film,) = sensor.findall("film")
    (sampler,) = sensor.findall("sampler")

    values = {child.get("name"): child.get("value") for child in film if child.tag != "rfilter"}
    assert values == {"width": "64", "height": "36", "pixel_format": "rgb", "component_format": "float32"}
    assert [child.get("type") for child in film.findall("rfilter")] == ["box"]
    assert sampler.get("type") == "independent"

    integrator = ET.parse(xml).find("integrator")
    assert integrator is not None
    settings = {child.get("name"): child.get("value") for child in integrator}
    assert settings == {"max_depth": "5", "block_size": "16"}


def test_integrator_defaults_to_path_tracer(tmp_path: Path) -> None:
    integrator = ET.parse(prepare_scene(tmp_path, MINIMAL_SCENE.decode())).find("integrator")
    assert integrator is not None
    assert integrator.get("type") == "path"


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("", "has no sensor"),
        ('<sensor type="batch"/>', "a sensor of type 'batch' cannot be rendered in tiles"),
        ('<sensor type="perspective"/><integrator type="ptracer"/>', "type 'ptracer' cannot be rendered"),
        (
            '<sensor type="perspective"/><integrator type="aov"><integrator type="path"/></integrator>',
            "'aov'",
        ),
        (
            '<sensor type="perspective"/><integrator type="path"/><integrator type="path"/>',
            "has 2 integrators",
        ),
        ('<shape type="ply"><string name="filename" value="/etc/hostname"/></shape>', "outside the bundle"),
        ('<shape type="ply"><string name="filename" value="../bundle.zip"/></shape>', "outside the bundle"),
        ('<shape type="ply"><string name="filename" value="$mesh"/></shape>', "has no <default>: '$mesh'"),
        (
            f'<shape type="ply"><string name="filename" value="{"x" * 300}"/></shape>',
            "invalid path",
        ),
        ('<shape type="ply"><string name="filename"/></shape>', "invalid path"),
        (
            '<shape type="ply"><string name="filename" value="gone.ply"/></shape>',
            "a file that is not in the bundle: 'gone.ply'",
        ),
        (
            '<default name="n" value="filename"/><string name="$n" value="/etc/hostname"/>',
            "outside the bundle: '/etc/hostname'",
        ),
        (
            '<default name="n" value="../x"/><string name="filename" value="a/$n/y"/>',
            "a file that is not in the bundle: 'a/../x/y'",
        ),
        ('<spectrum name="x" filename="/etc/hostname"/>', "outside the bundle"),
        ('<include filename="/etc/hostname"/>', "outside the bundle"),
        ('<include filename="notes.txt"/>', "notes.txt is not well-formed XML"),
        ('<path value="/etc"/>', "adds a search path"),
        ("<a></b>", "not well-formed XML"),
    ],
)
def test_unsafe_or_untileable_scene_is_rejected(tmp_path: Path, body: str, message: str) -> None:
    with pytest.raises(InvalidRequest) as exc_info:
        prepare_scene(tmp_path, f'<scene version="3.0.0">{body}</scene>', {"notes.txt": b"no markup"})
    assert message in str(exc_info.value)


def test_doctype_is_rejected_in_utf16(tmp_path: Path) -> None:
    text = '<?xml version="1.0" encoding="utf-16"?><!DOCTYPE scene [<!ENTITY a "b">]><scene>&a;</scene>'
    with pytest.raises(InvalidRequest, match="declares a document type"):
        bundle.prepare(
            unpack_bundle(tmp_path, make_zip({"scene.xml": text.encode("utf-16")})),
            width=64,
            height=36,
            block_size=16,
        )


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


@pytest.mark.parametrize(
    "kind",
    ["evil", "../evil", "/tmp/evil", "./sphere", "plugins/sphere", "sphere.so", "Sphere", "", " sphere", "sphere\x85",
     "blender", "prb"],
)  # fmt: skip
@pytest.mark.parametrize(
    "body",
    [
        '<shape type="KIND"/>',
        '<shape type="sphere"><bsdf type="twosided"><bsdf type="KIND"/></bsdf></shape>',
        '<shape type="sphere"><spectrum name="x" type="KIND"/></shape>',
        '<default name="k" value="KIND"/><shape type="$k"/>',
        '<include filename="part.xml"/>',
    ],
)
def test_unknown_plugins_are_rejected(tmp_path: Path, kind: str, body: str) -> None:
    scene = f'<scene version="3.0.0"><sensor type="perspective"/>{body.replace("KIND", kind)}</scene>'
    part = f'<scene version="3.0.0"><emitter type="{kind}"/></scene>'
    with pytest.raises(InvalidRequest, match="the installed Mitsuba has no plugin"):
        prepare_scene(tmp_path, scene, {"part.xml": part.encode()})


def test_prepared_directory_contains_only_xml(tmp_path: Path) -> None:
    # Mitsuba would load a shared library ``plugins/NAME.so`` from the scene's directory and run its code.
    body = '<sensor type="perspective"/><include filename="data/part.xml"/><string name="filename" value="data/a.spd"/>'
    part = b'<scene version="3.0.0"><shape type="sphere"/></scene>'
    xml = prepare_scene(
        tmp_path, f'<scene version="3.0.0">{body}</scene>', {"data/part.xml": part, "data/a.spd": b"400 1"}
    )
    files = sorted(str(path.relative_to(xml.parent)) for path in xml.parent.rglob("*") if path.is_file())
    assert files == ["data/part.xml", "scene.xml"]


def test_parameter_defaults_apply_in_document_order(tmp_path: Path) -> None:
    part = b"""<scene version="3.0.0"><default name="spp" value="9"/><default name="kind" value="path"/>
        <integrator type="$kind"><integer name="max_depth" value="$spp$sppm"/></integrator></scene>"""
    body = """<default name="spp" value="4"/><default name="sppm" value="2"/><default name="file" value="part"/>
        <sensor type="perspective"/><include filename="$file.xml"/>"""
    xml = prepare_scene(tmp_path, f'<scene version="3.0.0">{body}</scene>', {"part.xml": part})

    integrator = ET.parse(xml.with_name("part.xml")).find("integrator")
    assert integrator is not None
    assert integrator.get("type") == "path"
    max_depth, block_size = integrator
    assert max_depth.get("value") == "42"  # $spp is 4 and $sppm is 2
    assert block_size.get("value") == "16"


def test_parameter_expansion_is_limited(tmp_path: Path) -> None:
    """Each parameter is ten times as long as the previous one, as in a "billion laughs" attack."""
    body = '<default name="a0" value="0123456789"/>'
    for level in range(1, 10):
        value = f"$a{level - 1}" * 10
        body += f'<default name="a{level}" value="{value}"/>'
    with pytest.raises(InvalidRequest, match=r"parameters of scene\.xml are longer than"):
        prepare_scene(tmp_path, f'<scene version="3.0.0">{body}</scene>')


def test_material_name_cannot_be_path(tmp_path: Path) -> None:
    body = '<bsdf type="conductor"><string name="material" value="../../../etc/x"/></bsdf>'
    with pytest.raises(InvalidRequest, match="material name must not be a path"):
        prepare_scene(tmp_path, f'<scene version="3.0.0"><sensor type="perspective"/>{body}</scene>')


def test_frame_settings_are_read_from_scene(tmp_path: Path) -> None:
    scene = tmp_path / "scene.xml"
    scene.write_text("""<scene version="3.0.0"><default name="spp" value="16"/><sensor type="perspective">
        <film type="hdrfilm"><integer name="width" value="640"/></film>
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(scene))) == {"width": 640, "samples": 16}


def test_frame_settings_are_read_from_included_file(tmp_path: Path) -> None:
    """The expected values are those in the sample scene's parts/camera.xml."""
    included = read_bundle(make_bundle(write_scene(tmp_path / "scene")))
    assert read_frame_settings(included) == {"width": 777, "height": 333, "samples": 1000}


def test_parameters_override_scene_defaults(tmp_path: Path) -> None:
    scene = tmp_path / "scene.xml"
    scene.write_text("""<scene version="3.0.0"><default name="spp" value="16"/><sensor type="perspective">
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(scene, {"spp": "4"}))) == {"samples": 4}

    packed = ET.parse(unpack_bundle(tmp_path, make_bundle(scene, {"spp": "4"})) / "scene.xml")
    assert next(packed.iter("default")).get("value") == "4"

    with pytest.raises(BundleError, match="has no parameter sp"):
        make_bundle(scene, {"sp": "4"})


@pytest.mark.parametrize("root", ["part.xml", "scene.xml"])
@pytest.mark.parametrize("default", ["", '<default name="spp" value="16"/>'])
def test_parameter_needs_no_default_in_the_root_document(tmp_path: Path, root: str, default: str) -> None:
    (tmp_path / "scene.xml").write_text('<scene version="3.0.0"><include filename="part.xml"/></scene>')
    (tmp_path / "part.xml").write_text(f"""<scene version="3.0.0">{default}<sensor type="perspective">
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(tmp_path / root, {"spp": "8"}))) == {"samples": 8}


def test_make_bundle_rejects_non_scene_files(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    (scene.parent / "plugin.so").write_bytes(b"x")
    scene.write_text(scene.read_text().replace("meshes/triangle.ply", "plugin.so"))
    with pytest.raises(BundleError, match=r"plugin\.so is not scene data"):
        make_bundle(scene)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('<!DOCTYPE scene [<!ENTITY a "b">]><scene/>', "declares a document type"),
        ("<html/>", "is not a Mitsuba scene: its root element is <html>"),
        ('<?xml version="1.0" encoding="klingon"?><scene/>', "not well-formed XML"),
    ],
)
def test_non_scene_documents_are_rejected(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidRequest) as exc_info:
        prepare_scene(tmp_path, text)
    assert message in str(exc_info.value)


def test_circular_includes_are_read_once(tmp_path: Path) -> None:
    # Validation only has to terminate. Mitsuba itself rejects circular includes later.
    scene = '<scene version="3.0.0"><include filename="scene.xml"/><sensor type="perspective"/></scene>'
    assert prepare_scene(tmp_path, scene).is_file()
