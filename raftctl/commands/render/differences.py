"""Detection of scene features that tiled rendering changes or ignores.

Tiles use Mitsuba's ``scalar_rgb`` variant, and ``raftd.render.bundle`` overrides the film and sampler. Every film
or sampler setting is therefore reported unless it is known to be harmless. One that changes the image's size or
channels is an error.
"""

import shlex
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import Element

from raftctl.base.hints import prog
from raftctl.commands.render.scenes import read_frame_settings

_POLARIZING_TYPES = frozenset({"circular", "measured_polarized", "polarizer", "pplastic", "retarder"})
_POLARIZED_VARIANT = "scalar_spectral_polarized"
_SPECTRUM_TYPES = frozenset({"blackbody", "irregular", "regular"})
_HANDLED_SETTINGS = frozenset({"width", "height", "sample_count", "file_format", "component_format"})
"""Settings that become frame options, or are determined by the output file's suffix."""

DEFAULT_FILM = {"width": 768, "height": 576}
"""The size that Mitsuba gives a film without one."""


class Difference(NamedTuple):
    """A changed or ignored scene feature. A minor one affects only noise or antialiasing."""

    message: str
    is_minor: bool = False


def find_unsupported(elements: Sequence[Element]) -> list[str]:
    """Return the film settings that would give the image another size or other channels than tiles have."""
    sensor = next(element for element in elements if element.tag == "sensor")
    if (film := sensor.find("film")) is None:
        return []
    supported = _list_supported_values(elements)
    settings = {"type": film.get("type", ""), **{item.get("name"): item.get("value", "") for item in film}}
    return [
        f"{name}={settings[name]}"
        for name, value in supported.items()
        if settings.get(name, value).strip().lower() != value
    ]


def _list_supported_values(elements: Sequence[Element]) -> dict[str, str]:
    """Return the film settings that determine the size and channels, with their values for a whole RGB image."""
    size = DEFAULT_FILM | read_frame_settings(elements)
    crop = {f"crop_{name}": str(size[name]) for name in DEFAULT_FILM}
    return {"type": "hdrfilm", "pixel_format": "rgb", "crop_offset_x": "0", "crop_offset_y": "0", **crop}


def find_differences(elements: Sequence[Element]) -> list[Difference]:
    """Return the scene features that are changed or ignored, other than those of `find_unsupported`."""
    notes = []
    if polarizing := _find_types(elements, _POLARIZING_TYPES):
        notes.append(f"tiles have no polarization, so these materials look wrong: {', '.join(polarizing)}")
    if _has_spectra(elements):
        notes.append("spectra are reduced to RGB")
    first, *rest = (element for element in elements if element.tag == "sensor")
    if rest:
        notes.append(f"only the first of the {1 + len(rest)} sensors is rendered")
    differences = [*map(Difference, notes), *_describe_overrides(first, elements)]
    if any(node.tag == "integrator" and node.find("*[@name='timeout']") is not None for node in elements):
        differences.append(Difference("the integrator timeout is ignored", is_minor=True))
    return differences


def _describe_overrides(sensor: Element, elements: Sequence[Element]) -> Iterator[Difference]:
    """Describe overridden film and sampler settings. Absent elements imply Mitsuba's defaults."""
    filters = {element.get("id"): element for element in elements if element.tag == "rfilter"}
    reference = sensor.find("film/ref")
    rfilter = sensor.find("film/rfilter") if reference is None else filters.get(reference.get("id"))
    for element, label, default, override in (
        (rfilter, "pixel filter", "gaussian", "box"),
        (sensor.find("sampler"), "sampler", "independent", "independent"),
    ):
        if (kind := default if element is None else element.get("type")) != override:
            yield Difference(f"the {label} is {override} instead of {kind}", is_minor=True)
    handled = _HANDLED_SETTINGS.union(_list_supported_values(elements))
    for tag in ("film", "sampler"):
        for setting in sensor.findall(f"{tag}/*"):
            name, value = setting.get("name", setting.tag), setting.get("value", "")
            if setting.tag not in ("rfilter", "ref") and name not in handled:
                yield Difference(
                    f"the {tag}'s {name}{value and '='}{value} is ignored", is_minor=tag != "film"
                )


def suggest_mitsuba(scene: Path, parameters: Mapping[str, str], elements: Sequence[Element] = ()) -> str:
    """Return a hint for rendering the unmodified scene with a suitable Mitsuba variant."""
    # Always specify the variant: Mitsuba's default needs a GPU or a compatible LLVM version.
    variant = "scalar_spectral" if _has_spectra(elements) else "scalar_rgb"
    if _find_types(elements, _POLARIZING_TYPES | {"stokes"}):
        variant = _POLARIZED_VARIANT
    caveat = "" if elements else f" (if it has spectra or polarization, use -m {_POLARIZED_VARIANT})"
    defines = [f"-D{name}={value}" for name, value in parameters.items()]
    program, args = "mitsuba", ["-m", variant, *defines, str(scene)]
    if elements and not any(element.tag == "integrator" for element in elements):
        # Tiles default to the path tracer. Mitsuba's command has neither a default nor an option for it.
        script = (
            f'import sys, mitsuba as mi; mi.set_variant("{variant}"); _, xml, exr, *defines = sys.argv; '
            'scene = mi.load_file(xml, **dict(d[2:].split("=", 1) for d in defines)); '
            'mi.Bitmap(mi.render(scene, integrator=mi.load_dict(dict(type="path")))).write(exr)'
        )
        program, args = "python", ["-c", script, str(scene), str(scene.with_suffix(".exr")), *defines]
    if not shutil.which("mitsuba"):  # pipx and uv put only our own commands on the PATH
        program = str(Path(sys.executable).with_name(program))
    return f"run Mitsuba directly to render the scene unchanged{caveat}: {prog()} run {shlex.join([program, *args])}"


def _find_types(elements: Sequence[Element], types: frozenset[str]) -> list[str]:
    return sorted(types.intersection(element.get("type") for element in elements))


def _has_spectra(elements: Sequence[Element]) -> bool:
    # A single-valued <spectrum> is grey. Real spectra have a file or pairs such as 400:0.1.
    spectra = (element for element in elements if element.tag == "spectrum")
    is_tabulated = any("filename" in node.attrib or ":" in node.get("value", "") for node in spectra)
    return is_tabulated or bool(_find_types(elements, _SPECTRUM_TYPES))
