"""Drives headless Chromium through the DevTools protocol.

Messages are NUL-terminated JSON sent over two pipes, so no port or library is needed
(https://chromedevtools.github.io/devtools-protocol/).
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.waiting import wait_until

PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
EXIT_TIMEOUT_S = 10.0


def find_chromium() -> str | None:
    """Return the browser's path, or None if it is not installed."""
    return next(filter(None, map(shutil.which, PROGRAMS)), None)


class Page:
    """An open browser page.

    Attributes:
        errors: uncaught script exceptions and logged errors.
    """

    def __init__(self, commands: int, responses: int) -> None:
        self._commands = commands
        self._responses = responses
        self._buffer = b""
        self._request_id = 0
        self._session = ""
        self.errors: list[str] = []
        [target] = [info for info in self.send("Target.getTargets")["targetInfos"] if info["type"] == "page"]
        attached = self.send("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.send(f"{domain}.enable")

    def send(self, method: str, **parameters: Any) -> Any:
        """Send a DevTools command and return its result."""
        self._request_id += 1
        command = {"id": self._request_id, "method": method, "params": parameters}
        if self._session:
            command["sessionId"] = self._session
        os.write(self._commands, json.dumps(command).encode() + b"\0")
        while True:
            response = self._read()
            if response.get("id") == self._request_id:
                assert "error" not in response, f"{method}: {response['error']}"
                return response["result"]
            match response.get("method"):
                case "Runtime.exceptionThrown":
                    self.errors.append(str(response["params"]["exceptionDetails"]))
                case "Log.entryAdded" if response["params"]["entry"]["level"] == "error":
                    self.errors.append(str(response["params"]["entry"]))

    def _read(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            data = os.read(self._responses, 1 << 20)
            assert data, "the browser has exited"
            self._buffer += data
        message, _, self._buffer = self._buffer.partition(b"\0")
        decoded: dict[str, Any] = json.loads(message)
        return decoded

    def open(self, url: str) -> None:
        """Navigate to a URL."""
        self.send("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Return the value of a JavaScript expression."""
        response = self.send("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, f"{script}: {response['exceptionDetails']}"
        return response["result"].get("value")

    def wait(self, script: str, timeout_s: float) -> Any:
        """Wait until a JavaScript expression is true, and return its value."""
        try:
            return wait_until(lambda: self.run(script), timeout_s, script)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.run('document.body.innerText')}\n{self.errors}") from None

    def press(self, selector: str) -> str:
        """Click an element and return its text from before the click."""
        script = "(element => { const text = element.textContent; element.click(); return text })"
        return str(self.run(f"{script}(document.querySelector({json.dumps(selector)}))"))

    def screenshot(
        self, path: Path, width: int, height: int, *, dark: bool = False, scale: float = 1
    ) -> None:
        """Save a screenshot."""
        self.resize(width, height, dark=dark, scale=scale)
        self.run("new Promise(resolve => requestAnimationFrame(() => requestAnimationFrame(resolve)))")
        path.write_bytes(base64.b64decode(self.send("Page.captureScreenshot")["data"]))

    def resize(self, width: int, height: int, *, dark: bool = False, scale: float = 1) -> None:
        """Set the viewport size and colour scheme."""
        self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=width < 500,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.send("Emulation.setEmulatedMedia", features=[scheme])


@contextmanager
def browser(program: str) -> Iterator[Page]:
    """Start a browser, and yield its page."""
    browser_input, commands = os.pipe()
    responses, browser_output = os.pipe()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        options = [
            "--headless=new", "--remote-debugging-pipe", f"--user-data-dir={profile}", "--no-first-run",
            "--disable-gpu", "--disable-dev-shm-usage", "--disable-background-networking", "--no-sandbox",
            "--window-size=1440,900", "about:blank",
        ]  # fmt: skip
        # Chromium reads commands from descriptor 3 and writes responses to descriptor 4.
        shell = f'exec "$0" "$@" 3<&{browser_input} 4>&{browser_output}'
        process = subprocess.Popen(
            ["bash", "-c", shell, program, *options],
            pass_fds=(browser_input, browser_output),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(browser_input)
        os.close(browser_output)
        try:
            page = Page(commands, responses)
            yield page
            page.send("Browser.close")
        finally:
            with suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT_S)
            process.kill()
            process.wait()
            os.close(commands)
            os.close(responses)
