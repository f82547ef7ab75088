"""Bundles the dashboard and a recording into one self-contained HTML file.

Its Content-Security-Policy blocks all requests and allows only the bundled scripts, so task names cannot inject code.
"""

from __future__ import annotations

import gzip
import re
from base64 import b64encode
from collections.abc import Iterable
from hashlib import sha256
from io import BytesIO
from pathlib import Path

from raftctl.dashboard.recording import GZIP_LEVEL

STATIC_DIR = Path(__file__).parent / "page"
MODULE_OVERRIDES = {"connection.js": "recording.js"}
"""Replaces the server connection with the recording."""

_IMPORT = re.compile(r"^import \{\s*(\w+(?:,\s+\w+)*),?\s*\} from '\./([\w-]+\.js)'$", re.MULTILINE)
_EXPORT = re.compile(r"^export (?=(?:async )?(?:function\*?|class|const) (\w+))", re.MULTILINE)
_UNSUPPORTED = re.compile(r"^(?:import|export)\b.*", re.MULTILINE)


def build_replay_html(messages: Iterable[bytes]) -> str:
    """Return an HTML document that replays `messages`."""
    style = (STATIC_DIR / "style.css").read_text(encoding="utf-8")
    script = bundle_modules("main.js")
    policy = (
        f"default-src 'none'; script-src '{_hash_for_csp(script)}'; style-src '{_hash_for_csp(style)}'; "
        "img-src blob: data:; base-uri 'none'; form-action 'none'"
    )
    # Base64 guarantees that the recording cannot contain a closing tag.
    compressed = BytesIO()
    with gzip.GzipFile(fileobj=compressed, mode="wb", compresslevel=GZIP_LEVEL) as file:
        file.writelines(messages)
    recording = b64encode(compressed.getvalue()).decode()
    html = (STATIC_DIR / "index.html").read_text(encoding="utf-8")
    for marker, replacement in (
        (
            '<meta charset="utf-8">',
            f'<meta charset="utf-8">\n<meta http-equiv="content-security-policy" content="{policy}">',
        ),
        ('<link rel="stylesheet" href="page/style.css">', f"<style>{style}</style>"),
        ('<script type="module" src="page/main.js"></script>', f'<script type="module">{script}</script>'),
        ("</html>", f'<script type="text/plain" id="recording">{recording}</script>\n</html>'),
    ):
        assert html.count(marker) == 1, f"index.html must contain this once: {marker}"
        html = html.replace(marker, replacement)
    return html


def _hash_for_csp(text: str) -> str:
    """Return the CSP hash source for an inline script or style sheet."""
    return f"sha256-{b64encode(sha256(text.encode()).digest()).decode()}"


def bundle_modules(name: str) -> str:
    """Bundle a JavaScript module and its transitive imports into one script.

    ES module imports need a server, so each module is wrapped in a function that returns its exports.
    """
    functions: list[str] = []
    seen: set[str] = set()

    def add(name: str) -> None:
        seen.add(name)
        code = (STATIC_DIR / MODULE_OVERRIDES.get(name, name)).read_text(encoding="utf-8")
        for match in _IMPORT.finditer(code):
            if match[2] not in seen:
                add(match[2])
        exports = ", ".join(_EXPORT.findall(code))
        code = _EXPORT.sub("", _IMPORT.sub(r"const { \1 } = modules['\2']", code))
        if statement := _UNSUPPORTED.search(code):
            raise ValueError(f"{name}: unsupported import or export syntax: {statement[0]}")
        functions.append(f"modules['{name}'] = (() => {{\n{code}\nreturn {{ {exports} }}\n}})()\n")

    add(name)
    return "const modules = {}\n" + "".join(functions)
