"""Builds and serves the Raft lab for ``scripts/lab``.

The output directory contains:

- ``index.html`` and the other HTML, CSS and JavaScript files from ``docs/lab``
- ``dashboard/``: the palette (``colours.css``) and DOM helpers shared with the dashboard
- ``pyodide/``: the Python runtime for the browser
- ``lab.zip``: msgspec, plus Python sources and scenarios under their repository paths. The lab extracts it into
  Python's working directory with ``unpackArchive``.
- ``sizes.json``: sizes of the large files in bytes, for the progress bar. Content-Length is unusable if the server
  compresses responses.
- ``licences.txt``
"""

import argparse
import hashlib
import io
import json
import shutil
import subprocess
import sys
import tarfile
import zipfile
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parents[2]
DOWNLOADS = ROOT / "build" / "lab-downloads"
DASHBOARD = ROOT / "raftctl" / "dashboard" / "page"

# Update these together: the wheel must match Pyodide's Python version and platform.
PYODIDE = "314.0.8"
PYODIDE_SHA256 = "9a52704e0ae5b07aaacb8e4fed9f1658e8024694a078695ea45ac79dee4cefcb"
MSGSPEC = "0.23.0"
MSGSPEC_SHA256 = "1836f50ad87e7c56600b648a1b75c3bbcce62835cb1f489435fc5fee8d068831"
PYTHON = "314"
PLATFORM = "pyemscripten_2026_0_wasm32"

PYODIDE_FILES = (
    "pyodide.mjs",
    "pyodide.asm.mjs",
    "pyodide.asm.wasm",
    "pyodide-lock.json",
    "python_stdlib.zip",
)
PYTHON_FILES = (
    "docs/lab/**/*.py",
    "docs/lab/**/*.txt",
    "raftd/__init__.py",
    "raftd/errors/*.py",
    "raftd/raft/*.py",
    "tests/__init__.py",
    "tests/raftd/__init__.py",
    "tests/verification/__init__.py",
    "tests/verification/mutants/*.py",
    "tests/raftd/raft/*.py",
)

LICENCES = f"""\
pyodide/ contains unmodified files from Pyodide {PYODIDE}, under the Mozilla Public License 2.0.
    Licence: https://www.mozilla.org/MPL/2.0/
    Source:  https://github.com/pyodide/pyodide
They contain Python and the Emscripten runtime, under their own licences.
    https://docs.python.org/3/license.html
    https://github.com/emscripten-core/emscripten/blob/main/LICENSE

lab.zip contains msgspec {MSGSPEC}, under this licence:

{{msgspec}}

All other files belong to raft-scheduler, under this licence:

{{project}}"""


def fail(message: str, hint: str) -> NoReturn:
    """Exit with an error message and a hint."""
    sys.exit(f"error: {message}\ntry: {hint}")


def download(name: str, sha256: str, command: list[str]) -> Path:
    """Return the path of a checksum-verified package, running `command` to download it unless it is cached."""
    path = DOWNLOADS / name

    def is_cached() -> bool:
        return path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == sha256

    if is_cached():
        return path
    if not shutil.which(command[0]):
        fail(
            f"{command[0]} is not installed, and is needed to fetch {name}",
            "apt-get install npm, or brew install node",
        )
    print(f"fetching {name} ...", file=sys.stderr)
    DOWNLOADS.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    if subprocess.run(command, cwd=DOWNLOADS, stdout=subprocess.DEVNULL, check=False).returncode:
        fail(
            f"cannot fetch {name}", "check the network, which only the first build needs, and run this again"
        )
    if not is_cached():
        fail(f"{path} does not have the SHA-256 {sha256}", "run this again, or use another package registry")
    return path


def fetch_pyodide() -> dict[str, bytes]:
    """Return the Pyodide files that the browser needs."""
    command = ["npm", "pack", "--loglevel=error", f"pyodide@{PYODIDE}"]
    files = {}
    with tarfile.open(download(f"pyodide-{PYODIDE}.tgz", PYODIDE_SHA256, command)) as package:
        for name in PYODIDE_FILES:
            file = package.extractfile(f"package/{name}")
            assert file is not None
            # Some servers send the wrong MIME type for .mjs, and browsers then reject the file.
            files[f"pyodide/{name}".replace(".mjs", ".js")] = file.read()
    return files


