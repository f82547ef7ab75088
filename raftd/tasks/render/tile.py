"""One tile: how Mitsuba renders it, and the format of the result.

The format, version 1; integers are unsigned, 32 bits, little-endian. ``raftctl.commands.render.picture`` reads it:

======  ====  ==========================================================================
offset  size  field
======  ====  ==========================================================================
0       8     ``RAFTTILE``
8       4     version of the format, 1
12      8     width and height of the frame, in pixels
20      8     number of tiles of the frame, and the number of this one
28      16    x, y, width and height of this tile in the frame, in pixels
44      32    digest of the frame: equal for tiles that belong to one picture
76      ...   width * height pixels, row by row: linear red, green, blue as float32
======  ====  ==========================================================================

It contains no time and no node name, so equal requests produce equal bytes. The length of a tile follows from its
header, so a file of several tiles is their concatenation.

The pixels depend only on the request, because of these settings:

- Blocks have a fixed size. Mitsuba cuts a crop into blocks and seeds each block by its number. By default their size
  would depend on the number of threads.
- A box filter: no pixel depends on pixels outside of its tile.
- The independent sampler, with a new seed for every render: no tile influences the next one.

The bytes are equal between processes with the same version of Mitsuba and the same type of CPU. Mitsuba's ray tracing
kernel uses the widest vector instructions of the CPU.

Mitsuba is imported when the first scene is loaded, not with this module, so a slot that renders nothing does not pay
for it.
"""

from __future__ import annotations

import array
import functools
import struct
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Protocol

from raftd.errors import InvalidRequest, RaftdError
from raftd.tasks.render import INSTALL, bundle, scene
from raftd.tasks.render.frame import FrameSpec, TileRect, TileRequest, parse_args

MAGIC: Final = b"RAFTTILE"
FORMAT_VERSION: Final = 1
HEADER: Final = struct.Struct("<8s9I32s")

SCENE_CACHE_SIZE: Final = 2
"""How many scenes a slot keeps in memory. It usually renders tiles of one frame, and sometimes of two in turn."""

UnpackBundle = Callable[[str], Path]
"""Unpacks the bundle with this BLAKE3 into a new directory and returns the directory."""

VARIANT: Final = "scalar_rgb"
BLOCK_SIZE_PIXELS: Final = 16
CHANNELS: Final = 3

_RENDERING_THREADS: Final = 0
"""The argument of ``drjit.set_thread_count`` while a slot renders: only the calling thread works.

The node decides how many slots share its CPUs, so a slot must not use more. Some versions of Mitsuba count the calling
thread, others do not. With 0, no version starts a helper thread.
"""

_LOADING_THREADS: Final = 2
"""Threads while a scene is loaded. Mitsuba then needs a helper thread, see ``_image_reader_thread``.

This is the smallest number with which every version of Mitsuba has one.
"""

_IMPORT_HINT: Final = "on Debian and Ubuntu, install the package libatomic1, which Mitsuba needs"
"""What to do if Mitsuba is installed but cannot be loaded."""


class RenderContext(Protocol):
    """The part of a task's context that rendering uses."""

    def input(self, digest: str, /) -> Path:
        """Return a local file with the content of a blob. The digest is the blob's BLAKE3 (64 hex digits)."""
        ...

    @property
    def workdir(self) -> Path:
        """A private directory, removed when the attempt ends."""
        ...


def run(ctx: RenderContext, args: Sequence[str]) -> bytes:
    """Render one tile. Return it in the format that the docstring of this module describes.

    Raises:
        InvalidArguments: the arguments are invalid (the check at submission refuses them earlier).
        InvalidRequest: the scene bundle is invalid.
    """
    request = parse_args(args)

    def unpack(digest: str) -> Path:
        return bundle.unpack(ctx.input(digest), ctx.workdir / "scene")

    return _renderer().render(request, unpack)


@functools.cache
def _renderer() -> TileRenderer:
    return TileRenderer()


class TileRenderer:
    """Renders tiles, and keeps the scenes of the last frames in memory. Each process has one renderer."""

    def __init__(self) -> None:
        self._scenes: OrderedDict[tuple[str, int, int, int], LoadedScene] = OrderedDict()

    def render(self, request: TileRequest, unpack: UnpackBundle) -> bytes:
        """Render a tile.

        Args:
            request: the tile and its frame.
            unpack: called only for a scene bundle that is not in memory.

        Returns:
            The tile, in the format of this module: the same bytes for the same request, whatever was rendered before.

        Raises:
            InvalidRequest: the user's scene is invalid.
        """
        pixels = self._scene(request.frame, unpack).render(request.rect, request.frame.samples, request.seed)
        return encode(request, pixels)

    def _scene(self, frame: FrameSpec, unpack: UnpackBundle) -> LoadedScene:
        key = (frame.scene, frame.seed, frame.width, frame.height)
        if key not in self._scenes:
            self._scenes[key] = _load(frame, unpack)
        self._scenes.move_to_end(key)
        while len(self._scenes) > SCENE_CACHE_SIZE:
            self._scenes.popitem(last=False)
        return self._scenes[key]


def encode(request: TileRequest, pixels: bytes) -> bytes:
    """Return a tile's header followed by its pixels."""
    frame, rect = request.frame, request.rect
    header = HEADER.pack(
        MAGIC,
        FORMAT_VERSION,
        frame.width,
        frame.height,
        frame.tile_count,
        request.tile,
        rect.x,
        rect.y,
        rect.width,
        rect.height,
        frame.digest(),
    )
    return header + pixels


