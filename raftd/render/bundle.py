"""User scene bundles: extracting an untrusted zip file and adapting its scene to a frame.

A bundle contains ``scene.xml`` at its root, plus every file that the XML references. ``raftctl`` creates bundles, but
any client can submit one, so all validation happens here. ``unpack`` rejects path traversal, links, zip bombs and files
other than scene data. ``prepare`` rejects references to external files or to plugins that Mitsuba does not ship, and
overrides the scene's film, sampler and block size. ``raftctl.commands.render.differences`` tells the user how that
affects the image.

Mitsuba plugins are native code, and Mitsuba searches for ``plugins/NAME.so`` next to the scene before its own
installation. Three independent defences each prevent code execution: a bundle cannot contain a shared library, every
type must name a plugin shipped with Mitsuba, and the scene is loaded from a directory that contains only XML.
"""

from __future__ import annotations

import difflib
import functools
import re
import stat
import xml.etree.ElementTree as ET
import zipfile
import zlib
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path, PurePosixPath
from typing import BinaryIO, Final

from raftd.base.paths import is_file
from raftd.errors import InvalidRequest, RaftdError

ROOT_NAME: Final = "scene.xml"
MAX_FILES: Final = 4096
MAX_NAME_BYTES: Final = 240
MAX_UNPACKED_BYTES: Final = 1 << 30
MAX_XML_BYTES: Final = 64 << 20
MAX_INCLUDE_DEPTH: Final = 15

REFERENCE: Final = re.compile(r"\$(\w*)")
"""Matches every ``$`` in an attribute value, with the parameter name that follows it."""

DATA_SUFFIXES: Final = frozenset(
    [
        ".xml",
        ".txt",
        ".bmp",
        ".exr",
        ".hdr",
        ".jpeg",
        ".jpg",
        ".pfm",
        ".png",
        ".ppm",
        ".rgbe",
        ".tga",
        ".obj",
        ".ply",
        ".serialized",
        ".vol",
        ".hair",
        ".m3hair",
        ".bsdf",
        ".pbsdf",
        ".spd",
    ]
)
"""The file types that Mitsuba's plugins read: XML, images, meshes, volumes, curves, measured materials and spectra."""

_EXECUTABLE_MAGIC: Final = tuple(
    bytes.fromhex(magic)
    for magic in ["7f454c46", "4d5a", "feedface", "feedfacf", "cefaedfe", "cffaedfe", "cafebabe"]
)
"""Magic numbers of executables and shared libraries: ELF (Linux), MZ (Windows) and Mach-O (macOS)."""

_UNSAFE_PLUGINS: Final = frozenset({"blender"})
"""Shipped plugins that scenes must not use. ``blender`` dereferences memory addresses taken from the scene."""

INTEGRATORS: Final = frozenset({"depth", "direct", "path", "volpath", "volpathmis"})
"""The allowed integrators (rendering algorithms). The others are not deterministic per tile or do not output RGB."""

SENSORS: Final = frozenset({"orthographic", "perspective", "thinlens"})

_NONDETERMINISTIC: Final = frozenset({"block_size", "samples_per_pass", "timeout"})
"""Integrator settings that would make pixels depend on timing or tiling."""

_CHUNK_BYTES: Final = 1 << 20


def unpack(archive: Path | BinaryIO, into: Path) -> Path:
    """Extract a bundle into a new directory and return that directory.

    Raises:
        InvalidRequest: the file is not a zip archive, or an entry is unsafe or exceeds a limit.
    """
    into.mkdir(parents=True)
    try:
        with zipfile.ZipFile(archive) as bundle:
            entries = bundle.infolist()
            _check_entries(entries)
            budget = MAX_UNPACKED_BYTES
            for entry in entries:
                # Lenient: an archive entry, not a file.
                if not entry.is_dir():
                    budget -= _extract(bundle, entry, into, budget)
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        # zipfile raises RuntimeError for encrypted entries and unknown compression methods, and UnicodeDecodeError (a
        # ValueError) for names that are not UTF-8.
        raise InvalidRequest(f"the scene bundle cannot be unpacked: {error}") from error
    return into


