"""Formats Markdown, and updates the sections of a results page."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

LINE_WIDTH = 120


def table(columns: Sequence[str], rows: Sequence[Sequence[str]], *, text_columns: int = 1) -> str:
    """Format a Markdown table. The first `text_columns` columns align left, and the others align right."""
    separator = ["---"] * text_columns + ["---:"] * (len(columns) - text_columns)
    return "".join(f"| {' | '.join(row)} |\n" for row in (columns, separator, *rows))


def replace_section(page: Path, heading: str, text: str) -> None:
    """Replace the text under `## heading`, or append that section if the page does not have it.

    The rest of the page is kept, so hand-written notes belong in a section of their own.
    """
    parts = re.split(r"^(?=## )", page.read_text() if page.exists() else "", flags=re.MULTILINE)
    sections = {part.partition("\n")[0]: part for part in parts if part}
    sections[f"## {heading}"] = f"## {heading}\n\n{wrap(text)}"
    page.write_text("\n".join(f"{section.strip()}\n" for section in sections.values()))


def wrap(markdown: str) -> str:
    """Wrap paragraphs at `LINE_WIDTH` columns. Headings, tables and lists are left unchanged."""
    blocks = (
        block
        if block.startswith(("#", "|", "- "))
        else textwrap.fill(block, LINE_WIDTH, break_long_words=False, break_on_hyphens=False)
        for block in markdown.strip().split("\n\n")
    )
    return "\n\n".join(blocks) + "\n"