def _load(frame: FrameSpec, unpack: UnpackBundle) -> LoadedScene:
    if frame.scene_digest is None:
        return load_spheres(frame)
    directory = unpack(frame.scene_digest)
    return load_xml(bundle.prepare(directory, frame.width, frame.height, BLOCK_SIZE_PIXELS))


class LoadedScene:
    """A scene in memory, which renders crops of a frame. Not thread-safe."""

    def __init__(self, mitsuba_scene: Any) -> None:
        self._scene = mitsuba_scene
        self._sensor = mitsuba_scene.sensors()[0]
        self._parameters = _mitsuba().traverse(self._sensor)

    def render(self, rect: TileRect, samples: int, seed: int) -> bytes:
        """Render a crop.

        Returns:
            Linear RGB, three little-endian float32 per pixel, row by row from the top left.

        Raises:
            InvalidRequest: the scene's integrator or film does not produce three channels.
        """
        self._parameters["film.crop_offset"] = [rect.x, rect.y]
        self._parameters["film.crop_size"] = [rect.width, rect.height]
        self._parameters.update()
        image = _mitsuba().render(self._scene, sensor=self._sensor, spp=samples, seed=seed)
        if tuple(image.shape) != (rect.height, rect.width, CHANNELS):
            raise InvalidRequest(
                f"the scene renders an image of shape {tuple(image.shape)}, not one with three channels"
            )
        values = array.array("f", image.array)
        if sys.byteorder == "big":
            values.byteswap()
        return values.tobytes()


def load_spheres(frame: FrameSpec) -> LoadedScene:
    """Load the built-in scene for a frame of this size and seed."""
    mi = _mitsuba()
    look_at = mi.ScalarTransform4f().look_at(
        origin=list(scene.CAMERA_ORIGIN), target=list(scene.CAMERA_TARGET), up=[0, 1, 0]
    )
    camera = scene.camera_dict(look_at) | {
        "film": {
            "type": "hdrfilm",
            "width": frame.width,
            "height": frame.height,
            "rfilter": {"type": "box"},
            "pixel_format": "rgb",
            "component_format": "float32",
        },
        "sampler": {"type": "independent"},
    }
    integrator = {"type": "path", "max_depth": scene.MAX_DEPTH, "block_size": BLOCK_SIZE_PIXELS}
    sky = {"type": "envmap", "bitmap": _sky_bitmap()}
    description = scene.scene_dict(frame.seed) | {"integrator": integrator, "sky": sky, "camera": camera}
    return LoadedScene(mi.load_dict(description, parallel=False))


def load_xml(prepared: Path) -> LoadedScene:
    """Load a user's scene that ``bundle.prepare`` has checked and adapted to the size of the picture.

    Raises:
        InvalidRequest: Mitsuba refuses it; the message contains Mitsuba's error.
    """
    mi = _mitsuba()
    try:
        with _image_reader_thread():
            return LoadedScene(mi.load_file(str(prepared), parallel=False))
    except RuntimeError as error:
        # Leave out the temporary directory of this node.
        reason = str(error).replace(f"{prepared.parent.parent}/", "")
        raise InvalidRequest(f"the scene does not load: {reason}") from error


@functools.cache
def _mitsuba() -> Any:
    try:
        import drjit
        import mitsuba
    except ImportError as error:
        hint = INSTALL if isinstance(error, ModuleNotFoundError) else _IMPORT_HINT
        raise RaftdError(f"the renderer does not load on this node: {error}", try_=hint) from error
    mitsuba.set_variant(VARIANT)
    drjit.set_thread_count(_RENDERING_THREADS)
    # The first scene of a process determines how many threads build the ray tracing structure of all later scenes. A
    # slot may use only one (``_RENDERING_THREADS``). So create an empty scene now, while there is only one thread.
    # ``load_xml`` cannot create the first scene, because it loads scenes with a helper thread.
    mitsuba.load_dict({"type": "scene"}, parallel=False)
    return mitsuba


@contextmanager
def _image_reader_thread() -> Iterator[None]:
    """Give Mitsuba a helper thread, which it needs to read OpenEXR files.

    Its OpenEXR reader passes the decoding to a helper thread and waits for it. Without a helper thread it waits
    forever: a scene with one EXR texture would block its slot.
    """
    import drjit

    drjit.set_thread_count(_LOADING_THREADS)
    try:
        yield
    finally:
        drjit.set_thread_count(_RENDERING_THREADS)


def _sky_bitmap() -> Any:
    mi = _mitsuba()
    rows = [array.array("f", scene.sky_row(row)) for row in range(scene.SKY_HEIGHT)]
    if sys.byteorder == "big":
        for row in rows:
            row.byteswap()
    # PFM is the simplest format: a line of text, then the floats, with the bottom row first.
    header = f"PF\n{scene.SKY_WIDTH} {scene.SKY_HEIGHT}\n-1.0\n".encode()
    stream = mi.MemoryStream()
    stream.write(header + b"".join(row.tobytes() for row in reversed(rows)))
    stream.seek(0)
    return mi.Bitmap(stream, mi.Bitmap.FileFormat.PFM)