def _check_entries(entries: list[zipfile.ZipInfo]) -> None:
    if len(entries) > MAX_FILES:
        raise InvalidRequest(f"the scene bundle has {len(entries)} files (limit: {MAX_FILES})")
    seen: set[str] = set()
    for entry in entries:
        name = entry.filename
        path = PurePosixPath(name)
        if entry.header_offset < 0:
            raise zipfile.BadZipFile("an entry begins before the start of the file")
        if len(name.encode(errors="surrogateescape")) > MAX_NAME_BYTES:
            raise InvalidRequest(f"the scene bundle has a path of more than {MAX_NAME_BYTES} bytes")
        if path.is_absolute() or ".." in path.parts or "\\" in name or ":" in name or not path.parts:
            raise InvalidRequest(f"the scene bundle has an unsafe path: {name!r}")
        kind = stat.S_IFMT(entry.external_attr >> 16)
        if kind not in (0, stat.S_IFREG, stat.S_IFDIR):
            raise InvalidRequest(f"the scene bundle has a special file: {name!r}")
        # Lenient: an archive entry, not a file.
        if not entry.is_dir() and path.suffix.casefold() not in DATA_SUFFIXES:
            raise InvalidRequest(
                f"the scene bundle has a file that is not scene data: {name!r}", _one_of(DATA_SUFFIXES)
            )
        # Names that differ only in case collide on case-insensitive filesystems.
        if str(path).casefold() in seen:
            raise InvalidRequest(f"the scene bundle has a duplicate path: {name!r}")
        seen.add(str(path).casefold())
    if not any(entry.filename == ROOT_NAME for entry in entries):
        raise InvalidRequest(f"the scene bundle has no {ROOT_NAME} at its root")


def _extract(bundle: zipfile.ZipFile, entry: zipfile.ZipInfo, into: Path, budget: int) -> int:
    """Extract one file and return its actual size. The declared size is not trusted."""
    target = into.joinpath(*PurePosixPath(entry.filename).parts)
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        size = 0
        with bundle.open(entry) as source, target.open("xb") as sink:
            while chunk := source.read(_CHUNK_BYTES):
                if size == 0 and chunk.startswith(_EXECUTABLE_MAGIC):
                    raise InvalidRequest(f"the scene bundle has an executable: {entry.filename!r}")
                size += len(chunk)
                if size > budget:
                    raise InvalidRequest(f"the scene bundle unpacks to more than {MAX_UNPACKED_BYTES} bytes")
                sink.write(chunk)
    except (FileExistsError, NotADirectoryError, IsADirectoryError) as error:
        raise InvalidRequest(
            f"scene bundle path {entry.filename!r} is both a file and a directory"
        ) from error
    return size


def read_scene(directory: Path) -> list[ET.Element]:
    """Return an extracted bundle's elements in load order, for ``check_scene``. See ``prepare`` for errors."""
    return _SceneParser(directory.resolve()).elements


def prepare(directory: Path, width: int, height: int, block_size: int) -> Path:
    """Validate an extracted bundle's XML and adapt it to a frame.

    Args:
        directory: the result of ``unpack``. The adapted XML is written to a new sibling directory.
        width, height: the frame size in pixels.
        block_size: the renderer's block size in pixels.

    Returns:
        The XML file to load.

    Raises:
        InvalidRequest: the XML is malformed, references an external file or unknown plugin, or cannot be tiled.
    """
    parser = _SceneParser(directory.resolve())
    check_scene(parser.elements)
    for sensor in parser.find("sensor"):
        _fit_sensor(sensor, width, height)
    root = parser.trees[parser.output_dir / ROOT_NAME]
    [integrator] = parser.find("integrator") or [ET.SubElement(root, "integrator", type="path")]
    _fit_integrator(integrator, block_size)
    for path, tree in parser.trees.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        ET.ElementTree(tree).write(path, encoding="utf-8", xml_declaration=True)
    return parser.output_dir / ROOT_NAME


