"""Scene bundles: zip archives of a scene's XML and every file that it references.

References are rewritten to archive names (``files/<digest>-<name>``), so local paths are neither needed nor disclosed.
Archives are reproducible (sorted, uncompressed, with fixed timestamps), so the same scene always yields the same blob.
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
from types import MappingProxyType
from typing import Final

from raftctl.cli.input_files import read_file
from raftd.errors import InvalidRequest
from raftd.tasks.render import bundle
from raftd.tasks.render.bundle import DATA_SUFFIXES, MAX_UNPACKED_BYTES, MAX_XML_BYTES, filename_attribute

ROOT_NAME: Final = "scene.xml"
MAX_INCLUDE_DEPTH: Final = 15
_NO_PARAMETERS: Final[Mapping[str, str]] = MappingProxyType({})
_EPOCH: Final = (1980, 1, 1, 0, 0, 0)
_UNSAFE_CHARS = re.compile(r"[^A-Za-z0-9._-]+")


class BundleError(ValueError):
    """A scene cannot be bundled. The message identifies the offending file or XML line.

    Attributes:
        elements: the scene's elements, if it could be parsed.
    """

    def __init__(self, message: str, elements: Sequence[ET.Element] = ()) -> None:
        super().__init__(message)
        self.elements = elements


def make_bundle(scene: Path, parameters: Mapping[str, str] = _NO_PARAMETERS) -> bytes:
    """Pack a scene into a bundle.

    Args:
        scene: the XML file. References resolve relative to it, as in Mitsuba, then relative to the referencing file.
        parameters: overrides for the scene's ``<default>`` values.

    Returns:
        The zip archive. Submit its BLAKE3 digest as ``--scene blob:DIGEST``.

    Raises:
        BundleError: the XML is invalid, a file is missing, a file name contains a parameter (``$name``), or one of the
            `parameters` is unknown.
        OSError: a file cannot be read.
    """
    files: dict[str, bytes] = {}
    try:
        files[ROOT_NAME] = _pack_document(scene, scene.parent, files, {}, depth=0, parameters=parameters)
    except RecursionError:
        raise BundleError(f"{scene}: its elements are nested too deeply") from None
    return _build_zip(files)


def _set_parameters(tree: ET.Element, parameters: Mapping[str, str], document: Path) -> None:
    """Override the values of the matching ``<default>`` elements."""
    for name, value in parameters.items():
        defaults = [node for node in tree.iter("default") if node.get("name") == name]
        if not defaults:
            raise BundleError(
                f'{document}: has no parameter {name}; it needs <default name="{name}" value="..."/>'
            )
        for element in defaults:
            element.set("value", value)


def read_bundle(data: bytes) -> list[ET.Element]:
    """Validate a bundle as a node would, and return its scene elements with parameters substituted.

    Raises:
        BundleError: a node would reject the bundle.
    """
    elements = []
    with tempfile.TemporaryDirectory(prefix="raftctl-scene-") as scratch:
        try:
            elements = bundle.read_scene(bundle.unpack(io.BytesIO(data), Path(scratch, "scene")))
            bundle.check_scene(elements)
        except InvalidRequest as error:
            raise BundleError(error.message + (error.hint and f" ({error.hint})"), elements) from None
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


def _pack_document(
    document: Path,
    root: Path,
    files: dict[str, bytes],
    include_cache: dict[Path, bytes],
    depth: int,
    parameters: Mapping[str, str] = _NO_PARAMETERS,
) -> bytes:
    """Add every file that a document references to `files`, and return the XML rewritten to use archive names.

    `include_cache` prevents exponential blowup: 15 files that each include the next ten times would take years.
    """
    if depth > MAX_INCLUDE_DEPTH:
        raise BundleError(
            f"{document}: includes nested over {MAX_INCLUDE_DEPTH} deep; does a file include itself?"
        )
    try:
        tree = ET.fromstring(read_file(document, max_bytes=MAX_XML_BYTES))
    except (ET.ParseError, ValueError, LookupError) as error:
        raise BundleError(f"{document}: not well-formed XML: {error}") from error
    if tree.tag != "scene":
        raise BundleError(f"{document}: not a Mitsuba scene: its root element is <{tree.tag}>")
    _set_parameters(tree, parameters, document)
    for element in tree.iter():
        if element.tag == "path":
            raise BundleError(f"{document}: search paths (<path>) are not supported; use relative paths")
        attribute = filename_attribute(element)
        if attribute is None:
            continue
        source = _resolve_file(element.get(attribute, ""), document, root)
        if element.tag != "include":
            content = read_file(source, max_bytes=MAX_UNPACKED_BYTES)
        elif not (content := include_cache.get(source, b"")):
            content = include_cache[source] = _pack_document(source, root, files, include_cache, depth + 1)
        name = _archive_name(source, content)
        if Path(name).suffix.casefold() not in DATA_SUFFIXES:
            raise BundleError(
                f"{document}: {source.name} is not scene data (allowed: {' '.join(sorted(DATA_SUFFIXES))})"
            )
        files[name] = content
        element.set(attribute, name)
    rewritten: bytes = ET.tostring(tree, encoding="utf-8", xml_declaration=True)
    return rewritten


def _resolve_file(name: str, document: Path, root: Path) -> Path:
    if not name or "$" in name:
        raise BundleError(f"{document}: invalid file name {name!r}: expected a path without parameters")
    for directory in (root, document.parent):
        candidate = directory / name
        if candidate.is_file():
            return candidate
    raise BundleError(f"{document}: file not found: {name}")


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
