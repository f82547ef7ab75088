"""Sample user scenes: a small one, and one that uses every file format."""

from __future__ import annotations

import struct
import zlib
from pathlib import Path

SCENE = """<scene version="3.0.0">
  <default name="depth" value="5"/>
  <!-- <string name="filename" value="commented/out.ply"/> -->
  <integrator type="path">
    <integer name="max_depth" value="$depth"/>
    <float name="timeout" value="0.001"/>
  </integrator>
  <include filename="parts/camera.xml"/>
  <emitter type="constant"><rgb name="radiance" value="0.7, 0.8, 1.0"/></emitter>
  <bsdf type="twosided" id="checked"><bsdf type="diffuse">
    <texture type="bitmap" name="reflectance"><string name="filename" value="parts/checks.png"/></texture>
  </bsdf></bsdf>
  <shape type="ply"><string name="filename" value="meshes/triangle.ply"/><ref id="checked"/></shape>
  <shape type="obj">
    <string name="filename" value="./meshes/../meshes/floor.obj"/><ref id="checked"/>
  </shape>
</scene>
"""

CAMERA = """<scene version="3.0.0">
  <sensor type="perspective">
    <float name="fov" value="45"/>
    <transform name="to_world"><lookat origin="0, 1, 4" target="0, 0.5, 0" up="0, 1, 0"/></transform>
    <film type="hdrfilm">
      <integer name="width" value="777"/><integer name="height" value="333"/>
      <string name="pixel_format" value="luminance"/><rfilter type="gaussian"/>
    </film>
    <sampler type="multijitter"><integer name="sample_count" value="1000"/></sampler>
  </sensor>
</scene>
"""

TRIANGLE = """ply
format ascii 1.0
element vertex 3
property float x
property float y
property float z
property float u
property float v
element face 1
property list uchar int vertex_indices
end_header
-1 0 0 0 0
1 0 0 1 0
0 1.5 0 0.5 1
3 0 1 2
"""

FLOOR = """v -3 0 -3
v 3 0 -3
v 3 0 3
v -3 0 3
vt 0 0
vt 1 0
vt 1 1
vt 0 1
f 1/1 4/4 3/3 2/2
"""


def write_scene(directory: Path) -> Path:
    """Write the scene and its assets, and return the XML file."""
    for name, text in {
        "scene.xml": SCENE,
        "parts/camera.xml": CAMERA,
        "meshes/triangle.ply": TRIANGLE,
        "meshes/floor.obj": FLOOR,
    }.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (directory / "parts/checks.png").write_bytes(make_checkerboard_png(4))
    return directory / "scene.xml"


def make_checkerboard_png(side: int) -> bytes:
    """Return a checkerboard as an 8-bit RGB PNG."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    colours = (b"\xd0\x30\x20", b"\xf0\xe8\xd8")
    rows = b"".join(b"\0" + b"".join(colours[(x + y) % 2] for x in range(side)) for y in range(side))
    header = struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0)
    return (
        b"\x89PNG\r\n\x1a\n"
        + chunk(b"IHDR", header)
        + chunk(b"IDAT", zlib.compress(rows))
        + chunk(b"IEND", b"")
    )


FORMATS = """<scene version="3.0.0">
  <integrator type="volpath"/>
  <sensor type="perspective">
    <float name="fov" value="60"/>
    <transform name="to_world"><lookat origin="0, 0, 6" target="0, 0, 0" up="0, 1, 0"/></transform>
  </sensor>
  <emitter type="envmap"><string name="filename" value="sky.exr"/></emitter>
  <shape type="serialized">
    <string name="filename" value="quad.serialized"/>
    <bsdf type="diffuse"><spectrum name="reflectance" filename="grey.spd"/></bsdf>
  </shape>
  <shape type="cube">
    <transform name="to_world"><scale value="0.5"/><translate x="0.5" y="0.5" z="0.5"/></transform>
    <medium type="heterogeneous" name="interior">
      <volume type="gridvolume" name="sigma_t"><string name="filename" value="smoke.vol"/></volume>
    </medium>
    <bsdf type="null"/>
  </shape>