def check_scene(elements: Sequence[ET.Element]) -> None:
    """Raise ``InvalidRequest`` if a scene uses an unknown plugin or cannot be rendered in tiles.

    The error has a hint only if Mitsuba would reject the scene too. Otherwise, ``raftctl`` suggests running Mitsuba.
    """
    for tag, label, kinds in (("sensor", "a sensor", SENSORS), ("integrator", "an integrator", INTEGRATORS)):
        for element in elements:
            if element.tag == tag and (kind := element.get("type", "")) not in kinds:
                raise InvalidRequest(
                    f"{label} of type {kind!r} cannot be rendered in tiles ({_one_of(kinds)})"
                )
    _check_plugins(elements)
    tags = [element.tag for element in elements]
    if "sensor" not in tags:
        raise InvalidRequest("the scene has no sensor (camera)", 'add <sensor type="perspective"/>')
    if (count := tags.count("integrator")) > 1:
        raise InvalidRequest(f"the scene has {count} integrators instead of one", "remove the others")


class _SceneParser:
    """Parses ``scene.xml`` and its includes, expanding parameters and resolving file names to safe absolute paths.

    We expand parameters (``$name``) ourselves, so that Mitsuba loads exactly what was validated.

    Args:
        root: the extracted bundle.

    Attributes:
        output_dir: the directory for the rewritten documents, which Mitsuba loads instead of the originals.
        trees: the parsed documents, by their path in ``output_dir``.
        elements: the elements of all documents, in Mitsuba's load order.
    """

    def __init__(self, root: Path) -> None:
        self.output_dir = root.with_name(f"{root.name}-fitted")
        self.trees: dict[Path, ET.Element] = {}
        self.elements: list[ET.Element] = []
        self._root = root
        self._parameters = Parameters()
        self.read(ROOT_NAME)

    def find(self, tag: str) -> list[ET.Element]:
        """Return the elements with this tag."""
        return [element for element in self.elements if element.tag == tag]

    def read(self, name: str, depth: int = 0) -> Path:
        """Parse and validate a document and, recursively, its includes.

        Returns:
            The path to which the caller must write the document for Mitsuba.
        """
        source = self._root / name
        target = self.output_dir / name
        if target in self.trees:
            return target
        if depth > MAX_INCLUDE_DEPTH:
            raise InvalidRequest(f"the scene's includes are nested deeper than {MAX_INCLUDE_DEPTH}")
        tree = self.trees[target] = _parse(source)
        # Use document order, like Mitsuba: a <default> applies to all later elements and the files they include.
        for element in tree.iter():
            self.elements.append(element)
            for attribute, value in element.attrib.items():
                element.set(attribute, self._parameters.expand(source, value))
            if element.tag == "path":
                raise InvalidRequest("the scene adds a search path; use paths relative to the scene")
            if element.tag == "default":
                self._parameters.values.setdefault(element.get("name", ""), element.get("value", ""))
            elif (key := filename_attribute(element)) is not None:
                file = _resolve_inside(self._root, source, element.get(key, ""))
                if element.tag == "include":
                    file = self.read(str(file.relative_to(self._root)), depth + 1)
                element.set(key, str(file))
        return target


