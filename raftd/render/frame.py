"""Frame geometry, tiling and argument parsing for ``render-tile``.

The leader runs this code for every submitted tile, so it uses no Mitsuba, files or clocks, and imports little.

Argument syntax::

    N [--width W] [--height H] [--samples S] [--tiles 8x8] [--seed K] [--scene spheres|blob:DIGEST]

Tiles are numbered from 0 in row-major order. Column ``c`` starts at pixel ``c * width // tiles_x``, and likewise for
rows, so the tiles partition the frame and differ in size by at most one pixel per dimension.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftd.errors import InvalidArguments

DEFAULT_WIDTH: Final = 400
DEFAULT_HEIGHT: Final = 225
DEFAULT_TILES: Final = 8
DEFAULT_SAMPLES: Final = 256
DEFAULT_SEED: Final = 1
SPHERES: Final = "spheres"

MAX_SIDE_PIXELS: Final = 16_384
MAX_SAMPLES: Final = 65_536
MAX_SEED: Final = 2**32 - 1
MAX_TILE_COUNT: Final = 65_536
MAX_TILE_PIXELS: Final = 2048 * 2048
"""4 Mi pixels, or 48 MiB. A tile is a single blob, and rendering holds several copies of it in memory."""

_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")
_GRID = re.compile(r"([0-9]{1,6})[xX]([0-9]{1,6})")
_BLOB = re.compile(r"blob:([0-9a-f]{64})")


@dataclass(frozen=True, slots=True)
class TileRect:
    """A crop of the frame, in pixels; the origin is the top left corner."""

    x: int
    y: int
    width: int
    height: int


@dataclass(frozen=True, slots=True)
class FrameSpec:
    """Everything that determines a frame's pixels.

    Attributes:
        width, height: the size in pixels.
        tiles_x, tiles_y: the number of tile columns and rows, at most ``width`` and ``height``.
        samples: camera rays per pixel.
        seed: seeds the random spheres and each tile's sampler.
        scene: ``spheres``, or ``blob:DIGEST`` for a scene bundle.

    Raises:
        InvalidArguments: a value is out of range.
    """

    width: int = DEFAULT_WIDTH
    height: int = DEFAULT_HEIGHT
    tiles_x: int = DEFAULT_TILES
    tiles_y: int = DEFAULT_TILES
    samples: int = DEFAULT_SAMPLES
    seed: int = DEFAULT_SEED
    scene: str = SPHERES

    def __post_init__(self) -> None:
        _check_range("width", self.width, 1, MAX_SIDE_PIXELS, "pixels")
        _check_range("height", self.height, 1, MAX_SIDE_PIXELS, "pixels")
        _check_range("samples", self.samples, 1, MAX_SAMPLES, "rays per pixel")
        _check_range("seed", self.seed, 0, MAX_SEED, "")
        _check_grid(self)
        if self.scene != SPHERES and not _BLOB.fullmatch(self.scene):
            raise InvalidArguments(
                f"unknown scene {_quote(self.scene)}",
                hint=f"{SPHERES}, or blob:DIGEST for a scene bundle (64 lowercase hex digits)",
            )

    @property
    def tile_count(self) -> int:
        """The number of tiles in the frame."""
        return self.tiles_x * self.tiles_y

    @property
    def scene_digest(self) -> str | None:
        """The scene bundle's blob digest, or None for the built-in scene."""
        match = _BLOB.fullmatch(self.scene)
        return match.group(1) if match else None

    def tile_rect(self, index: int) -> TileRect:
        """Return a tile's bounds. Raises ``InvalidArguments`` if the index is out of range."""
        if not 0 <= index < self.tile_count:
            raise InvalidArguments(
                f"tile {index} is outside the frame: {self.tiles_x}x{self.tiles_y} tiles are numbered 0 to "
                f"{self.tile_count - 1}"
            )
        row, column = divmod(index, self.tiles_x)
        left, right = (_tile_edge(column + i, self.width, self.tiles_x) for i in (0, 1))
        top, bottom = (_tile_edge(row + i, self.height, self.tiles_y) for i in (0, 1))
        return TileRect(left, top, right - left, bottom - top)

    def digest(self) -> bytes:
        """Return a SHA-256 of all fields, which identifies the image that a tile belongs to."""
        fields = (
            f"raftd-frame 1 {self.width}x{self.height} {self.tiles_x}x{self.tiles_y}"
            f" samples={self.samples} seed={self.seed} scene={self.scene}"
        )
        return _sha256(fields.encode())

    def tile_seed(self, index: int) -> int:
        """Return a tile's 32-bit sampler seed, hashed to decorrelate the noise in adjacent tiles."""
        material = self.digest() + index.to_bytes(4, "big")
        return int.from_bytes(_sha256(material)[:4], "big")


def _sha256(data: bytes) -> bytes:
    import hashlib  # lazy: every slot loads this module, but few render

    return hashlib.sha256(data).digest()


