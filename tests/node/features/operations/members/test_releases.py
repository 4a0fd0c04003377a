"""Releases are ordered and written as `packaging` does it."""

from packaging.version import Version

from node.features.operations.members.releases import Release

STAGES = ("-dev.0", "a1", "-b.2", "rc2", "-rc.10", "", "+Build-a", ".post1")
TEXTS = [version + stage for version in ("1.10.0", "1.2.0", "0.9.11") for stage in STAGES]


def test_order_and_text_agree_with_pep_440():
    assert list(map(str, sorted(map(Release.parse, TEXTS)))) == list(map(str, sorted(map(Version, TEXTS))))
