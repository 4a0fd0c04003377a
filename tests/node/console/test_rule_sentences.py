"""The sentences on a project's page of rules."""

from __future__ import annotations

from typing import Any

import pytest

from node.console.fields import fields_of
from node.features.identity.projects.rule_sentences import RuleText, describe_rule
from node.features.loaded import KINDS
from node.schemas.resources import ResourceDocument

SCHEMAS = {kind.name: kind.schema for kind in KINDS}


def describe(kind: str, spec: dict[str, Any]) -> RuleText:
    return describe_rule(fields_of(SCHEMAS[kind]), ResourceDocument(kind, "rule", spec), "team")


@pytest.mark.parametrize(
    ("kind", "spec", "sentence"),
    [
        (
            "RetentionPolicy",
            {"repositories": ["team/**"], "keep_last": 10, "keep_pulled_within": "30d", "keep_tags": ["v*"]},
            "Remove all tags, but keep the newest 10 tags of each repository and those pulled or set within 30 days. "
            "Never remove the tags that match `v*`.",
        ),
        (
            "RetentionPolicy",
            {"repositories": ["team/app"], "remove_untagged_after": "1d"},
            "Remove the images in `team/app` that have had no tag for 1 day.",
        ),
        (
            "TagRule",
            {"immutable": ["v*"], "except_tags": ["*-rc"], "allow_delete": True, "deny": ["latest"]},
            "The tags that match `v*`, except for `*-rc`, cannot be moved. A new tag must not match `latest`.",
        ),
        (
            "AdmissionPolicy",
            {"vulnerabilities": {}},
            "Block the images that have a critical vulnerability or have not been scanned.",
        ),
        (
            "AdmissionPolicy",
            {"mode": "warn", "vulnerabilities": {"deny_severity": "high", "unscanned": "allow"}},
            "Warn about the images that have a high or worse vulnerability.",
        ),
        (
            "ReplicationRule",
            {"tags": ["v*"], "regions": ["eu", "us", "ap"], "min_regions": 2},
            "Copy the images tagged `v*` to 2 of `eu`, `us` and `ap`.",
        ),
        (
            "DurabilityRule",
            {"copies": 3, "wait_on_push": True},
            "Store each layer in at least 3 regions. A push waits for the copies.",
        ),
        (
            "RetentionPolicy",
            {"keep_majors": 2, "except_tags": ["*-rc"]},
            "Remove all version tags, but keep the highest versions (2 major). "
            "The policy neither removes nor protects the tags that match `*-rc`.",
        ),
        ("ReplicationRule", {"types": ["*helm*"], "regions": ["eu"]}, "Copy every image of the type `*helm*` to `eu`."),
        ("ResidencyRule", {"denied_regions": ["us", "ap"]}, "Never store or serve the layers in `us` or `ap`."),
        ("Quota", {"max_bytes": "5GiB", "max_tags": 0}, "The project can have at most 5 GiB and 0 tags."),
    ],
)
def test_sentence_says_what_the_rule_does(kind: str, spec: dict[str, Any], sentence: str) -> None:
    assert describe(kind, spec) == RuleText(sentence, [])


def test_settings_that_the_sentence_leaves_out_are_listed() -> None:
    retention = describe("RetentionPolicy", {"tags": [], "keep_last": 1, "remove_untagged_after": "7d"})
    assert retention.other_settings == ["Tags: none", "Newest tags to keep: 1"]

    admission = describe("AdmissionPolicy", {"vulnerabilities": {"only_fixable": True}})
    assert len(admission.other_settings) == 1
    assert "fix: yes" in admission.other_settings[0]
