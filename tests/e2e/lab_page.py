"""Drives the Raft lab in Chromium. ``scripts/record lab`` runs this module to take the screenshot."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from os import PathLike
from pathlib import Path
from threading import Thread
from urllib.parse import quote

from tests.support.browser import Page, browser, find_chromium

ROOT = Path(__file__).parent.parent.parent
SCREENSHOT = ROOT / "docs" / "images" / "lab.png"
SCREENSHOT_FRAGMENT = "lesson=cut-off&at=22"
PATH = "a course/week 3"
PROJECTOR = (1280, 720)
TIMEOUT_S = 300.0  # on a busy machine, loading Python takes more than a minute
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27}


@dataclass(frozen=True, slots=True)
class LabPage:
    """A browser page with the lab's URL and build directory."""

    page: Page
    url: str
    directory: Path

    def start_loading(self, url: str) -> None:
        """Open a URL in a fresh document."""
        self.page.open("about:blank")
        self.page.wait("location.href == 'about:blank'", TIMEOUT_S)
        self.page.open(url)

    def load(self, fragment: str = "") -> None:
        """Reload the lab and its Python runtime at a URL fragment."""
        self.start_loading(f"{self.url}#{fragment}")
        self.page.wait("document.querySelector('#lab')?.hidden === false", TIMEOUT_S)

    def open(self, fragment: str = "") -> None:
        """Navigate to a URL fragment without reloading, even if it is the current one."""
        self.page.run(
            f"history.replaceState(null, '', {json.dumps('#' + fragment)}); dispatchEvent(new Event('hashchange'))"
        )

    def text(self, selector: str) -> str:
        """Return the text of the visible elements that match."""
        visible = (
            f"[...document.querySelectorAll({json.dumps(selector)})].filter(item => item.checkVisibility())"
        )
        return "\n".join(self.page.run(f"{visible}.map(item => item.innerText)"))

    def click(self, selector: str) -> None:
        """Click an element with the mouse. Fail if it is hidden or covered."""
        point = self.page.run(f"""{{
            const element = document.querySelector({json.dumps(selector)})
            element.scrollIntoView({{ block: 'nearest' }})
            const box = element.getBoundingClientRect()
            const x = box.x + box.width / 2, y = box.y + box.height / 2
            element.contains(document.elementFromPoint(x, y)) && {{ x, y }}
        }}""")
        assert point, f"the mouse cannot reach {selector}"
        for kind in ("mousePressed", "mouseReleased"):
            self.page.send("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **point)

    def press(self, key: str) -> None:
        event = {"key": key, "windowsVirtualKeyCode": KEY_CODES.get(key, 0)}
        self.page.send("Input.dispatchKeyEvent", type="keyDown", text="\r" if key == "Enter" else "", **event)
        self.page.send("Input.dispatchKeyEvent", type="keyUp", **event)

    def set_preferences(self, *, dark: bool = False, motion: bool = False) -> None:
        """Emulate the system's colour scheme and reduced-motion preferences."""
        features = [
            {"name": "prefers-color-scheme", "value": "dark" if dark else "light"},
            {"name": "prefers-reduced-motion", "value": "no-preference" if motion else "reduce"},
        ]
        self.page.send("Emulation.setEmulatedMedia", features=features)


class PlainHandler(SimpleHTTPRequestHandler):
    """A static file server that knows only the basic MIME types."""

    def guess_type(self, path: str | PathLike[str]) -> str:
        is_known = Path(path).suffix in (".html", ".css", ".js")
        return super().guess_type(path) if is_known else "application/octet-stream"

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


@contextmanager
def serve_lab() -> Iterator[LabPage]:
    """Build the lab, serve it under a path, and load it in a browser."""
    program = find_chromium()
    assert program, "Chromium is not installed (package chromium)"
    with tempfile.TemporaryDirectory() as site:
        subprocess.run(
            [sys.executable, ROOT / "scripts" / "lib" / "lab.py", "--build", PATH], cwd=site, check=True
        )
        handler = partial(PlainHandler, directory=site)
        with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, browser(program) as page:
            Thread(target=server.serve_forever).start()
            try:
                lab = LabPage(page, f"http://127.0.0.1:{server.server_port}/{quote(PATH)}/", Path(site, PATH))
                page.resize(*PROJECTOR)
                lab.set_preferences()
                lab.load()
                yield lab
            finally:
                server.shutdown()


def take_screenshot() -> None:
    """Write the screenshot for docs/learn-raft/README.md."""
    with serve_lab() as lab:
        lab.page.resize(*PROJECTOR, scale=1.5)  # also enables animations
        lab.open(SCREENSHOT_FRAGMENT)
        assert not lab.text("#notice"), "choose another SCREENSHOT_FRAGMENT"
        lab.page.wait("!document.getAnimations().length", TIMEOUT_S)
        lab.page.screenshot(SCREENSHOT, *PROJECTOR, scale=1.5)
    print(f"wrote {SCREENSHOT}")


if __name__ == "__main__":
    take_screenshot()