@dataclass(frozen=True, slots=True)
class TileRequest:
    """One tile of a frame. Raises ``InvalidArguments`` if the index is out of range."""

    frame: FrameSpec
    tile: int

    def __post_init__(self) -> None:
        self.frame.tile_rect(self.tile)

    @property
    def rect(self) -> TileRect:
        """The tile's bounds."""
        return self.frame.tile_rect(self.tile)

    @property
    def seed(self) -> int:
        """The tile's sampler seed."""
        return self.frame.tile_seed(self.tile)


def parse_args(args: Sequence[str]) -> TileRequest:
    """Parse ``render-tile`` arguments.

    Raises:
        InvalidArguments: an argument is missing, unknown, repeated, malformed or out of range.
    """
    options, positional = _split(args)
    if not positional:
        raise InvalidArguments("render-tile requires a tile number", hint="raftctl submit render-tile 42")
    if len(positional) > 1:
        raise InvalidArguments(f"render-tile takes one tile number, got {' '.join(map(_quote, positional))}")
    tile = _parse_int("tile", positional[0])
    return TileRequest(_build_frame(options), tile)


def parse_frame_args(args: Sequence[str]) -> FrameSpec:
    """Like ``parse_args``, but for a whole frame, without a tile number."""
    options, positional = _split(args)
    if positional:
        raise InvalidArguments(f"a frame takes options only, got {_quote(positional[0])}")
    return _build_frame(options)


def check(args: Sequence[str]) -> None:
    """Validate ``render-tile`` arguments at submission. Raises ``InvalidArguments``."""
    parse_args(args)


_OPTIONS: Final = ("width", "height", "samples", "tiles", "seed", "scene")


def _split(args: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    options: dict[str, str] = {}
    positional: list[str] = []
    rest = iter(args)
    for arg in rest:
        if not arg.startswith("--"):
            positional.append(arg)
            continue
        name, equals, value = arg[2:].partition("=")
        if name not in _OPTIONS:
            known = " ".join(f"--{option}" for option in _OPTIONS)
            raise InvalidArguments(f"render-tile has no option {_quote(arg)}", hint=f"one of {known}")
        if name in options:
            raise InvalidArguments(f"--{name} is given twice")
        if not equals:
            next_arg = next(rest, None)
            if next_arg is None:
                raise InvalidArguments(f"--{name} requires a value")
            value = next_arg
        options[name] = value
    return options, positional


def _build_frame(options: dict[str, str]) -> FrameSpec:
    tiles_x, tiles_y = _parse_grid(options["tiles"]) if "tiles" in options else (DEFAULT_TILES, DEFAULT_TILES)
    return FrameSpec(
        width=_parse_int("width", options.get("width", str(DEFAULT_WIDTH))),
        height=_parse_int("height", options.get("height", str(DEFAULT_HEIGHT))),
        tiles_x=tiles_x,
        tiles_y=tiles_y,
        samples=_parse_int("samples", options.get("samples", str(DEFAULT_SAMPLES))),
        seed=_parse_int("seed", options.get("seed", str(DEFAULT_SEED))),
        scene=options.get("scene", SPHERES),
    )


def _parse_grid(text: str) -> tuple[int, int]:
    match = _GRID.fullmatch(text)
    if match is None:
        raise InvalidArguments(f"invalid tiles {_quote(text)}: expected COLUMNSxROWS", hint="--tiles 8x8")
    return int(match.group(1)), int(match.group(2))


def _check_grid(frame: FrameSpec) -> None:
    grid = f"tiles {frame.tiles_x}x{frame.tiles_y}"
    if frame.tiles_x < 1 or frame.tiles_y < 1:
        raise InvalidArguments(f"{grid}: there must be at least one column and one row")
    if frame.tiles_x > frame.width or frame.tiles_y > frame.height:
        raise InvalidArguments(f"{grid} do not fit into a frame of {frame.width}x{frame.height} pixels")
    if frame.tile_count > MAX_TILE_COUNT:
        raise InvalidArguments(f"{grid}: {frame.tile_count} tiles (limit: {MAX_TILE_COUNT})")
    # Ceiling division gives the largest tile's dimensions.
    largest = -(-frame.width // frame.tiles_x) * -(-frame.height // frame.tiles_y)
    if largest > MAX_TILE_PIXELS:
        raise InvalidArguments(
            f"{grid} of {frame.width}x{frame.height} are up to {largest} pixels each (limit: {MAX_TILE_PIXELS})",
            hint="use more tiles",
        )


def _tile_edge(position: int, pixels: int, tiles: int) -> int:
    return position * pixels // tiles


def _parse_int(name: str, text: str) -> int:
    if not _INTEGER.fullmatch(text):
        raise InvalidArguments(f"invalid {name} {_quote(text)}: expected an integer")
    return int(text)


def _check_range(name: str, value: int, low: int, high: int, unit: str) -> None:
    if not low <= value <= high:
        raise InvalidArguments(f"{name} {value} is out of range: {low} to {high} {unit}".rstrip())


def _quote(text: str) -> str:
    """Quote and truncate a value for a one-line error message."""
    return repr(text if len(text) <= 80 else text[:77] + "...")
