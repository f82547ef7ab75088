"""Render a reference image in a single process, for comparison with a cluster's output.

``python -m raftd.tasks.render --out FILE [--bundle ZIP] [frame options]`` renders the tiles in order, with the same
seeds and format as the tasks, and concatenates them. ``raftctl render --assemble FILE`` converts the file to an image
using the same code as for a cluster's tiles.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftd.base.digests import digest_of_file
from raftd.base.durability import sync_in_place
from raftd.errors import InvalidArguments, InvalidRequest, RaftdError
from raftd.render import bundle
from raftd.render.frame import FrameSpec, TileRequest, parse_frame_args
from raftd.render.tile import TileRenderer


def render_frame(frame: FrameSpec, bundle_file: Path | None = None) -> Iterator[bytes]:
    """Render and yield a frame's tiles in order.

    Args:
        bundle_file: the scene bundle, if the frame uses one.

    Raises:
        InvalidRequest: the scene is invalid, or the bundle is missing or does not match its digest.
    """
    renderer = TileRenderer()
    with tempfile.TemporaryDirectory(prefix="raftd-reference-") as scratch:

        def unpack(digest: str) -> Path:
            if bundle_file is None or _digest(bundle_file) != digest:
                raise InvalidRequest(f"scene blob:{digest} requires its bundle: pass --bundle FILE")
            return bundle.unpack(bundle_file, Path(scratch) / "scene")

        for tile in range(frame.tile_count):
            yield renderer.render(TileRequest(frame, tile), unpack)


def main(argv: Sequence[str]) -> int:
    """Run the CLI. Return 0 on success, 2 for invalid arguments and 1 for other failures."""
    try:
        out, bundle_file, rest = _split_options(argv)
        if bundle_file is not None:
            rest = [*rest, "--scene", f"blob:{_digest(bundle_file)}"]
        frame = parse_frame_args(rest)
        with out.open("wb") as sink:
            for tile in render_frame(frame, bundle_file):
                sink.write(tile)
            sink.flush()
            sync_in_place(sink.fileno(), out)
    except (RaftdError, OSError) as error:
        print("\n".join((f"reference: {error}", *getattr(error, "__notes__", ()))), file=sys.stderr)
        return 2 if isinstance(error, InvalidRequest) else 1
    return 0


def _split_options(argv: Sequence[str]) -> tuple[Path, Path | None, list[str]]:
    paths: dict[str, Path] = {}
    rest: list[str] = []
    args = iter(argv)
    for arg in args:
        if arg in ("--out", "--bundle"):
            value = next(args, None)
            if value is None:
                raise InvalidArguments(f"{arg} requires a file")
            paths[arg] = Path(value)
        else:
            rest.append(arg)
    if "--out" not in paths:
        raise InvalidArguments("--out FILE is required")
    return paths["--out"], paths.get("--bundle"), rest


def _digest(path: Path) -> str:
    with path.open("rb") as source:
        return digest_of_file(source)
