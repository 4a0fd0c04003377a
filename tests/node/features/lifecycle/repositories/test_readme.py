"""The sanitizing of READMEs, and the limits on rendering them."""

import pytest

from consensus.system import clock
from node.features.lifecycle.repositories import readme
from node.features.lifecycle.repositories.readme import render_readme


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("# Title", "<h2>Title</h2>"),
        ("<script>alert(1)</script>", "<p>&lt;script&gt;alert(1)&lt;/script&gt;</p>"),
        ("[a](java&#115;cript:alert(1))", "<p>[a](javascript:alert(1))</p>"),
        ("[a](/ui/logout) [b](//example.com) [c](data:image/png;base64,AA)", "<p>a b c</p>"),
        ("![<b>](https://example.com/a.png)", "<p>&lt;b&gt;</p>"),
        ("[a](https://a.test 'b')", '<p><a href="https://a.test" rel="nofollow noopener noreferrer">a</a></p>'),
        ("```notice\n<b>\n```", "<pre><code>&lt;b&gt;</code></pre>"),
        ("| a |\n| -: |", "<table><thead><tr><th>a</th></tr></thead></table>"),
    ],
)
def test_only_safe_markup_remains(source: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readme, "MAX_CPU_SECONDS", 60)
    assert render_readme(source).replace("\n", "") == expected


@pytest.mark.parametrize(
    "source",
    [
        "![" * 15_000,
        "*a " * 10_000,
        f"[a]: https://example.com/{'x' * 15_000}\n\n" + "[a] " * 1000,
        ("|a" * 300 + "\n" + "|-" * 300 + "\n" + "a\n" * 200 + "\n") * 15,
    ],
    ids=["brackets", "emphasis", "references", "tables"],
)
def test_hostile_document_has_bounded_cost(source: str) -> None:
    started = clock.thread_cpu_seconds()
    assert len(render_readme(source)) < 1_000_000
    assert clock.thread_cpu_seconds() - started < 2
