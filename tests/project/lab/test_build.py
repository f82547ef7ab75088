"""``scripts/lab`` without the network. ``scripts/nightly lab`` runs the real build in a browser."""

import hashlib
import io
import shutil
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import msgspec
import pytest

from scripts.lib import lab

SHA256 = hashlib.sha256(b"right\n").hexdigest()


@pytest.fixture(autouse=True)
def _isolate_downloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lab, "DOWNLOADS", tmp_path / "down loads")


def test_archive_contains_all_imported_modules(tmp_path: Path) -> None:
    wheel = tmp_path / "empty.whl"
    zipfile.ZipFile(wheel, "w").close()
    with zipfile.ZipFile(io.BytesIO(lab.build_python_archive(wheel))) as archive:
        archive.extractall(tmp_path)
    (tmp_path / "msgspec").symlink_to(Path(msgspec.__file__).parent)

    modules = ", ".join(f"docs.lab.{path.stem}" for path in tmp_path.glob("docs/lab/*.py"))
    # With -ES, Python finds neither this checkout nor installed packages.
    subprocess.run([sys.executable, "-ESc", f"import {modules}"], cwd=tmp_path, check=True)


def test_page_includes_dashboard_colours() -> None:
    assert lab.read_page_files()["dashboard/colours.css"].count(b"--term-0:") == 2, "light and dark"


def test_failed_download_is_reported() -> None:
    with pytest.raises(SystemExit, match="cannot fetch package"):
        lab.download("package", SHA256, ["false"])


def test_download_is_verified_and_cached() -> None:
    with pytest.raises(SystemExit, match="does not have the SHA-256"):
        lab.download("package", SHA256, ["sh", "-c", "echo wrong >> package"])

    # The corrupt file was deleted, so appending now produces the right contents.
    path = lab.download("package", SHA256, ["sh", "-c", "echo right >> package"])

    # A cached file is returned without running the command.
    assert lab.download("package", SHA256, ["false"]) == path


def test_missing_npm_suggests_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"npm is not installed.*\ntry: apt-get install npm"):
        lab.build(tmp_path / "lab")


def test_build_does_not_overwrite_other_site(tmp_path: Path) -> None:
    (tmp_path / "index.html").write_text("my course")
    with pytest.raises(SystemExit, match="has other files"):
        lab.build(tmp_path)


def test_port_in_use_suggests_port_option(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(SystemExit, match="--port 0"):
        lab.serve(tmp_path, listener.getsockname()[1])


def test_script_does_not_install_the_development_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(lab.ROOT / "scripts", tmp_path / "scripts")
    monkeypatch.setenv("PYTHON", sys.executable)
    assert "--build" in subprocess.check_output([tmp_path / "scripts" / "lab", "--help"], text=True)
    assert not (tmp_path / ".venv").exists()
