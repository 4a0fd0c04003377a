"""The conversion of resources, as a function."""

import json

import pytest

from consensus.model import globs
from consensus.model.manifest import MAX_INTEGER
from consensus.model.resource_index import StoredResource
from node.features.loaded import KIND_CATALOG
from node.features.operations.convert.report import Report
from node.features.operations.convert.resources import NodeInputs, convert_resources, find_invalid
from node.resources.keys import decrypt_with, encrypt_with, id_of

ALL = {"repositories": ["**"]}
KEY = b"k" * 32
PURPOSE = "the identity provider's refresh token"
LDAP = {"url": "ldaps://ldap.example.com", "user_base_dn": "ou=people, o=example"}
OIDC = {"issuer": "https://id.example.com", "client_id": "meridian"}
SETTINGS = "ClusterSettings/default"


def convert(specs, settings=None):
    """Return the converted specs by `KIND/NAME`, and the problems."""
    old = [StoredResource(*key.split("/", 1), json.dumps(spec).encode(), 5, "", 0, "") for key, spec in specs.items()]
    report = Report()
    new = convert_resources(old, NodeInputs({id_of(KEY): KEY}, settings or {}), report)
    converted = {f"{resource.kind}/{resource.name}": json.loads(resource.spec) for resource in new}
    return converted, report.problems + find_invalid(new, KIND_CATALOG)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"DurabilityRule/a": {**ALL, "copies": 2}}, {"DurabilityRule/a": {**ALL, "copies": 2, "wait_on_push": True}}),
        ({"CopyRule/a": {**ALL, "copies": 1}}, {"DurabilityRule/a": {**ALL, "copies": 1}}),
        ({"PrefetchRule/a": ALL}, {"ReplicationRule/a": {**ALL, "mode": "prefetch"}}),
        (
            {"ReplicationRule/a": {**ALL, "regions": ["eu"], "copies": 1}},
            {"ReplicationRule/a": {**ALL, "regions": ["eu"], "min_regions": 1}},
        ),
        ({"ResidencyRule/a": {**ALL, "regions": ["us"]}}, {"ResidencyRule/a": {**ALL, "denied_regions": ["us"]}}),
        (
            {"ImmutabilityRule/team/a": ALL, "TagNamingRule/team/a": {**ALL, "deny": ["x"]}},
            {"TagRule/team/a": {**ALL, "immutable": ["*"]}, "TagRule/team/a-2": {**ALL, "deny": ["x"]}},
        ),
        (
            {"AdmissionPolicy/a": {**ALL, "vulnerabilities": {}}},
            {"AdmissionPolicy/a": {**ALL, "vulnerabilities": {"unknown_severity": "deny"}}},
        ),
        ({"OidcProvider/a": OIDC}, {"OidcProvider/a": {**OIDC, "device_flow": True}}),
        ({"LdapProvider/a": LDAP}, {"LdapProvider/a": {**LDAP, "group_base_dn": "o=example"}}),
        (
            {
                "Quota/a": {"repositories": ["team/**"], "max_tags": 5, "max_bytes": 9},
                "Quota/b": {"repositories": ["team", "team/**"], "max_tags": 7, "max_repositories": 1},
            },
            {"Quota/team": {"max_tags": 5, "max_bytes": 9, "max_repositories": 1}},
        ),
        ({"Quota/a": {"repositories": ["team/**"]}, "JoinToken/a": {}, "CatalogerChoice/default": {}}, {}),
        (
            {"AdvisoryFeed/a": {"content": {}, "newest_ms": {"PyPI": 1}}},
            {"AdvisoryFeed/a": {"content": {"newest_ms": {"PyPI": 1}}, "revision": 0}},
        ),
    ],
)
def test_resources_keep_their_effect(old, new):
    assert convert(old) == ({SETTINGS: {"history": {"max_events": 2_000_000}}, **new}, [])


@pytest.mark.parametrize(
    ("key", "spec", "remedy"),
    [
        ("PullOnlyRule/a", {"regions": ["ap"]}, "--role edge"),
        ("Quota/a", {"repositories": ["team/app"], "max_tags": 1}, "one PROJECT/**"),
        ("Quota/a", {"repositories": ["a/**", "b/**"], "max_tags": 1}, "one PROJECT/**"),
        ("Quota/a", {"repositories": ["*/**"], "max_tags": 1}, "one PROJECT/**"),
        ("AdmissionPolicy/a", {**ALL, "vulnerabilities": {"third_party": "deny"}}, "Remove the field third_party"),
        ("AdmissionPolicy/a", {**ALL, "expression": "image.pushed_by == 'robot:ci'"}, "image.pushed_by"),
        ("Role/a", {"actions": ["unknown"]}, "no longer valid"),
    ],
)
def test_what_cannot_be_expressed_is_named(key, spec, remedy):
    _, (problem,) = convert({key: spec})
    assert problem.startswith(key.replace("/", " "))
    assert remedy in problem


def test_merged_kinds_must_fit_their_limit():
    rules = {f"ImmutabilityRule/team/{number}": ALL for number in range(20)}
    _, (problem,) = convert({**rules, "TagNamingRule/team/a": {**ALL, "deny": ["x"]}})
    assert "project team would have 21" in problem


def test_settings_come_from_the_resource_then_the_initial_values_then_the_file():
    old = {
        SETTINGS: {"default_copies": 3, "default_quota": {"max_tags": 1}},
        "InitialSettings/default": {"default_copies": 1, "gc_grace_seconds": 0},
        "ScanPolicy/default": {"use_syft": False, "store_sbom": False},
        "Quota/exempt": {"repositories": ["team/**"]},
        "DurabilityRule/a": {**ALL, "copies": 2},
    }
    new, problems = convert(old, {"default_copies": 5, "gc_grace_seconds": 60})

    sections = {"history": {"max_events": 2_000_000}, "scan": {"store_sbom": False}}
    assert new[SETTINGS] == old[SETTINGS] | {"gc_grace_seconds": 0} | sections
    assert new["Quota/team"] == {"max_tags": MAX_INTEGER}
    assert new["DurabilityRule/a-2"] == {**ALL, "copies": 3}
    assert not problems
    assert convert({}, {"default_copies": 5})[0][SETTINGS]["default_copies"] == 5


def test_brackets_in_globs_still_match_themselves():
    signers = {"keyless": [{"issuer": "https://id.example.com", "identity": "a[bot]@*"}], "builders": ["[x]"]}
    new, problems = convert({"AdmissionPolicy/a": {**ALL, "require_provenance": signers}})

    rule = new["AdmissionPolicy/a"]["require_provenance"]
    assert globs.matches((rule["keyless"][0]["identity"],), "a[bot]@example.com")
    assert not globs.matches(tuple(rule["builders"]), "x")
    assert not problems


def test_refresh_token_is_kept_only_for_its_own_issuer():
    def user(issuer):
        return {"subject": "1", "provider_token": encrypt_with(KEY, f"{issuer} token", PURPOSE)}

    users = {"ExternalUser/sso/alice": user(OIDC["issuer"]), "ExternalUser/sso/bob": user("https://old.example.com")}
    new, _ = convert({"OidcProvider/sso": OIDC, **users})

    alice = new["ExternalUser/sso/alice"]
    assert (alice["issuer"], alice["username"]) == (OIDC["issuer"], "alice")
    assert decrypt_with(KEY, alice["provider_token"], PURPOSE) == "token"
    assert new["ExternalUser/sso/bob"]["provider_token"] == ""
