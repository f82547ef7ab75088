"""Packs a user's scene into one blob: a zip of the XML file and all files that it names.

The names are replaced by names in the zip (``files/<digest>-<name>``), so that paths on this machine do not matter and
are not sent. The zip depends only on the contents of the files (sorted, without compression, with a fixed time), so
that the same scene is always the same blob.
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
    """The scene cannot be packed. The message names the file or the line of XML that is the reason.

    Attributes:
        elements: those of the scene, if it could be read.
    """

    def __init__(self, message: str, elements: Sequence[ET.Element] = ()) -> None:
        super().__init__(message)
        self.elements = elements


def make_bundle(scene: Path, parameters: Mapping[str, str] = _NO_PARAMETERS) -> bytes:
    """Pack a scene.

    Args:
        scene: the XML file. Files are searched relative to it, as in Mitsuba, then beside the file that names them.
        parameters: values that replace the ``<default>`` values in `scene`.

    Returns:
        The zip. Its BLAKE3 is the digest to submit as ``--scene blob:DIGEST``.

    Raises:
        BundleError: the XML is not valid, a file is missing, the name of a file contains a parameter (``$name``), or
            the scene does not have one of the `parameters`.
        OSError: a file cannot be read.
    """
    files: dict[str, bytes] = {}
    try:
        files[ROOT_NAME] = _pack_document(scene, scene.parent, files, {}, depth=0, parameters=parameters)
    except RecursionError:
        raise BundleError(f"{scene}: its elements are nested too deeply") from None
    return _build_zip(files)


def _set_parameters(tree: ET.Element, parameters: Mapping[str, str], document: Path) -> None:
    """Replace the values of the ``<default>`` elements with these names."""
    for name, value in parameters.items():
        defaults = [node for node in tree.iter("default") if node.get("name") == name]
        if not defaults:
            raise BundleError(
                f'{document}: has no parameter {name}; it needs <default name="{name}" value="..."/>'
            )
        for element in defaults:
            element.set("value", value)


def read_bundle(data: bytes) -> list[ET.Element]:
    """Check a bundle as a node does, and return the elements of its scene, with the values of their parameters.

    Raises:
        BundleError: a node would refuse it.
    """
    elements = []
    with tempfile.TemporaryDirectory(prefix="raftctl-scene-") as scratch:
        try:
            elements = bundle.read_scene(bundle.unpack(io.BytesIO(data), Path(scratch, "scene")))
            bundle.check_scene(elements)
        except InvalidRequest as error:
            raise BundleError(error.message + (error.try_ and f" ({error.try_})"), elements) from None
    return elements


def read_frame_settings(elements: Sequence[ET.Element]) -> dict[str, int]:
    """Return the ``width``, ``height`` and ``samples`` of the first camera of a scene, as far as it sets them."""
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
    """Put every file that an XML file names into the dictionary `files`.

    Return the XML. In it, the names inside the bundle replace the paths on this machine.

    Args:
        included: the results for files that were included before. Otherwise 15 files that each include the next one
            ten times would take years.
    """
    if depth > MAX_INCLUDE_DEPTH:
        raise BundleError(
            f"{document}: includes are nested more than {MAX_INCLUDE_DEPTH} deep; does a file include itself?"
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
            raise BundleError(
                f"{document}: search paths (<path>) are not supported; name files relative to the scene"
            )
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
                f"{document}: names {source.name}, which is not scene data "
                f"(allowed: {' '.join(sorted(DATA_SUFFIXES))})"
            )
        files[name] = content
        element.set(attribute, name)
    rewritten: bytes = ET.tostring(tree, encoding="utf-8", xml_declaration=True)
    return rewritten


def _resolve_file(name: str, document: Path, root: Path) -> Path:
    if not name or "$" in name:
        raise BundleError(
            f"{document}: {name!r} cannot be used as a file name: only a path without parameters is supported"
        )
    for directory in (root, document.parent):
        candidate = directory / name
        if candidate.is_file():
            return candidate
    raise BundleError(f"{document}: names a file that does not exist: {name}")


def _archive_name(source: Path, content: bytes) -> str:
    digest = hashlib.sha256(content).hexdigest()[:16]
    # Keep the suffix: the renderer detects the format by it.
    return f"files/{digest}-{_UNSAFE_CHARS.sub('_', source.name)}"


def _build_zip(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    # Do not compress the files: compressed bytes depend on the version of zlib.
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for name in sorted(files):
            entry = zipfile.ZipInfo(name, _EPOCH)
            entry.create_system = 3
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, files[name])
    return buffer.getvalue()
