"""Renders a README, which any writer can choose, as HTML that is safe inside the console.

Raw HTML is shown as text, a link must be an absolute HTTP or mailto URL, and an image is replaced by its description.
"""

from __future__ import annotations

import asyncio
import html
from concurrent.futures import ThreadPoolExecutor
from functools import cache, lru_cache

from markdown_it import MarkdownIt
from markdown_it.token import Token
from markupsafe import Markup

from consensus.system import clock

MAX_CPU_SECONDS = 0.15
MAX_LINK_CHARACTERS = 200_000  # In all links together, because references can repeat one long URL.

_SAFE_SCHEMES = ("https://", "http://", "mailto:")


class _TooComplex(Exception):
    """A document has exceeded one of the limits."""


async def render_in_background(source: str) -> Markup:
    """Return the result of `render_readme` for a template, without blocking the event loop."""
    rendered = await asyncio.get_running_loop().run_in_executor(_renderer(), render_readme, source)
    return Markup(rendered)  # noqa: S704 (It has been sanitized.)


@cache
def _renderer() -> ThreadPoolExecutor:
    """One thread renders all READMEs, so that they cannot take the threads of pushes and pulls."""
    return ThreadPoolExecutor(1, thread_name_prefix="readme")


@lru_cache(maxsize=32)
def render_readme(source: str) -> str:
    """Return the HTML of a CommonMark document with tables. One that exceeds a limit is shown as plain text."""
    parser = _parser(deadline=clock.thread_cpu_seconds() + MAX_CPU_SECONDS)
    try:
        blocks = parser.parse(source)
        _sanitize([token for block in blocks for token in (block, *(block.children or ()))])
    except _TooComplex, RecursionError:
        return f"<pre>{html.escape(source)}</pre>"
    return str(parser.renderer.render(blocks, parser.options, {}))


def _parser(deadline: float) -> MarkdownIt:
    def check_deadline(*_: object) -> bool:
        if clock.thread_cpu_seconds() > deadline:
            raise _TooComplex
        return False

    parser = MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"])
    # With `alt`, the rule also runs for each further line of a block, and for each row of a table.
    parser.block.ruler.before("table", "deadline", check_deadline, {"alt": ["paragraph", "reference", "blockquote"]})
    parser.inline.ruler.before("text", "deadline", check_deadline)
    return parser


def _sanitize(tokens: list[Token]) -> None:
    link_characters = 0
    open_links = []  # The text of a link can contain an autolink.
    for token in tokens:
        url = str(token.attrs.get("href", ""))
        link_characters += len(url)
        if link_characters > MAX_LINK_CHARACTERS:
            raise _TooComplex

        token.info = ""  # The language of a code block would become a CSS class.
        if token.type != "ordered_list_open":
            token.attrs = {}

        match token.type:
            case "link_open":
                token.attrs = {"href": url, "rel": "nofollow noopener noreferrer"}
                token.hidden = not url.lower().startswith(_SAFE_SCHEMES)
                open_links.append(token)
            case "link_close":
                token.hidden = open_links.pop().hidden
            case "image":
                token.type = "text"
                token.content = token.content or "image"
            case "heading_open" | "heading_close":  # The page has the only heading of level 1.
                level = int(token.tag.removeprefix("h"))
                token.tag = f"h{min(level + 1, 6)}"
