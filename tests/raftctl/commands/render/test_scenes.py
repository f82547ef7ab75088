"""Client-side scene rewriting: search paths, wrapper integrators and references.

Scenes are Mitsuba XML. ``<path>`` adds a directory to the search path for the files that a scene refers to.
"""

import io
from pathlib import Path

import pytest

from raftctl.commands.render.differences import Difference, find_differences
from raftctl.commands.render.scenes import BundleError, make_bundle, read_bundle, read_frame_settings
from raftd.render import bundle, tile
from raftd.render.frame import TileRect

MESH = '<shape type="obj"><string name="filename" value="a.obj"/></shape>'
SPECTRUM = '<emitter type="constant"><spectrum name="radiance" filename="a.spd"/></emitter>'
INCLUDE = '<include filename="a.xml"/>'
PART = '<include filename="parts/part.xml"/>'
PATH_A = '<path value="a"/>'
PATH_B = '<path value="b"/>'

FILM = '<film type="hdrfilm" id="f"><integer name="width" value="6"/><rfilter type="box"/></film>'
SAMPLER = '<sampler type="independent" id="s"><integer name="sample_count" value="3"/></sampler>'
SENSOR = f'<sensor type="perspective">{FILM}{SAMPLER}</sensor>'
REFERRING_SENSOR = '<sensor type="perspective"><ref id="f"/><ref name="sampler" id="s"/></sensor>'
INTEGRATOR = '<integrator type="path" name="image"><boolean name="hide_emitters" value="true"/></integrator>'


def write_scene(directory: Path, body: str, part: str = "") -> Path:
    """Write `body` to scene.xml, and `part` to the file that `PART` includes. Return the scene's path."""
    (directory / "parts").mkdir(exist_ok=True)
    (directory / "parts/part.xml").write_text(f'<scene version="3.0.0">{part}</scene>')
    (directory / "scene.xml").write_text(f'<scene version="3.0.0">{body}</scene>')
    return directory / "scene.xml"


@pytest.mark.parametrize(
    ("body", "part", "expected"),
    [
        pytest.param(PATH_A + PATH_B + MESH, "", "scene/b", id="last path wins"),
        pytest.param(PATH_A + MESH + PATH_B, "", "scene/b", id="mesh uses a later path"),
        pytest.param(PATH_A + SPECTRUM + PATH_B, "", "scene/a", id="spectrum ignores a later path"),
        pytest.param(
            PATH_A + '<path value="c"/>' + MESH, "", "scene/a/c", id="path relative to earlier path"
        ),
        pytest.param('<path value="../common"/>' + MESH, "", "common", id="path relative to scene"),
        pytest.param('<path value="common"/>' + MESH, "", "common", id="path relative to working directory"),
        pytest.param(PATH_A + PART, SPECTRUM, "scene", id="included spectrum ignores outer path"),
        pytest.param(PATH_A + INCLUDE, "", "scene", id="include prefers scene directory"),
        pytest.param(PATH_A + PART, INCLUDE, "scene/parts", id="nested include ignores outer path"),
        pytest.param(PART, INCLUDE, "scene/parts", id="nested include"),
        pytest.param(PART + PATH_A, MESH, "scene/a", id="included mesh uses outer path"),
        pytest.param(PART + MESH, PATH_A, "scene", id="included path does not leak"),
        pytest.param(
            PART + '<path value="$dir"/>' + MESH,
            '<default name="dir" value="b"/>',
            "scene/b",
            id="parameter in path",
        ),
        pytest.param(
            '<default name="dir" value="b"/>' + MESH.replace("a.obj", "$dir/a.obj"),
            "",
            "scene/b",
            id="parameter in filename",
        ),
    ],
)
@pytest.mark.requires(modules=["mitsuba"])
def test_search_path_precedence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, part: str, expected: str
) -> None:
    """Every directory has a copy of each file, marked with its location. `expected` is the one to be bundled."""
    monkeypatch.chdir(tmp_path)
    for directory in ("common", "scene", "scene/a", "scene/a/c", "scene/b", "scene/parts"):
        Path(directory).mkdir()
        for name in ("a.obj", "a.spd", "a.xml"):
            Path(directory, name).write_text(f"<scene>[{directory}]</scene>")

    data = make_bundle(write_scene(tmp_path / "scene", body + SENSOR, part))

    assert f"[{expected}]".encode() in data
    # Search paths cause no warning; only `SPECTRUM` does.
    assert find_differences(read_bundle(data)) in ([], [Difference("spectra are reduced to RGB")])


