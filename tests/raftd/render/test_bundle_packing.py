"""The client packs a Mitsuba scene and the files it refers to into a bundle, which is a zip archive.

`write_scene` creates a sample scene.xml that refers to parts/camera.xml, parts/checks.png, meshes/triangle.ply and
meshes/floor.obj (spelled ./meshes/../meshes/floor.obj).
"""

import io
import shutil
import xml.etree.ElementTree as ET
import zipfile
from pathlib import Path

import pytest

from raftctl.commands.render.scenes import BundleError, make_bundle, read_bundle, read_frame_settings
from raftd.render import bundle
from tests.raftd.render.bundles import unpack_bundle
from tests.raftd.render.scenes import write_scene


def test_bundle_contains_only_referenced_files(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    (scene.parent / "unrelated.txt").write_text("private")
    with zipfile.ZipFile(io.BytesIO(make_bundle(scene))) as archive:
        names = archive.namelist()
        text = archive.read("scene.xml").decode()

    # Referenced files are stored as files/DIGEST-NAME, and the references are rewritten.
    base_names = sorted(name.split("-")[-1] for name in names)
    assert base_names == ["camera.xml", "checks.png", "floor.obj", "scene.xml", "triangle.ply"]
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
    camera.write_text(camera.read_text().replace('"45"', '"46"'))  # the field of view
    assert make_bundle(scene) != first


@pytest.mark.requires(modules=["mitsuba"])
def test_bundle_includes_files_outside_scene_directory(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    shutil.move(scene.parent / "meshes/triangle.ply", tmp_path / "my triangle.ply")
    shutil.move(scene.parent / "meshes/floor.obj", tmp_path / "floor.obj")
    # Refer to one moved file by a relative path, and to the other by an absolute path.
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
        ("parts/camera.xml", "scene.xml", "nested over 15 deep"),  # the scene includes itself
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


def test_make_bundle_rejects_non_scene_files(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    (scene.parent / "plugin.so").write_bytes(b"x")
    scene.write_text(scene.read_text().replace("meshes/triangle.ply", "plugin.so"))
    with pytest.raises(BundleError, match=r"plugin\.so is not scene data"):
        make_bundle(scene)


@pytest.mark.requires(modules=["mitsuba"])
def test_frame_settings_are_read_from_scene(tmp_path: Path) -> None:
    scene = tmp_path / "scene.xml"
    scene.write_text("""<scene version="3.0.0"><default name="spp" value="16"/><sensor type="perspective">
        <film type="hdrfilm"><integer name="width" value="640"/></film>
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(scene))) == {"width": 640, "samples": 16}


@pytest.mark.requires(modules=["mitsuba"])
def test_frame_settings_are_read_from_included_file(tmp_path: Path) -> None:
    """The expected values are those in the sample scene's parts/camera.xml."""
    included = read_bundle(make_bundle(write_scene(tmp_path / "scene")))
    assert read_frame_settings(included) == {"width": 777, "height": 333, "samples": 1000}


@pytest.mark.requires(modules=["mitsuba"])
def test_parameters_override_scene_defaults(tmp_path: Path) -> None:
    scene = tmp_path / "scene.xml"
    scene.write_text("""<scene version="3.0.0"><default name="spp" value="16"/><sensor type="perspective">
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(scene, {"spp": "4"}))) == {"samples": 4}

    packed = ET.parse(unpack_bundle(tmp_path, make_bundle(scene, {"spp": "4"})) / "scene.xml")
    assert next(packed.iter("default")).get("value") == "4"


def test_unknown_parameter_is_rejected(tmp_path: Path) -> None:
    scene = write_scene(tmp_path / "scene")
    with pytest.raises(BundleError, match="has no parameter dept"):
        make_bundle(scene, {"dept": "4"})  # only a prefix of the scene's parameter, "depth"


@pytest.mark.parametrize("root", ["part.xml", "scene.xml"])
@pytest.mark.parametrize("default", ["", '<default name="spp" value="16"/>'])
@pytest.mark.requires(modules=["mitsuba"])
def test_parameter_needs_no_default_in_the_root_document(tmp_path: Path, root: str, default: str) -> None:
    (tmp_path / "scene.xml").write_text('<scene version="3.0.0"><include filename="part.xml"/></scene>')
    (tmp_path / "part.xml").write_text(f"""<scene version="3.0.0">{default}<sensor type="perspective">
        <sampler type="independent"><integer name="sample_count" value="$spp"/></sampler></sensor></scene>""")
    assert read_frame_settings(read_bundle(make_bundle(tmp_path / root, {"spp": "8"}))) == {"samples": 8}
