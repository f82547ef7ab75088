"""Sphinx configuration for ``scripts/docs``.

The source directory is the repository root, so relative links work both on the site and in the plain Markdown files.
"""

import sys
from pathlib import Path

import raftctl

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = "raft-scheduler"
release = raftctl.__version__
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "navigation",
    "generated_reference",
]

root_doc = "README"
include_patterns = [
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "docs/**.md",
    "docs/**.rst",
    "contrib/**README.md",
    "protos/README.md",
]
exclude_patterns = [".*", "**/.*", "build", "venv"]

myst_heading_anchors = 4
highlight_language = "none"
smartquotes = False  # would turn the hyphens of --option into a dash

default_role = "py:obj"
add_module_names = False
autoclass_content = "both"
autodoc_member_order = "bysource"
napoleon_use_ivar = True
maximum_signature_line_length = 88
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_search_scorer = str(Path(__file__).parent / "_ext/search_scorer.js")
html_copy_source = False
html_show_copyright = False
copybutton_exclude = ".gp, .go"  # prompts and output