"""

TEXTURED_SPHERE = """
  <shape type="sphere"><float name="radius" value="0.35"/><point name="center" x="{x}" y="0" z="1"/>
    <bsdf type="diffuse"><texture type="bitmap" name="reflectance">
      <string name="filename" value="{name}"/>
    </texture></bsdf>
  </shape>
"""


def write_formats_scene(directory: Path) -> Path:
    """Write a scene with one small asset per file format, and return the XML file."""
    directory.mkdir(parents=True, exist_ok=True)
    colours = bytes(range(40, 64))  # 4 x 2 pixels of three bytes
    textures = {
        "a.png": make_checkerboard_png(4),
        "a.exr": make_exr(4, 2),
        "a.hdr": b"#?RADIANCE\nFORMAT=32-bit_rle_rgbe\n\n-Y 2 +X 4\n" + b"\x50\x60\x70\x80" * 8,
        "a.pfm": b"PF\n4 2\n-1.0\n" + struct.pack("<24f", *(part / 64 for part in colours)),
        "a.ppm": b"P6\n4 2\n255\n" + colours,
        "a.bmp": struct.pack("<2sIIIIiiHHIIiiII", b"BM", 78, 0, 54, 40, 4, 2, 1, 24, 0, 24, 0, 0, 0, 0)
        + colours,
        "a.tga": struct.pack("<BBB5xHHHHBB", 0, 0, 2, 0, 0, 4, 2, 24, 0)
        + colours
        + bytes(8)
        + b"TRUEVISION-XFILE.\0",
    }
    files = textures | {
        "sky.exr": make_exr(8, 4),
        "quad.serialized": make_serialized_quad(),
        "grey.spd": b"400 0.5\n700 0.6\n",
        "smoke.vol": b"VOL\x03" + struct.pack("<5i6f8f", 1, 2, 2, 2, 1, 0, 0, 0, 1, 1, 1, *range(8)),
    }
    for name, data in files.items():
        (directory / name).write_bytes(data)
    spheres = (
        TEXTURED_SPHERE.format(x=0.8 * number - 2.4, name=name) for number, name in enumerate(textures)
    )
    (directory / "scene.xml").write_text(f"{FORMATS}{''.join(spheres)}</scene>")
    return directory / "scene.xml"


def make_exr(width: int, height: int) -> bytes:
    """Return an uncompressed OpenEXR image with three float32 channels."""

    def attribute(name: str, kind: str, value: bytes) -> bytes:
        return f"{name}\0{kind}\0".encode() + struct.pack("<i", len(value)) + value

    channels = b"".join(name + b"\0" + struct.pack("<4i", 2, 0, 1, 1) for name in (b"B", b"G", b"R"))
    window = struct.pack("<4i", 0, 0, width - 1, height - 1)
    header = b"\x76\x2f\x31\x01\x02\0\0\0" + b"".join(
        (
            attribute("channels", "chlist", channels + b"\0"),
            attribute("compression", "compression", b"\0"),
            attribute("dataWindow", "box2i", window),
            attribute("displayWindow", "box2i", window),
            attribute("lineOrder", "lineOrder", b"\0"),
            attribute("pixelAspectRatio", "float", struct.pack("<f", 1)),
            attribute("screenWindowCenter", "v2f", struct.pack("<2f", 0, 0)),
            attribute("screenWindowWidth", "float", struct.pack("<f", 1)),
            b"\0",
        )
    )
    row_bytes = 12 * width
    first = len(header) + 8 * height
    offsets = struct.pack(f"<{height}Q", *(first + row * (8 + row_bytes) for row in range(height)))
    rows = (
        struct.pack(
            f"<2i{3 * width}f", row, row_bytes, *(0.2 + 0.1 * row + 0.01 * x for x in range(3 * width))
        )
        for row in range(height)
    )
    return header + offsets + b"".join(rows)


def make_serialized_quad() -> bytes:
    """Return two triangles in Mitsuba's format for serialized meshes, version 4."""
    corners = (-2, -1.5, 0, 2, -1.5, 0, 2, 1.5, 0, -2, 1.5, 0)
    mesh = struct.pack("<I", 0x1000) + b"quad\0" + struct.pack("<2Q12f6I", 4, 2, *corners, 0, 1, 2, 0, 2, 3)
    return struct.pack("<2H", 0x041C, 4) + zlib.compress(mesh) + struct.pack("<QI", 0, 1)
