"""The conda, Apptainer and GROMACS recipes of docs/guide/recipes.md. Run them with ``scripts/nightly software``."""

import re
from pathlib import Path

import pytest

from tests.support.doc_examples import Command, File, recipe, replay_steps
from tests.support.process_cluster import ClusterFactory
from tests.support.shared_nothing import PROGRAM_TIMEOUT_S, shared_nothing_cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.check("software"), pytest.mark.timeout(600)]

# An image with one program and its libraries, so that the test needs no registry.
BUILD_IMAGE = """
set -e
mkdir -p root/bin
cp /bin/sh "$(command -v sort)" root/bin
cp --parents -L $(ldd root/bin/* | grep -o '/lib[^ ]*' | sort -u) root
apptainer -s build tools.sif root
"""

WATER_TOPOLOGY = """
    #include "oplsaa.ff/forcefield.itp"
    #include "oplsaa.ff/spc.itp"
    [ system ]
    water
    [ molecules ]
"""
STEPS, STEPS_PER_FRAME = 1000, 100
PARAMETERS = f"""
    nsteps = {STEPS}
    nstxout-compressed = {STEPS_PER_FRAME}
    rcoulomb = 0.7
    rvdw = 0.7
"""


@pytest.mark.requires("micromamba")
def test_conda_recipe_runs_a_package_and_stores_no_environment(
    make_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster is local, because virtual hosts cannot reach conda-forge."""
    monkeypatch.setenv("MAMBA_ROOT_PREFIX", str(tmp_path / "mamba"))
    monkeypatch.setenv("MAMBA_REGISTER_ENVS", "false")
    cluster = make_cluster(size=1, name="default")

    replay_steps(recipe("Conda environment"), cluster.home, tmp_path)

    assert list(tmp_path.glob("mamba/pkgs/**/bin/jq"))
    assert cluster.run("result", "last").stdout == "42\n"
    [task] = cluster.tasks()
    assert not task["output_files"]


@pytest.mark.hosts
@pytest.mark.requires("apptainer")
def test_apptainer_recipe_runs_without_root_or_shared_files(tmp_path: Path) -> None:
    [command] = recipe("Apptainer container")
    assert isinstance(command, Command)
    with shared_nothing_cluster(tmp_path, size=1, non_root=True) as cluster:
        cluster.client.run(BUILD_IMAGE, timeout_s=PROGRAM_TIMEOUT_S)
        cluster.write("a.txt", "2\n1\n")
        cluster.write("b c.txt", "4\n3\n")

        has_fuse = cluster.client.run("test -w /dev/fuse && echo yes || true")
        line = command.line if has_fuse else command.line.replace(" exec ", " exec --unsquash ")
        assert cluster.client.run(line, timeout_s=PROGRAM_TIMEOUT_S) == command.output
        assert cluster.client.run("cat a.sorted 'b c.sorted'").split() == ["1", "2", "3", "4"]


@pytest.mark.hosts
@pytest.mark.requires("gmx")
def test_gromacs_recipe_resumes_on_another_machine(tmp_path: Path) -> None:
    script, *commands = recipe("GROMACS with checkpoints")
    assert isinstance(script, File)
    submit, wait, download = (step.line for step in commands if isinstance(step, Command))
    # The first attempt hangs between its second segment and that segment's save.
    save = "raftctl checkpoint save"
    hang = '[ "$RAFTD_ATTEMPT" = 1 ] && [ -e md_prev.cpt ] && touch ~/hangs && sleep 600'
    text = script.content.replace("-maxh 0.25", "-maxh 0.00002").replace(save, f"{hang}\n{save}")

    with shared_nothing_cluster(tmp_path, size=3) as cluster:
        laptop = cluster.client
        cluster.write(script.name, text)
        cluster.write("topol.top", WATER_TOPOLOGY)
        cluster.write("grompp.mdp", PARAMETERS)
        laptop.run("gmx solvate -cs spc216 -box 1.9 -p topol.top -o conf.gro && gmx grompp -o md.tpr")
        laptop.run(submit.replace("--cpus 4", "--cpus 1"))

        [node] = wait_until(
            lambda: [node for node in cluster.nodes if (node.home / "hangs").exists()],
            PROGRAM_TIMEOUT_S,
            "the second segment",
        )
        node.crash()
        laptop.run(f"{wait} && {download}", timeout_s=PROGRAM_TIMEOUT_S)

        second_attempt = laptop.run("raftctl logs md --attempt 2")
        first_segment = second_attempt.split("Command line:")[1]
        assert "continuing from step" in first_segment
        steps = re.findall(r"step= *(\d+)", laptop.run("gmx dump -f out/md.xtc 2>/dev/null | grep step="))
        assert list(map(int, steps)) == list(range(0, STEPS + 1, STEPS_PER_FRAME))
        assert (laptop.home / "out/md.gro").exists()
