"""Sphinx extension that derives the sidebar from docs/README.md, so that no page needs a toctree directive.

Each section of that index becomes a sidebar section, with the pages that its list items begin with. Sphinx warns about
any page that is missing from the index.
"""

import posixpath
import re
import shutil

from sphinx.application import Sphinx

INDEX = "docs/README"

SUBPAGES = {
    "contrib/README": ["*/README"],
}
"""Pages that are nested under another page instead of being listed in the index."""


def render_toctree(entries: list[str], caption: str = "") -> str:
    """Render a toctree that appears only in the sidebar."""
    options = [":hidden:", ":glob:", *([f":caption: {caption}"] if caption else [])]
    return "\n".join(["", "```{toctree}", *options, "", *entries, "```", ""])


def add_toctrees(app: Sphinx, page: str, source: list[str]) -> None:
    if page in SUBPAGES:
        source[0] += render_toctree(SUBPAGES[page])
    elif page == INDEX:
        source[0] = f"---\norphan: true\n---\n{source[0]}"
    elif page == app.config.root_doc:
        for section in (app.srcdir / f"{INDEX}.md").read_text(encoding="utf-8").split("\n## ")[1:]:
            entries = []
            for title, link in re.findall(r"(?m)^- \[(.+?)\]\((\S+?)\.md\)", section):
                target = posixpath.normpath(f"docs/{link}")
                entries.append(f"{title} <{'self' if target == page else target}>")
            source[0] += render_toctree(entries, caption=section.partition("\n")[0])


def copy_home_page(app: Sphinx, error: Exception | None) -> None:
    if error is None:
        shutil.copy(app.outdir / f"{app.config.root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_toctrees)
    app.connect("build-finished", copy_home_page)
