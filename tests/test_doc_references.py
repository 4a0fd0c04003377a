"""Links, error messages, comments and tests refer only to pages, sections and decisions that exist."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

from tests.support.project.sources import text_files
from tests.support.runbooks import read_runbook

ROOT = Path(__file__).parent.parent
CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
RELATIVE_LINK = re.compile(r"\]\((?!\w+:)([^)\s]+)\)")
PAGE_PATH = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
RUNBOOK_CALL = re.compile(r'runbook\("([\w-]+\.md)"(?:, "([^"]+)")?\)')


@functools.cache
def _anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    prose = CODE_BLOCK.sub("", page.read_text("utf-8"))
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def _resolves(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or anchor in _anchors(target))


def test_links_in_markdown_files_resolve() -> None:
    pages = [source for source in text_files() if source.name.endswith(".md")]
    links = [(page.name, link) for page in pages for link in RELATIVE_LINK.findall(CODE_BLOCK.sub("", page.text))]
    assert links
    broken = [f"{name}: {link}" for name, link in links if not _resolves(link, ROOT / name)]
    assert not broken, "\n".join(broken)


def test_pages_that_the_code_names_exist() -> None:
    paths = [(source.name, path) for source in text_files() for path in PAGE_PATH.findall(source.text)]
    assert paths
    broken = [f"{name}: {path}" for name, path in paths if not _resolves(path, ROOT / "README.md")]
    assert not broken, "\n".join(broken)


def test_cited_decisions_exist() -> None:
    text = "".join(page.read_text("utf-8") for page in (ROOT / "docs/contributing/decisions").glob("*.md"))
    numbers = re.findall(r"^## (\d+)\. ", text, re.MULTILINE)
    assert len(numbers) == len(set(numbers))

    cited = {number for source in text_files() for number in re.findall(r"[Dd]ecision (\d+)", source.text)}
    assert cited
    assert cited <= set(numbers)


def test_runbooks_that_slower_tests_follow_exist() -> None:
    calls = [call for source in text_files() for call in RUNBOOK_CALL.findall(source.text)]
    assert calls
    for page, section in calls:
        assert read_runbook(page, section).commands, f"{page}: {section}"


@pytest.mark.parametrize(
    ("link", "is_valid"),
    [("a.md", True), ("#a-members-log", True), ("b.md", False), ("a.md#log", False), ("#comment", False)],
)
def test_link_check_on_examples(link: str, is_valid: bool, tmp_path: Path) -> None:
    page = tmp_path / "a.md"
    page.write_text("## A member's `log`\n\n```sh\n# Comment\n```\n")
    assert _resolves(link, page) == is_valid
