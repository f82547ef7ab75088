"""The built-in scene: a random field of small spheres and three large ones under an evening sky.

The scene is plain data, a nested ``dict`` for Mitsuba, so it can be inspected and tested without a renderer. It depends
only on the seed, never on clocks or set order. All randomness comes from ``random.Random(seed).random()``, the only
sequence that Python guarantees to keep stable.

The composition (a 22 x 22 jittered grid; glass, matt and metal in the middle; a long lens close to the ground) follows
P. Shirley, "Ray Tracing in One Weekend", section 13, except that spheres never overlap and there are always 485.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

SceneDict = dict[str, Any]
"""Input for Mitsuba's ``load_dict``: nested dicts of numbers, strings and lists."""

MAX_DEPTH: Final = 16
"""The maximum number of bounces. Glass seen through glass needs more than a diffuse scene."""

GRID: Final = range(-11, 11)
SMALL_RADIUS: Final = 0.2
BIG_CENTRES: Final = (-4.0, 0.0, 4.0)
RESERVED_CELLS: Final = ((-4, 0), (0, 0), (4, 0))
"""The grid cells occupied by the large spheres. Each of the other 22 * 22 - 3 cells holds one small sphere."""

SKY_WIDTH: Final = 256
SKY_HEIGHT: Final = 128

Rgb = tuple[float, float, float]
Point = tuple[float, float, float]

_HORIZON: Rgb = (0.96, 0.80, 0.66)
_ZENITH: Rgb = (0.16, 0.40, 0.95)
_SUN: Rgb = (1.0, 0.74, 0.46)
_SUN_DIRECTION: Point = (0.30, 0.55, 0.80)
_SUN_RADIANCE: Final = 42.0
_SUN_SHARPNESS: Final = 160.0


@dataclass(frozen=True, slots=True)
class Sphere:
    """A sphere and its material, a Mitsuba BSDF."""

    centre: Point
    radius: float
    material: SceneDict


def spheres(seed: int) -> Iterator[Sphere]:
    """Yield the ground, 481 small spheres and three large ones, in a fixed order."""
    draw = random.Random(seed).random
    yield Sphere((0.0, -1000.0, 0.0), 1000.0, _matt((0.50, 0.47, 0.43)))
    for column in GRID:
        for row in GRID:
            if (column, row) not in RESERVED_CELLS:
                x, z = _place(draw, column, row)
                yield Sphere((x, _resting_height(x, z), z), SMALL_RADIUS, _random_material(draw))
    left, middle, right = BIG_CENTRES
    yield Sphere((left, 1.0, 0.0), 1.0, _glossy((0.62, 0.07, 0.035)))
    yield Sphere((middle, 1.0, 0.0), 1.0, _glass())
    yield Sphere((right, 1.0, 0.0), 1.0, _metal((0.90, 0.80, 0.66), 0.0))


def scene_dict(seed: int) -> SceneDict:
    """Return the scene description, excluding the camera and sky."""
    scene: SceneDict = {"type": "scene"}
    for number, sphere in enumerate(spheres(seed)):
        scene[f"ball_{number:03}"] = {
            "type": "sphere",
            "center": list(sphere.centre),
            "radius": sphere.radius,
            "bsdf": sphere.material,
        }
    return scene


def camera_dict(look_at: Any) -> SceneDict:
    """Return the camera without its film: a long lens with depth of field, focused on the metal sphere.

    Args:
        look_at: the camera transform, which the renderer builds from ``CAMERA_ORIGIN`` and ``CAMERA_TARGET``.
    """
    return {
        "type": "thinlens",
        "to_world": look_at,
        "fov": 21.5,
        "fov_axis": "y",
        "aperture_radius": 0.05,
        "focus_distance": 9.4,
    }


CAMERA_ORIGIN: Final = (13.0, 2.0, 3.0)
CAMERA_TARGET: Final = (0.0, 0.35, 0.0)