def fetch_msgspec_wheel() -> Path:
    """Return the path of msgspec's wheel for Pyodide."""
    command = [sys.executable, "-m", "pip", "download", "-qq", "--disable-pip-version-check", "--no-deps"]
    command += ["--only-binary=:all:", f"--python-version={PYTHON}", f"--platform={PLATFORM}"]
    name = f"msgspec-{MSGSPEC}-cp{PYTHON}-cp{PYTHON}-{PLATFORM}.whl"
    return download(name, MSGSPEC_SHA256, [*command, f"msgspec=={MSGSPEC}"])


def build_python_archive(wheel: Path) -> bytes:
    """Build ``lab.zip`` by appending this repository's files to the wheel, which is itself a zip archive."""
    content = io.BytesIO(wheel.read_bytes())
    with zipfile.ZipFile(content, "a", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive:
        for path in sorted(path for pattern in PYTHON_FILES for path in ROOT.glob(pattern)):
            if not path.name.startswith("test_"):
                archive.write(path, path.relative_to(ROOT))
    return content.getvalue()


def read_page_files() -> dict[str, bytes]:
    """Return the lab's static assets, including those shared with the dashboard."""
    assets = (path for path in (ROOT / "docs" / "lab").glob("*") if path.suffix in (".html", ".css", ".js"))
    files = {path.name: path.read_bytes() for path in assets}
    files["dashboard/dom.js"] = (DASHBOARD / "dom.js").read_bytes()
    # The palette is the stylesheet's first block.
    files["dashboard/colours.css"] = (DASHBOARD / "style.css").read_bytes().partition(b"\n\n")[0]
    return files


def render_licences(wheel: Path) -> bytes:
    """Return ``licences.txt``."""
    with zipfile.ZipFile(wheel) as archive:
        msgspec = archive.read(f"msgspec-{MSGSPEC}.dist-info/licenses/LICENSE").decode()
    return LICENCES.format(msgspec=msgspec, project=(ROOT / "LICENSE").read_text()).encode()


def build(directory: Path) -> None:
    """Build the lab in `directory`, which must be missing, empty or an earlier build."""
    if directory.exists() and any(directory.iterdir()) and not (directory / "lab.zip").exists():
        fail(f"{directory} has other files, which the lab could overwrite", "a new or empty directory")
    pyodide = fetch_pyodide()
    wheel = fetch_msgspec_wheel()
    files = {"lab.zip": build_python_archive(wheel), **pyodide}
    files["sizes.json"] = json.dumps({name: len(content) for name, content in files.items()}).encode()
    files["licences.txt"] = render_licences(wheel)
    for name, content in (files | read_page_files()).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


class Handler(SimpleHTTPRequestHandler):
    """Static file handler that logs only errors."""

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass

    def end_headers(self) -> None:
        # Keep the browser from mixing files from different builds.
        self.send_header("Cache-Control", "no-cache")
        super().end_headers()


def serve(directory: Path, port: int) -> None:
    """Serve a directory on the loopback address."""
    try:
        server = ThreadingHTTPServer(("127.0.0.1", port), partial(Handler, directory=str(directory)))
    except (OSError, OverflowError) as error:
        fail(f"cannot listen on port {port}: {error}", "scripts/lab --port 0, which chooses a free port")
    with server, suppress(KeyboardInterrupt):
        print(f"The lab is at http://127.0.0.1:{server.server_port}/ (Ctrl-C stops the server)", flush=True)
        server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/lab",
        description="Build the Raft lab, and serve it. The first build needs npm and the network.",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--port", type=int, default=8000, help="the port (default: 8000); 0 chooses a free one")
    mode.add_argument("--build", type=Path, metavar="DIR", help="only build the lab, in this directory")
    options = parser.parse_args()
    directory = options.build or ROOT / "build" / "lab"
    try:
        build(directory)
    except OSError as error:
        fail(
            f"cannot build the lab in {directory}: {error}", "--build with a directory that you can write to"
        )
    if options.build:
        print(f"The lab is in {directory}. Copy this directory to any web server.")
    else:
        serve(directory, options.port)


if __name__ == "__main__":
    main()