class Parameters:
    """Scene parameters, which ``<default>`` defines and ``$name`` references."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        # In characters. Without a budget, nested parameters could expand exponentially.
        self._expansion_budget = MAX_XML_BYTES

    def expand(self, source: Path, text: str) -> str:
        """Substitute the parameters in an attribute value of the document `source`."""
        if "$" not in text:
            return text
        # Longest name first, so that $sample does not match inside $samples.
        for name in sorted(self.values, key=len, reverse=True):
            self._expansion_budget -= text.count(f"${name}") * len(self.values[name])
            if self._expansion_budget < 0:
                raise InvalidRequest(f"the parameters of {source.name} are longer than {MAX_XML_BYTES} bytes")
            text = text.replace(f"${name}", self.values[name])
        if undefined := REFERENCE.search(text):
            raise InvalidRequest(
                f"the scene uses a parameter that has no <default>: {text[:80]!r}",
                f"set it with -D {undefined[1][:80]}=VALUE" if undefined[1] else "",
            )
        return text


def _parse(path: Path) -> ET.Element:
    if path.stat().st_size > MAX_XML_BYTES:
        raise InvalidRequest(f"{path.name} is larger than {MAX_XML_BYTES} bytes")
    try:
        tree = ET.fromstring(path.read_bytes(), ET.XMLParser(target=_Builder()))
    except (ET.ParseError, ValueError, LookupError) as error:
        raise InvalidRequest(f"{path.name} is not well-formed XML: {error}") from error
    if tree.tag != "scene":
        raise InvalidRequest(f"{path.name} is not a Mitsuba scene: its root element is <{tree.tag}>")
    return tree


class _Builder(ET.TreeBuilder):
    def doctype(self, name: str, pubid: str | None, system: str | None) -> None:
        # Scenes need no DTD, and allowing one would enable entity expansion attacks.
        raise InvalidRequest("the scene declares a document type")


def filename_attribute(element: ET.Element) -> str | None:
    """Return the name of the attribute that holds an element's file reference, if any."""
    if "filename" in element.attrib:
        return "filename"
    if element.tag == "string" and element.get("name", "").endswith("filename"):
        return "value"
    return None


def _resolve_inside(root: Path, document: Path, name: str) -> Path:
    if not name or "\0" in name or len(name.encode()) > MAX_NAME_BYTES:
        raise InvalidRequest(f"{document.name} references an invalid path: {name[:80]!r}")
    target = (root / name).resolve()
    if not target.is_relative_to(root):
        raise InvalidRequest(f"{document.name} references a file outside the bundle: {name!r}")
    if not is_file(target):
        raise InvalidRequest(f"{document.name} references a file that is not in the bundle: {name!r}")
    return target


def _check_plugins(elements: Sequence[ET.Element]) -> None:
    shipped = _shipped_plugins()
    for element in elements:
        kind = element.get("type")
        if kind is not None and kind not in shipped:
            matches = difflib.get_close_matches(kind[:80].casefold(), shipped, n=1)
            raise InvalidRequest(
                f"the installed Mitsuba has no plugin for <{element.tag} type={kind[:80]!r}>",
                f'type="{matches[0]}"' if matches else "",
            )
        # Mitsuba interpolates the material name into a data file path.
        if element.get("name") == "material" and set(element.get("value", "")) & set("/\\"):
            raise InvalidRequest(f"a material name must not be a path: {element.get('value', '')[:80]!r}")


@functools.cache
def _shipped_plugins() -> frozenset[str]:
    """Return the installed Mitsuba plugins that a scene may use."""
    # Locate the package without importing it. importlib.util.find_spec loses the location once it is imported.
    spec = PathFinder.find_spec("mitsuba")
    roots = spec.submodule_search_locations if spec is not None else None
    files = [file for root in roots or () for file in Path(root, "plugins").glob("*.*")]
    if not files:
        raise RaftdError("the renderer is not installed on this node: no Mitsuba plugins found")
    return frozenset(file.stem for file in files) - _UNSAFE_PLUGINS


def _fit_sensor(sensor: ET.Element, width: int, height: int) -> None:
    for child in list(sensor):
        if child.tag in ("film", "sampler"):
            sensor.remove(child)
    film = ET.SubElement(sensor, "film", type="hdrfilm")
    ET.SubElement(film, "integer", name="width", value=str(width))
    ET.SubElement(film, "integer", name="height", value=str(height))
    ET.SubElement(film, "string", name="pixel_format", value="rgb")
    ET.SubElement(film, "string", name="component_format", value="float32")
    ET.SubElement(film, "rfilter", type="box")
    ET.SubElement(sensor, "sampler", type="independent")


def _fit_integrator(integrator: ET.Element, block_size: int) -> None:
    for child in list(integrator):
        if child.get("name") in _NONDETERMINISTIC:
            integrator.remove(child)
    ET.SubElement(integrator, "integer", name="block_size", value=str(block_size))


def _one_of(kinds: frozenset[str]) -> str:
    return "use one of " + ", ".join(sorted(kinds))