def sky_row(row: int) -> list[float]:
    """Return one row of the latitude-longitude sky map as ``SKY_WIDTH`` linear RGB pixels. Row 0 is the zenith."""
    theta = (row + 0.5) / SKY_HEIGHT * math.pi
    up, around = math.cos(theta), math.sin(theta)
    height = max(up, 0.0) ** 0.36
    # The ground occludes the sky below this height, so light there would only waste samples.
    intensity = 1.0 if up > -0.1 else 0.02
    red, green, blue = (
        intensity * (low + (high - low) * height) for low, high in zip(_HORIZON, _ZENITH, strict=True)
    )
    sun_red, sun_green, sun_blue = _SUN
    values: list[float] = []
    for column in range(SKY_WIDTH):
        # Mitsuba reads an environment map at u = atan2(x, -z) / 2 pi, v = acos(y) / pi.
        phi = (column + 0.5) / SKY_WIDTH * 2.0 * math.pi
        direction = (around * math.sin(phi), up, -around * math.cos(phi))
        glow = _sun_glow(direction)
        values += (red + sun_red * glow, green + sun_green * glow, blue + sun_blue * glow)
    return values


def _sun_glow(direction: Point) -> float:
    (x, y, z), (sun_x, sun_y, sun_z) = direction, _SUN_DIRECTION
    cosine = (x * sun_x + y * sun_y + z * sun_z) / math.hypot(*_SUN_DIRECTION)
    # A disc with a soft edge, about twelve degrees wide, gives soft shadows and little noise.
    return _SUN_RADIANCE * math.exp(_SUN_SHARPNESS * (cosine - 1.0)) + 0.35 * math.exp(6.0 * (cosine - 1.0))


def _place(draw: Any, column: int, row: int) -> tuple[float, float]:
    """Rejection-sample a position in a grid cell where a small sphere touches no other."""
    while True:
        # Cells are 1 unit wide. Keep a margin of one radius (0.2) on each side.
        x, z = column + 0.2 + 0.6 * draw(), row + 0.2 + 0.6 * draw()
        clearance = min(math.hypot(x - centre, z) for centre in BIG_CENTRES)
        # Resting on the ground, spheres of radius 1 and 0.2 touch at a horizontal distance of sqrt(1.2^2 - 0.8^2) =
        # 0.894. Leave a small gap.
        if clearance > 0.95:
            return x, z


def _resting_height(x: float, z: float) -> float:
    """Return the centre height of a small sphere resting on the ground, itself a sphere of radius 1000."""
    return math.sqrt((1000.0 + SMALL_RADIUS) ** 2 - x * x - z * z) - 1000.0


def _random_material(draw: Any) -> SceneDict:
    choice = draw()
    first, second, third = draw(), draw(), draw()
    if choice < 0.62:
        return _matt(_vivid(first, second, third))
    if choice < 0.78:
        return _glossy(_vivid(first, second, third))
    if choice < 0.93:
        return _metal((0.5 + 0.45 * first, 0.5 + 0.45 * second, 0.5 + 0.45 * third), 0.25 * draw() ** 2)
    return _glass()


def _vivid(hue: float, saturation: float, value: float) -> Rgb:
    """Return a bright colour of any hue, rarely grey or dark."""
    level, strength = 0.30 + 0.65 * value, 0.60 + 0.38 * saturation
    wave = [0.5 + 0.5 * math.cos(2.0 * math.pi * (hue - shift)) for shift in (0.0, 1.0 / 3.0, 2.0 / 3.0)]
    red, green, blue = (level * (1.0 - strength + strength * part) for part in wave)
    return red, green, blue


def _colour(rgb: Rgb) -> SceneDict:
    return {"type": "rgb", "value": list(rgb)}


def _matt(rgb: Rgb) -> SceneDict:
    return {"type": "diffuse", "reflectance": _colour(rgb)}


def _glossy(rgb: Rgb) -> SceneDict:
    return {"type": "plastic", "diffuse_reflectance": _colour(rgb), "nonlinear": True}


def _metal(rgb: Rgb, roughness: float) -> SceneDict:
    if roughness < 0.02:
        return {"type": "conductor", "material": "none", "specular_reflectance": _colour(rgb)}
    return {
        "type": "roughconductor",
        "material": "none",
        "specular_reflectance": _colour(rgb),
        "alpha": roughness,
        "distribution": "ggx",
    }


def _glass() -> SceneDict:
    return {"type": "dielectric", "int_ior": 1.5, "ext_ior": 1.0}
