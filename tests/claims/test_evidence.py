"""Every sentence of README.md and SECURITY.md has evidence, and that evidence exists.

`readme.yaml` and `security.yaml` each hold a list of `Claim`. After you add or reword a sentence, check that a test or
a measurement proves it as worded, and copy the sentence from this test's failure into that list.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec
import pytest

from tests.support.project.sources import ROOT

CODE_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
HEADING_OR_TABLE_HEADER = re.compile(r"^#.*|^\|.*\n\| ---.*", re.MULTILINE)
IMAGE = re.compile(r"!\[[^\]]*\]\([^)]*\)")
LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")
SENTENCE_BOUNDARY = re.compile(r"\n\n|^- |^\||(?<=\.)\s", re.MULTILINE)


class Measurement(msgspec.Struct, forbid_unknown_fields=True):
    """A published result: a file relative to the repository's root, and the text in it that has the figures."""

    file: str
    quote: str


class Claim(msgspec.Struct, forbid_unknown_fields=True):
    """One or more sentences, and their evidence.

    Attributes:
        text: The sentences without markup. The first sentence of a table row includes the row's label.
        tests: Test functions of any tier, as `FILE::NAME` relative to `tests/`.
        exempt: The reason why the text needs no evidence. It must promise nothing about the product. A warning names a
            protection that the product lacks.
    """

    text: str
    tests: tuple[str, ...] = ()
    measurements: tuple[Measurement, ...] = ()
    exempt: Literal["advice", "assumption", "audience", "link", "not tried", "policy", "warning"] | None = None


def sentences(markdown: str) -> list[str]:
    """Return the sentences of all paragraphs, lists and table rows, without markup and line breaks."""
    text = markdown
    for ignored in (CODE_BLOCK, HEADING_OR_TABLE_HEADER, IMAGE):
        text = ignored.sub("", text)
    text = LINK.sub(r"\1", text).replace("**", "").replace("`", "")

    parts = [_on_one_line(part).strip("| ") for part in SENTENCE_BOUNDARY.split(text)]
    return [part for part in parts if part]


def find_gaps(markdown: str, claims: list[Claim]) -> Iterator[str]:
    """Yield each difference between a page and its claims, and each piece of evidence that is missing."""
    written = sentences(markdown)
    listed = [sentence for claim in claims for sentence in sentences(claim.text)]
    yield from (f"not listed: {sentence}" for sentence in written if sentence not in listed)
    yield from (f"no longer on the page: {sentence}" for sentence in listed if sentence not in written)

    for claim in claims:
        if not (claim.tests or claim.measurements or claim.exempt):
            yield f"no evidence: {claim.text}"
        for test in claim.tests:
            file, _, name = test.partition("::")
            definition = re.compile(rf"^(async )?def {re.escape(name)}\(", re.MULTILINE)
            if not name.startswith("test_") or not definition.search(_read(ROOT / "tests" / file)):
                yield f"no such test: {test}"
        for measurement in claim.measurements:
            if measurement.quote not in _on_one_line(_read(ROOT / measurement.file)):
                yield f"no such measurement: {measurement.quote} in {measurement.file}"


def _on_one_line(text: str) -> str:
    return " ".join(text.split())


def _read(file: Path) -> str:
    return file.read_text() if file.is_file() else ""


@pytest.mark.parametrize(("page", "evidence"), [("README.md", "readme.yaml"), ("SECURITY.md", "security.yaml")])
def test_every_sentence_has_evidence(page: str, evidence: str) -> None:
    claims = msgspec.yaml.decode(Path(__file__).with_name(evidence).read_bytes(), type=list[Claim])
    gaps = list(find_gaps((ROOT / page).read_text(), claims))
    assert not gaps, "\n".join([f"update tests/claims/{evidence}:", *gaps])


def test_added_and_reworded_sentences_are_reported() -> None:
    page = "# Title\n\nIt is\n[**safe**](a.md). It is very fast.\n\n- New\n\n| A | B |\n| --- | --- |\n| Row | Cell |\n"
    assert list(find_gaps(page, [Claim("It is safe. It is fast.", exempt="advice")])) == [
        "not listed: It is very fast.",
        "not listed: New",
        "not listed: Row | Cell",
        "no longer on the page: It is fast.",
    ]


@pytest.mark.parametrize(
    ("claim", "problem"),
    [
        (Claim("Safe."), "no evidence"),
        (Claim("Safe.", tests=("absent.py::test_a",)), "no such test"),
        (Claim("Safe.", tests=("claims/test_evidence.py::test_every",)), "no such test"),
        (Claim("Safe.", tests=("claims/test_evidence.py::sentences",)), "no such test"),
        (Claim("Safe.", measurements=(Measurement("absent.md", "2 s"),)), "no such measurement"),
        (Claim("Safe.", measurements=(Measurement("LICENSE", "2.26 s"),)), "no such measurement"),
    ],
)
def test_missing_evidence_is_reported(claim: Claim, problem: str) -> None:
    (gap,) = find_gaps("Safe.", [claim])
    assert gap.startswith(problem)
