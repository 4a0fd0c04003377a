"""A released name of a stable interface disappears only with an entry in the changelog."""

import re

import pytest

from tests.frozen.documented_names import ROOT, Name, current_names, released_names

FIRST_LISTED_RELEASE = "1.0.0rc3"
API_FIELDS = ("request-field", "response-field", "error-field")


def unannounced(missing: set[Name], changelog: str) -> list[Name]:
    """Return the missing names that no entry mentions. The entry of a name also covers the names that belong to it."""
    newer, heading, _ = changelog.partition(f"\n## {FIRST_LISTED_RELEASE}\n")
    assert heading, f"the changelog has no heading for {FIRST_LISTED_RELEASE}"
    entries = re.split(r"\n(?=\n| *[-|] )", newer)  # Paragraphs, list items and table rows.
    quoted = [set(re.findall(r"`(.+?)`", " ".join(entry.split()))) for entry in entries]

    missing_owners = {name.text for name in missing if name.category in ("command", "kind", "metric", "operation")}
    found = []
    for name in sorted(missing):
        enclosing_field = name._replace(text=name.text.rpartition(".")[0])
        is_covered = name.owner in missing_owners or enclosing_field in missing
        if not is_covered and not any(mentions(texts, name) for texts in quoted):
            found.append(name)
    return found


def mentions(texts: set[str], name: Name) -> bool:
    if name.category in API_FIELDS:  # Many operations can share one field, at different depths.
        return any(f".{name.text}".endswith(f".{text}") for text in texts)
    if not name.owner:
        return name.text in texts
    return {name.owner, name.text} <= texts or f"{name.owner} {name.text}" in texts


def test_the_changelog_has_every_released_name_that_this_build_lacks():
    missing = released_names() - current_names()
    names = unannounced(missing, (ROOT / "CHANGELOG.md").read_text())
    lines = [f"{name.category} `{name.text}`" + (f" of `{name.owner}`" if name.owner else "") for name in names]
    assert not lines, "Restore these names, or put them in backticks in CHANGELOG.md:\n" + "\n".join(lines)


COMMAND = Name("command", "", "meridian tag list")
FLAG = Name("flag", "meridian tag list", "--brief")
FIELD = Name("response-field", "GET /api/v1/pins", "items.reason")


@pytest.mark.parametrize(
    ("missing", "entries", "expected"),
    [
        ({COMMAND, FLAG}, "", [COMMAND]),
        ({COMMAND, FLAG}, "- `meridian tag\n  list` is removed.", []),
        ({COMMAND}, "- meridian tag list is removed, and so is `meridian tag list --brief`.", [COMMAND]),
        ({FLAG}, "- `meridian tag list --brief` is removed.", []),
        ({FLAG}, "| `--brief` of `meridian tag list` | Removed |", []),
        ({FLAG}, "- `meridian tag list` is faster.\n- `--brief` of `meridian repo list` is removed.", [FLAG]),
        ({FIELD, FIELD._replace(text="items.reason.code")}, "Pins have no `reason`.", []),
        ({FIELD}, "Pins have no `son`.", [FIELD]),
    ],
)
def test_only_a_newer_entry_with_the_whole_name_counts(missing, entries, expected):
    older = "`meridian tag list` has `--brief` and `reason`."
    changelog = f"## Unreleased\n\n{entries}\n\n## {FIRST_LISTED_RELEASE}\n\n{older}\n"
    assert unannounced(missing, changelog) == expected
