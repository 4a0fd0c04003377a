"""Tests for the specs of tag rules, quotas and pins."""

import msgspec
import pytest

from consensus.model.names import Digest
from consensus.model.rules import (
    PIN_KIND,
    PINS,
    TAG_RULE_KIND,
    TAG_RULES,
    Pin,
    Quota,
    TagChange,
    TagRule,
    Version,
    Violation,
    attachment_subject,
    parse_version,
    pinned_until_ms,
)

DIGEST = Digest("sha256", "ab" * 32)
PIN = {"repository": "app", "digest": str(DIGEST), "expires": "1970-01-01T00:00:01Z"}
ROWS = [
    (TAG_RULE_KIND, "releases", b'{"repositories":["**/app"],"immutable":["v*"],"except_tags":["*-rc"]}'),
    (TAG_RULE_KIND, "all", b'{"repositories":["prod/*"],"immutable":["*"],"allow_delete":true}'),
    (TAG_RULE_KIND, "names", b'{"repositories":["prod/*"],"allow":["rc-*"],"allow_versions":true,"deny":["*-dev"]}'),
]
RULES = TAG_RULES.filled(ROWS)


@pytest.mark.parametrize(
    ("repository", "tag", "change", "rule"),
    [
        ("app", "v1", "create", None),
        ("app", "v1", "move", "releases"),
        ("team/app", "v1", "delete", "releases"),
        ("app", "v1-rc", "move", None),
        ("app", "latest", "move", None),
        ("other", "v1", "move", None),
        ("prod/app", "v1.0.0", "move", "all"),
        ("prod/app", "v1.0.0", "delete", "releases"),
        ("prod/web", "latest", "delete", None),
        ("prod/web", "rc-1", "create", None),
        ("prod/web", "1.0.0", "create", None),
        ("prod/web", "1.0.0-dev", "create", "names"),
        ("prod/web", "latest", "create", "names"),
        ("prod/web", f"sha256-{DIGEST.hex}.sig", "move", None),
        ("prod/web", "sha256-ab.sig", "move", "all"),
    ],
)
def test_first_rule_by_name_refuses_a_change(repository: str, tag: str, change: TagChange, rule: str | None) -> None:
    expected = rule and Violation("name" if change == "create" else change, rule, repository, tag)
    is_exempt = DIGEST.hex in tag
    assert RULES.check_tag(repository, tag, change, holds_attachment=is_exempt, gets_attachment=is_exempt) == expected


def test_parse_version() -> None:
    assert parse_version("v1.20.3") == Version(1, 20, 3, "")
    assert parse_version("0.0.0-rc.1_build") == Version(0, 0, 0, "rc.1")
    assert parse_version("1.4.0_up2") == Version(1, 4, 0, "")
    assert not any(map(parse_version, ("1.2", "01.2.3", "1.2.3.4", "1.2.3-", "V1.2.3", f"1.2.{'9' * 19}")))
    assert not any(map(parse_version, ("1.2.3-..", "1.2.3__", "1.2.3-a_b_c")))


def test_attachment_subject() -> None:
    tag = f"sha256-{DIGEST.hex}"
    assert {attachment_subject(tag + suffix) for suffix in ("", ".sig", ".att")} == {DIGEST}
    assert not any(map(attachment_subject, (tag[:-1], f"{tag}0", f"{tag}.", f"{tag}-x", f"x{tag}", tag.upper())))


@pytest.mark.parametrize(
    ("spec_type", "spec", "message"),
    [
        (TagRule, {"repositories": ["a"], "immutable": ["*"], "allow_move": True, "allow_delete": True}, "no effect"),
        (TagRule, {"repositories": ["a"], "immutable": [], "deny": ["*"], "except_tags": ["v*"]}, "without immutable"),
        (TagRule, {"repositories": ["a"]}, "is required"),
        (TagRule, {"repositories": ["a"], "allow": ["a/b"]}, "matching regex"),
        (Quota, {}, "is required"),
        (Quota, {"max_bytes": -1}, ">= 0"),
        (Quota, {"max_tags": 2**63}, "<="),
        (Pin, PIN | {"repository": "team/*"}, "not a glob"),
        (Pin, PIN | {"digest": "sha256:ab"}, "matching regex"),
        (Pin, PIN | {"expires": "2030-01-01T00:00:00"}, "timezone"),
    ],
)
def test_invalid_spec_is_rejected(spec_type: type, spec: dict[str, object], message: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=message):
        msgspec.json.decode(msgspec.json.encode(spec), type=spec_type)


def test_pin_that_expires_last_counts() -> None:
    times = ("0001-01-01T00:00:00+23:00", "9999-12-31T23:59:59-01:00", "2030-01-01T00:00:00Z")
    rows = [(PIN_KIND, time, msgspec.json.encode(PIN | {"expires": time})) for time in times]
    assert pinned_until_ms(PINS.filled(rows), "app", DIGEST.packed) == 253_402_304_399_000
    assert pinned_until_ms(PINS.filled(rows), "other", DIGEST.packed) == 0
