"""The image of ``contrib/Dockerfile``. Only ``scripts/nightly`` runs this file, and makes the base for it."""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftd import __version__
from tests.e2e.conftest import ROOT

CERTIFICATES = "/etc/ssl/certs"


@pytest.fixture
def buildah(tmp_path: Path) -> Iterator[Callable[..., str]]:
    """Runs buildah with a store of its own, and returns what it has printed."""
    store = tmp_path / "store"

    def run(*words: str) -> str:
        own = ("--storage-driver=vfs", f"--root={store}/root", f"--runroot={store}/run")
        return subprocess.check_output(["buildah", *own, *words], text=True, cwd=ROOT).strip()

    yield run
    shutil.rmtree(store)  # more than a gigabyte


@pytest.mark.timeout(1800)
def test_the_image_runs_a_task_as_a_user_other_than_root(buildah: Callable[..., str]) -> None:
    empty = buildah("from", "scratch")
    buildah("add", "--quiet", empty, "build/image/base", "/")
    buildah("config", "--env=PATH=/usr/sbin:/usr/bin", empty)
    buildah("commit", "--quiet", "--rm", empty, "localhost/base")
    buildah(
        *("build", "--isolation=chroot", "--pull-never", "--build-arg=BASE=localhost/base"),
        f"--volume={CERTIFICATES}:{CERTIFICATES}:ro",  # pip must trust what this machine trusts
        *("--file=contrib/Dockerfile", "--tag=localhost/raft", "."),
    )
    inside = ("run", "--isolation=chroot", buildah("from", "--pull-never", "localhost/raft"), "--")
    assert buildah(*inside, "raftd", "version") == f"raftd {__version__}"
    script = "trap 'raftctl cluster down --purge >&2' EXIT; raftctl cluster up -n 1 >&2; raftctl run id -u"
    assert buildah(*inside, "sh", "-ec", script) == "10001"