@pytest.mark.parametrize(
    ("body", "part", "notes"),
    [
        pytest.param(INTEGRATOR + FILM + PART + SAMPLER, REFERRING_SENSOR, [], id="references from include"),
        pytest.param(INTEGRATOR + SENSOR + REFERRING_SENSOR, "", ["2 sensors"], id="second sensor"),
        pytest.param(
            INTEGRATOR + FILM + SAMPLER + '<alias id="s" as="t"/>' + REFERRING_SENSOR.replace('"s"', '"t"'),
            "",
            [],
            id="alias",
        ),
        pytest.param(
            INTEGRATOR + '<rfilter type="tent" id="r"/>' + PART,
            SENSOR.replace('<rfilter type="box"/>', '<ref id="r"/>'),
            ["tent"],
            id="referenced filter",
        ),
    ],
)
@pytest.mark.requires(modules=["mitsuba"])
def test_referenced_objects_keep_their_settings(
    tmp_path: Path, body: str, part: str, notes: list[str]
) -> None:
    data = make_bundle(write_scene(tmp_path, body + '<emitter type="constant"/>', part))

    # The client reads the settings and reports the differences.
    elements = read_bundle(data)
    assert read_frame_settings(elements) == {"width": 6, "samples": 3}  # from FILM and SAMPLER
    for word, difference in zip(notes, find_differences(elements), strict=True):
        assert word in difference.message

    # A node renders a black image, because the integrator still hides the emitter.
    directory = bundle.unpack(io.BytesIO(data), tmp_path / "node")
    scene = tile.load_xml(bundle.prepare(directory, width=2, height=2, block_size=16))
    pixels = scene.render(TileRect(x=0, y=0, width=2, height=2), samples=1, seed=0)
    assert not any(pixels)


@pytest.mark.parametrize(
    ("kind", "inner"),
    [
        pytest.param("aov", "", id="no image"),
        pytest.param("aov", INTEGRATOR, id="extra channels"),
        pytest.param("moment", INTEGRATOR, id="moments"),
        pytest.param("stokes", INTEGRATOR, id="polarized image"),
    ],
)
def test_integrators_with_other_channels_are_rejected(tmp_path: Path, kind: str, inner: str) -> None:
    scene = write_scene(tmp_path, f'{SENSOR}<integrator type="{kind}">{inner}</integrator>')
    with pytest.raises(BundleError, match=kind):
        read_bundle(make_bundle(scene))


def test_includes_with_exponentially_many_search_paths_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bundle, "MAX_FILES", 50)
    # Each file includes the next one twice, with different search paths, which makes 2**12 combinations.
    for level in range(12):
        body = "".join(f'<path value="{name}"/><include filename="{level + 1}.xml"/>' for name in (".", ".."))
        (tmp_path / f"{level}.xml").write_text(f"<scene>{body}</scene>")
    (tmp_path / "12.xml").write_text("<scene/>")
    with pytest.raises(BundleError, match="more than 50"):
        make_bundle(tmp_path / "0.xml")


def test_search_path_length_is_bounded(tmp_path: Path) -> None:
    """Every file is looked up in every directory, so the work would be quadratic."""
    with pytest.raises(BundleError, match="search paths"):
        make_bundle(write_scene(tmp_path, '<path value="parts"/>' * 1000))
