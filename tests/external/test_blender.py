"""The recipes of docs/guide/rendering.md with a real Blender and ffmpeg, while the leader is killed.

Only ``scripts/nightly`` runs this file, because it needs these two programs. It leaves the frames side by side in
``build/blender.png``; ``docs/images/blender.png`` is a copy.
"""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.doc_examples import Command, File, parse_steps, replay_steps
from tests.support.process_cluster import ClusterFactory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("blender"), pytest.mark.requires("blender", "ffmpeg")]

FRAMES = 6

# Saves s.blend: a rotating cube whose texture is the separate file tex/grid.png.
MAKE_SCENE = f"""
import bpy, os
scene = bpy.context.scene
scene.render.engine = "CYCLES"
scene.cycles.samples, scene.cycles.use_denoising = 4, False
scene.render.resolution_x, scene.render.resolution_y = 160, 120
scene.view_settings.view_transform = "Standard"
scene.world.node_tree.nodes["Background"].inputs["Color"].default_value = (0.8, 0.8, 0.8, 1)
scene.camera.data.lens = 90
scene.frame_end = {FRAMES}
grid = bpy.data.images.new("grid", 256, 256)
grid.generated_type = "COLOR_GRID"
grid.save_render(os.path.abspath("tex/grid.png"))
cube = bpy.data.objects["Cube"]
material = cube.active_material.node_tree
texture = material.nodes.new("ShaderNodeTexImage")
texture.image = bpy.data.images.load(os.path.abspath("tex/grid.png"))
texture.image.filepath = "//tex/grid.png"
material.links.new(texture.outputs["Color"], material.nodes["Principled BSDF"].inputs["Base Color"])
for frame in (1, {FRAMES}):
    cube.rotation_euler.z = frame / 4
    cube.keyframe_insert("rotation_euler", frame=frame)
bpy.ops.wm.save_as_mainfile(filepath=os.path.abspath("s.blend"), relative_remap=False)
"""

# Appended to the guide's script, whose last argument is the frame number. Blocks all but frame 1 until a file exists.
GATE = """
if sys.argv[-1] != "1":
    os.system("until [ -e {} ]; do sleep 0.1; done")
"""


def run(directory: Path, *argv: str) -> str:
    environment = os.environ | {"PWD": str(directory)}  # Blender looks for its files there
    return subprocess.check_output(argv, cwd=directory, env=environment, text=True)


def hash_frames(directory: Path, name: str) -> list[str]:
    """Return a pixel digest per frame. The files themselves differ, because they embed the render time."""
    lines = run(directory, "ffmpeg", "-v", "error", "-i", name, "-f", "framemd5", "-").splitlines()
    return [line.split()[-1] for line in lines if not line.startswith("#")]


@pytest.mark.timeout(600)
def test_distributed_animation_matches_local_render(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    # Render the reference locally.
    run(tmp_path, "blender", "-b", "--python-exit-code", "1", "--python-expr", MAKE_SCENE)
    run(tmp_path, "blender", "-b", "s.blend", "-o", "//reference/f_####", "-a")
    expected = hash_frames(tmp_path, "reference/f_%04d.png")
    assert len(set(expected)) == FRAMES

    # From the guide, take the script check.py and the two commands that follow it.
    page = list(parse_steps(ROOT / "docs/guide/rendering.md"))
    [script] = [step for step in page if isinstance(step, File) and step.name == "check.py"]
    render, encode = (step for step in page[page.index(script) :] if isinstance(step, Command))
    cluster = make_cluster(3, "--slots", "1", name="default", default_timers=True)

    def render_up_to(last: int) -> None:
        """Run the guide's command for frames 1 to `last` instead of 1 to 250."""
        replay_steps([replace(render, line=render.line.replace("250", str(last)))], cluster.home, tmp_path)

    def all_nodes_wait() -> bool:
        states = [task["state"] for task in cluster.tasks()]
        return states.count("succeeded") == 1 and states.count("running") == 3

    # All frames but the first wait for a file, so that the leader is sure to have one when it is killed.
    (tmp_path / script.name).write_text(script.content + GATE.format(tmp_path / "killed"))
    with ThreadPoolExecutor(max_workers=1) as pool:
        rendering = pool.submit(render_up_to, FRAMES)
        wait_until(
            all_nodes_wait, timeout_s=120, what="the first frame is done, and each node has another one"
        )
        cluster.run("kill", cluster.leader())
        (tmp_path / "killed").touch()
        rendering.result()
    assert any(len(task["attempts"]) > 1 for task in cluster.tasks())
    assert hash_frames(tmp_path, "frames/f_%04d.png") == expected

    # A deleted frame can be downloaded again.
    (tmp_path / "frames/f_0002.png").unlink()
    cluster.run("result", "anim", "--into", str(tmp_path / "frames"))
    assert hash_frames(tmp_path, "frames/f_%04d.png") == expected
    replay_steps([encode], cluster.home, tmp_path)
    assert len(hash_frames(tmp_path, "film.mp4")) == FRAMES

    # A missing texture fails the task.
    (tmp_path / "tex/grid.png").rename(tmp_path / "tex/other.png")
    render_up_to(1)
    [failed] = cluster.tasks("--state", "failed")
    assert "grid.png" in failed["reason"]

    # Save the frames for the documentation.
    (ROOT / "build").mkdir(exist_ok=True)
    sheet = ("-vf", f"tile={FRAMES}x1", "-pix_fmt", "rgb24", str(ROOT / "build" / "blender.png"))
    run(tmp_path, "ffmpeg", "-v", "error", "-y", "-i", "frames/f_%04d.png", *sheet)
