"""Scene bundles: zip archives of a scene's XML and every file that it references.

References are rewritten to archive names (``files/<digest>-<name>``), so local paths are neither needed nor disclosed.
Archives are reproducible (sorted, uncompressed, with fixed timestamps), so the same scene always yields the same blob.

Nodes accept no search paths or references to films and samplers, so these are resolved here.
"""

from __future__ import annotations

import hashlib
import io
import re
import tempfile
import xml.etree.ElementTree as ET
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from raftctl.base.temp_files import temp_dir_errors
from raftctl.cli.input_files import read_file
from raftd.base.paths import is_dir, is_file
from raftd.errors import InvalidRequest
from raftd.render import bundle
from raftd.render.bundle import DATA_SUFFIXES, MAX_UNPACKED_BYTES, MAX_XML_BYTES, filename_attribute

ROOT_NAME: Final = "scene.xml"
MAX_SEARCH_PATHS: Final = 100
_EPOCH: Final = (1980, 1, 1, 0, 0, 0)
_UNSAFE_CHARS = re.compile(r"[^A-Za-z0-9._-]+")
_SearchPath = tuple[Path, ...]


class BundleError(ValueError):
    """A scene cannot be bundled. The message identifies the offending file or XML line.

    Attributes:
        hint: how to correct a mistake that Mitsuba would reject too. Empty if Mitsuba may render the scene.
        elements: the scene's elements, if it could be parsed.
    """

    def __init__(self, message: str, hint: str = "", elements: Sequence[ET.Element] = ()) -> None:
        super().__init__(message)
        self.hint = hint
        self.elements = elements


def make_bundle(scene: Path, parameters: Mapping[str, str] | None = None) -> bytes:
    """Pack a scene into a bundle.

    Args:
        scene: the XML file. See `_Packer` for how its references are resolved.
        parameters: values for the scene's ``$name`` references. They override any ``<default>``.

    Returns:
        The zip archive. Submit its BLAKE3 digest as ``--scene blob:DIGEST``.

    Raises:
        BundleError: the XML is invalid, a file is missing, or a parameter is unknown.
        OSError: a file cannot be read.
    """
    try:
        return _build_zip(_Packer(scene, parameters or {}).pack())
    except InvalidRequest as error:
        raise BundleError(f"{scene}: {error.message}", error.hint) from None
    except RecursionError:
        raise BundleError(f"{scene}: its elements are nested too deeply") from None


def _set_parameters(tree: ET.Element, parameters: Mapping[str, str]) -> None:
    """Define parameters at the top of a document, where they take precedence over any later ``<default>``."""
    tree[:0] = [ET.Element("default", name=name, value=value) for name, value in parameters.items()]


def _uses_parameter(element: ET.Element, name: str) -> bool:
    """Return whether an element declares or references a parameter."""
    if element.tag == "default" and element.get("name") == name:
        return True
    return any(re.search(rf"\${re.escape(name)}(?![A-Za-z0-9])", value) for value in element.attrib.values())


def _list_parameters(elements: Sequence[ET.Element]) -> list[str]:
    """Return the sorted names of the parameters that the elements declare or reference."""
    declared = {element.get("name", "") for element in elements if element.tag == "default"} - {""}
    values = " ".join(value for element in elements for value in element.attrib.values())
    # If spp is declared, $spp_low refers to it.
    undeclared = {name for name in bundle.REFERENCE.findall(values) if not name.startswith(tuple(declared))}
    return sorted(declared | undeclared - {""})


def read_bundle(data: bytes) -> list[ET.Element]:
    """Validate a bundle as a node would, and return its scene elements with parameters substituted.

    Raises:
        BundleError: a node would reject the bundle.
    """
    elements = []
    with temp_dir_errors(), tempfile.TemporaryDirectory(prefix="raftctl-scene-") as scratch:
        try:
            elements = bundle.read_scene(bundle.unpack(io.BytesIO(data), Path(scratch, "scene")))
            bundle.check_scene(elements)
        except InvalidRequest as error:
            raise BundleError(error.message, error.hint, elements) from None
    return elements


def read_frame_settings(elements: Sequence[ET.Element]) -> dict[str, int]:
    """Return whichever of ``width``, ``height`` and ``samples`` the scene's first sensor defines."""
    sensor = next(element for element in elements if element.tag == "sensor")
    xpaths = {"width": "film/*[@name='width']", "height": "film/*[@name='height']"}
    xpaths["samples"] = "sampler/*[@name='sample_count']"
    settings = {}
    for name, xpath in xpaths.items():
        element = sensor.find(xpath)
        value = "" if element is None else element.get("value", "")
        if value.isdecimal() and len(value) < 20 and int(value):
            settings[name] = int(value)
    return settings


