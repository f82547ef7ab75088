"""Documentation conventions: working links, complete indexes, and no history."""

import re
from pathlib import Path

import pytest

from tests.project.source_files import (
    ROOT,
    assert_none,
    lines_matching,
    read_lines,
    relative_name,
    text_files,
)

pytestmark = pytest.mark.static


def link_exists(directory: Path, link: str) -> bool:
    """Return whether a link's target file and ``#`` anchor exist."""
    name, _, anchor = link.partition("#")
    path = directory / name
    if not anchor or not path.exists():
        return path.exists()
    text = path.read_text(encoding="utf-8")
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    # Derive anchors as GitHub does.
    anchors = [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]
    return anchor in anchors or f'<a id="{anchor}">' in text


def test_documentation_links_resolve() -> None:
    link = re.compile(r"\]\((?!https?://|mailto:)([^)\s]+)")
    violations = [
        f"{relative_name(path)}: {target}"
        for path in text_files()
        if path.suffix == ".md"
        for target in link.findall(path.read_text(encoding="utf-8"))
        if not link_exists(path.parent, path.name + target if target.startswith("#") else target)
    ]
    assert_none(violations, "a dead link")


def test_security_table_cites_existing_tests() -> None:
    _header, *rows = [line for line in read_lines(ROOT / "docs" / "SECURITY.md") if line.startswith("| ")]
    cited_tests = [re.findall(r"`(\S+\.py)`", row.split(" | ")[-1]) for row in rows]
    assert all(cited_tests)
    assert_none(
        [name for row in cited_tests for name in row if not (ROOT / "tests" / name).exists()], "no such test"
    )


def test_referenced_documents_exist() -> None:
    mention = re.compile(r"(?<![\w/])docs/[\w./-]+\.\w+(?:#[\w-]+)?")
    violations = [
        f"{relative_name(path)}: {target}"
        for path in text_files()
        for target in mention.findall(path.read_text(encoding="utf-8"))
        if not link_exists(ROOT, target)
    ]
    assert_none(violations, "no such document")


def test_contrib_index_is_complete() -> None:
    listed = re.findall(r"\]\(([\w-]+)/README\.md\)", (ROOT / "contrib" / "README.md").read_text())
    assert set(listed) == {path.name for path in (ROOT / "contrib").iterdir() if path.is_dir()}


def test_only_the_changelog_tells_history() -> None:
    """Describe what a version's data or nodes are like as a present fact, such as "calls from 1.x lack it"."""
    diary = re.compile(
        r"\b(since|until|as of|(new|added|changed|deprecated) in) "
        r"(version |release )?(format \d|[012]\.[\dx]+\b(?! ?m?s\b))"
        r"|\b(it|that|this|they|we|which) used to\b|\bused to be\b|\bformerly\b",
        re.IGNORECASE,
    )
    paths = [path for path in text_files() if not relative_name(path).startswith(("tests/", "CHANGELOG"))]
    assert_none(lines_matching(diary, paths), "describe the present, and leave the history to the changelog")
