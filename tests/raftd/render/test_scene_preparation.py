"""``bundle.prepare`` validates an untrusted Mitsuba scene, and writes a copy that can be rendered in tiles.

In a scene, ``type`` names a Mitsuba plugin, and ``$x`` expands to the value of ``<default name="x">``.
"""

import xml.etree.ElementTree as ET
from collections.abc import Mapping
from pathlib import Path

import pytest

from raftctl.commands.render.scenes import make_bundle
from raftd.errors import InvalidRequest
from raftd.render import bundle
from tests.raftd.render.bundles import MINIMAL_SCENE, make_zip, unpack_bundle
from tests.raftd.render.scenes import write_scene

pytestmark = pytest.mark.requires(modules=["mitsuba"])


def prepare_scene(tmp_path: Path, xml: str, files: Mapping[str, bytes] | None = None) -> Path:
    """Unpack and prepare a bundle of this scene and further files. Return the rewritten scene.xml."""
    directory = unpack_bundle(tmp_path, make_zip({"scene.xml": xml.encode(), **(files or {})}))
    return bundle.prepare(directory, width=64, height=36, block_size=16)


def test_prepare_overrides_film_sampler_and_block_size(tmp_path: Path) -> None:
    """The sample scene asks for a 777x333 luminance film, a Gaussian filter and a multijitter sampler."""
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
    # The scene's max_depth is kept. Its timeout is dropped, since that would make rendering nondeterministic.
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
    """Searching the bytes for "<!DOCTYPE" would miss this one."""
    text = '<?xml version="1.0" encoding="utf-16"?><!DOCTYPE scene [<!ENTITY a "b">]><scene>&a;</scene>'
    with pytest.raises(InvalidRequest, match="declares a document type"):
        bundle.prepare(
            unpack_bundle(tmp_path, make_zip({"scene.xml": text.encode("utf-16")})),
            width=64,
            height=36,
            block_size=16,
        )


@pytest.mark.parametrize(
    "kind",
    [
        "evil",
        "",
        # Paths and file names.
        "../evil",
        "/tmp/evil",
        "./sphere",
        "plugins/sphere",
        "sphere.so",
        # Near misses of a real plugin.
        "Sphere",
        " sphere",
        "sphere\x85",
        "blender",  # installed, but unsafe: it dereferences addresses from the scene
        "prb",  # not in Mitsuba's plugin directory
    ],
)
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
    """The first default wins: the root's spp=4 precedes the included file's spp=9."""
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
    assert block_size.get("value") == "16"  # added by `prepare`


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