class _Packer:
    """Reads a scene and its includes, and rewrites them for a bundle.

    Names resolve as in Mitsuba 3.9. A ``<path>`` is prepended to the search path until its document ends, and a
    document's directory is prepended during each of its includes. Plugins open their files (``<string>``) only after
    parsing, so they see the root document's final search path.
    """

    def __init__(self, scene: Path, overrides: Mapping[str, str]) -> None:
        self._scene = scene
        self._parameters = bundle.Parameters()
        self._objects: dict[str, ET.Element] = {}  # films and samplers by id
        # Also a cache: without one, 15 files that each include the next ten times would take years.
        self._includes: dict[tuple[Path, _SearchPath], ET.Element] = {}
        # Each element that names a file, with its document and search path. An include follows its contents.
        self._references: list[tuple[ET.Element, str, Path, _SearchPath]] = []
        self._root = _parse(scene)
        elements = list(self._root.iter())  # without the overrides
        _set_parameters(self._root, overrides)
        self._final_paths = self._scan(self._root, scene, (), depth=0)
        elements += [element for tree in self._includes.values() for element in tree.iter()]
        for name in overrides:
            if not any(_uses_parameter(element, name) for element in elements):
                names = ", ".join(_list_parameters(elements))
                hint = (
                    f"use one of its parameters: {names}" if names else "omit -D; the scene has no parameters"
                )
                raise BundleError(f"{scene}: has no parameter {name}", hint)

    def pack(self) -> dict[str, bytes]:
        """Return the bundle's files by archive name."""
        files = {}
        for element, attribute, document, paths in self._references:
            search_path = self._final_paths if element.tag == "string" else paths
            source = self._resolve(element, attribute, document, search_path)
            if source.suffix.casefold() not in DATA_SUFFIXES:
                raise BundleError(
                    f"{document}: {source.name} is not scene data (allowed: {' '.join(sorted(DATA_SUFFIXES))})"
                )
            if element.tag == "include":
                content = self._rewrite(self._includes[source, paths])
            else:
                content = read_file(source, max_bytes=MAX_UNPACKED_BYTES)
            name = _archive_name(source, content)
            files[name] = content
            element.set(attribute, name)
        return files | {ROOT_NAME: self._rewrite(self._root)}

    def _scan(self, tree: ET.Element, document: Path, paths: _SearchPath, depth: int) -> _SearchPath:
        """Collect a document's parameters, objects and file references, and return its final search path."""
        if depth > bundle.MAX_INCLUDE_DEPTH:
            raise BundleError(
                f"{document}: includes nested over {bundle.MAX_INCLUDE_DEPTH} deep; does a file include itself?",
                "remove the circular <include>",
            )
        if len(self._includes) > bundle.MAX_FILES:
            raise BundleError(f"{self._scene}: includes more than {bundle.MAX_FILES} files")
        for element in tree.iter():
            if element.tag == "default":
                self._parameters.values.setdefault(self._get(element, "name"), self._get(element, "value"))
            elif element.tag == "path":
                if len(paths) >= MAX_SEARCH_PATHS:
                    raise BundleError(f"{document}: more than {MAX_SEARCH_PATHS} search paths")
                paths = (self._resolve(element, "value", document, (document.parent, *paths)), *paths)
            elif element.tag in ("film", "sampler"):
                self._objects[self._get(element, "id")] = element
            elif element.tag == "alias" and (target := self._get(element, "id")) in self._objects:
                self._objects[self._get(element, "as")] = self._objects[target]
            elif element.tag == "include":
                inner_paths = (document.parent, *paths)
                source = self._resolve(element, "filename", document, inner_paths)
                if (source, inner_paths) not in self._includes:
                    self._scan(included := _parse(source), source, inner_paths, depth + 1)
                    self._includes[source, inner_paths] = included
                self._references.append((element, "filename", document, inner_paths))
            elif attribute := filename_attribute(element):
                self._references.append((element, attribute, document, paths))
        return paths

    def _get(self, element: ET.Element, attribute: str) -> str:
        return self._parameters.expand(self._scene, element.get(attribute, ""))

    def _resolve(self, element: ET.Element, attribute: str, document: Path, paths: _SearchPath) -> Path:
        name = self._get(element, attribute)
        kind, matches = ("directory", is_dir) if element.tag == "path" else ("file", is_file)
        for directory in (*paths, self._scene.parent, Path(), document.parent):
            if matches(directory / name):
                return directory / name
        raise BundleError(f"{document}: {kind} not found: {name}", "give its path relative to the scene")

    def _rewrite(self, tree: ET.Element) -> bytes:
        """Serialize a document without the constructs that nodes reject."""
        tree[:] = [element for element in tree if element.tag != "path"]
        for sensor in tree.findall("sensor"):
            for index, child in enumerate(sensor):
                if child.tag == "ref":
                    # The duplicate id is harmless, because nodes replace inline films and samplers.
                    sensor[index] = self._objects.get(self._get(child, "id"), child)
        return bytes(ET.tostring(tree, encoding="utf-8", xml_declaration=True))


def _parse(document: Path) -> ET.Element:
    try:
        tree = ET.fromstring(read_file(document, max_bytes=MAX_XML_BYTES))
    except (ET.ParseError, ValueError, LookupError) as error:
        raise BundleError(f"{document}: not well-formed XML: {error}", "correct the XML") from error
    if tree.tag != "scene":
        raise BundleError(f"{document}: not a Mitsuba scene: its root element is <{tree.tag}>", "use <scene>")
    return tree


def _archive_name(source: Path, content: bytes) -> str:
    digest = hashlib.sha256(content).hexdigest()[:16]
    # Keep the suffix, from which the renderer detects the format.
    return f"files/{digest}-{_UNSAFE_CHARS.sub('_', source.name)}"


def _build_zip(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    # Store files uncompressed, because compressed output varies between zlib versions.
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for name in sorted(files):
            entry = zipfile.ZipInfo(name, _EPOCH)
            entry.create_system = 3
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, files[name])
    return buffer.getvalue()
