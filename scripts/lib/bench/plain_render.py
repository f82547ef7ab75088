"""The baseline for ``raftctl render``: one Mitsuba process per core, without a cluster::

    python -m scripts.lib.bench.plain_render PROCESSES SAMPLES IMAGE

The scene is loaded once, before forking. The processes take tiles from a shared queue, which balances their load.
"""

import multiprocessing
import sys
from functools import cache

import mitsuba
import numpy as np

from raftd.tasks.render.frame import FrameSpec, TileRequest
from raftd.tasks.render.tile import CHANNELS, load_spheres

_load_scene = cache(load_spheres)


def _render_tile(request: TileRequest) -> bytes:
    return _load_scene(request.frame).render(request.rect, request.frame.samples, request.seed)


def main(processes: str, samples: str, path: str) -> None:
    """Render the built-in scene and write it to a PNG file."""
    frame = FrameSpec(samples=int(samples))
    requests = [TileRequest(frame=frame, tile=index) for index in range(frame.tile_count)]
    image = np.zeros((frame.height, frame.width, CHANNELS), np.float32)
    _load_scene(frame)
    with multiprocessing.get_context("fork").Pool(int(processes)) as pool:
        for request, pixels in zip(requests, pool.imap(_render_tile, requests), strict=True):
            rect = request.rect
            crop = image[rect.y : rect.y + rect.height, rect.x : rect.x + rect.width]
            crop[:] = np.frombuffer(pixels, "<f4").reshape(crop.shape)
    mitsuba.util.write_bitmap(path, image, write_async=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
