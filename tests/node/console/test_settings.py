"""The editor of resources, which is derived from the schema of each kind."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.features.loaded import KINDS
from tests.support.console.client import Browser, Document, values_of
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.signing import SigningKey
from tests.support.toy_kinds import HOOK, TOY

pytestmark = pytest.mark.e2e

PUBLIC_KEY = SigningKey().public_pem
TEAM, URL, SECRET = {"repositories": ["team/**", "a"]}, "https://id.example", "the stored secret value"
SPECS: dict[str, dict[str, Any]] = {  # A kind that is not listed needs no fields.
    "User": {"description": ' <a href="x"> & é ', "disabled": True},
    "Robot": {"expires": "2099-01-01T00:00:00Z", **TEAM},
    "Group": {"members": []},
    "Role": {"actions": ["pull", "list"]},
    "RoleBinding": {"subjects": ["user:a"], "role": "reader", "effect": "deny", **TEAM},
    "RateLimit": {"requests_per_second": 0.5, "per": "address"},
    "WorkloadIdentity": {"issuer": URL, "audience": "a", "claims": {"sub": ["a", "b"]}},
    "OidcProvider": {"issuer": URL, "client_id": "a", "client_secret": SECRET, "scopes": []},
    "LdapProvider": {"url": "ldaps://id.example", "user_base_dn": "dc=a", "bind_dn": "cn=a", "bind_password": SECRET},
    "DrillSchedule": {"drill": "region-loss", "schedule": "0 3 * * 2"},
    "BackupSchedule": {"destination": "/backups", "passphrase": SECRET},
    "ReplicationRule": {"regions": ["eu"], "slo": 0.99, "deadline": "1m", **TEAM},
    "ResidencyRule": {"denied_regions": ["us"], "repositories": ["us/**"]},
    "BandwidthLimit": {"bytes_per_second": 10**7, "hours": [8, 18]},
    "DurabilityRule": {"copies": 2, "wait_on_push": True, **TEAM},
    "TagRule": {
        "immutable": ["v*"],
        "allow": ["ci-*"],
        "allow_versions": True,
        "except_tags": ["latest"],
        "allow_delete": True,
        **TEAM,
    },
    "Quota": {"max_bytes": 0},
    "RetentionPolicy": {"tags": [], "remove_untagged_after": "1m", "interval": "0s", **TEAM},
    "Pin": {"repository": "team/app", "digest": f"sha256:{'0' * 64}", "expires": "2099-01-01T00:00:00Z"},
    "ClusterSettings": {
        "scan": {"repositories": [], "store_sbom": False},
        "anomalies": {"enabled": False, "ignored_principals": ["robot:mirror"]},
    },
    "ExternalScanner": {"url": URL, "registry_url": URL, "registry_password": SECRET, **TEAM},
    "VulnerabilityException": {
        "repositories": ["team/**"],
        "vulnerabilities": ["CVE-2021-44228"],
        "owner": "shop",
        "reason": "The library is never loaded.",
        "expires": "2030-01-31T00:00:00Z",
    },
    "VexSource": {"repositories": ["team/**"], "signers": {"public_keys": [PUBLIC_KEY]}},
    "AdmissionPolicy": {
        "repositories": ["prod/**"],
        "require_signature": {"public_keys": [PUBLIC_KEY]},
        "vulnerabilities": {"deny_severity": "high"},
    },
    "AdvisorySource": {"url": URL, "interval": "1h"},
    "Webhook": {"url": URL, "events": ["tag.*"], "secret": SECRET, "timeout": "0.5s"},
    "Mirror": {"url": "https://registry.example.com", "username": "ci", "password": SECRET, **TEAM},
    "Upstream": {"url": "https://registry.example.com", "prefix": "example"},
    "Toy": {"text": "\nfirst\r\nsecond\n"},
}
TOY_PAGE, HOOK_PAGE = "/ui/settings/Toy/resources/a", "/ui/settings/Hook/resources/a"


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir, kinds=(TOY, HOOK)) as api:
        yield api


@pytest.fixture
def browser(api: ManagedNode) -> Browser:
    return Browser(api, "http://localhost")


async def test_every_kind_is_unchanged_by_its_own_form(api: ManagedNode, browser: Browser) -> None:
    for kind in (each.name for each in (*KINDS, TOY)):
        await api.apply(document(kind, "default", SPECS.get(kind)))
        before, page = await api.get(f"/resources/{kind}/default"), f"/ui/settings/{kind}/resources/default"
        preview = await browser.submit(editor := await browser.get(page), "Preview")
        assert "Nothing would change" in preview.text, Document(preview).text
        assert SECRET not in editor.text + preview.text
        assert (await browser.submit(preview, "Preview", apply="yes")).status_code == 303
        assert await api.get(f"/resources/{kind}/default") == before
        if kind != "ClusterSettings":
            (await api.client.delete(f"/resources/{kind}/default")).raise_for_status()


async def test_a_new_kind_is_listed_previewed_created_and_deleted(api: ManagedNode, browser: Browser) -> None:
    assert 'href="/ui/settings/Toy"' in (await browser.get("/ui/settings")).text
    applied = api.services.state.applied()
    preview = await browser.submit("/ui/settings/Toy/new", "Preview", name="a", **{"spec.size": "3"})
    assert "+  size: 3" in Document(preview).text
    assert api.services.state.applied() == applied
    await browser.submit(preview, "Preview", apply="yes")
    assert (await browser.submit(preview, "Preview", apply="yes", **{"spec.size": "4"})).status_code == 409
    question = await browser.submit(TOY_PAGE, "Delete")
    assert (await api.get("/resources/Toy/a"))["spec"]["size"] == 3
    await browser.submit(question, "Delete")
    assert not await api.items("/resources/Toy")


async def test_an_error_marks_its_field_and_keeps_the_input(api: ManagedNode, browser: Browser) -> None:
    await api.apply(document("Toy", "a"))
    nested = ["[" * depth + "]" * depth for depth in range(800, 1001, 8)]
    for text in ("-1", "many", "1.5", "1e999", '"\\ud800"', "9" * 5000, *nested):
        response = await browser.submit(TOY_PAGE, "Preview", apply="yes", **{"spec.size": text, "spec.text": "kept"})
        page = Document(response)
        assert response.status_code == 400, text
        assert [each["name"] for _, each in page.elements if "aria-invalid" in each] == ["spec.size"], page.text
        assert values_of(response, "Preview").items() >= {"spec.size": text, "spec.text": "kept"}.items()


async def test_nested_fields_are_described_and_accept_pasted_pem_text(api: ManagedNode, browser: Browser) -> None:
    editor = await browser.get("/ui/settings/AdmissionPolicy/new")
    assert "The URL of the OIDC issuer." in Document(editor).text
    key = "spec.require_signature.public_keys[3]"
    fields = {"spec.repositories": "**", "spec.require_signature": "on", f"{key}:row": "on", key: PUBLIC_KEY}
    assert (await browser.submit(editor, "Preview", name="a", apply="yes", **fields)).status_code == 303
    assert (await api.get("/resources/AdmissionPolicy/a"))["spec"]["require_signature"]["public_keys"] == [PUBLIC_KEY]


async def test_a_concurrent_change_is_never_overwritten(api: ManagedNode, browser: Browser) -> None:
    await api.apply(document("Toy", "a"))
    editor, question = await browser.get(TOY_PAGE), await browser.submit(TOY_PAGE, "Delete")
    await api.apply(document("Toy", "a", {"size": 7}))
    editor = await browser.submit(editor, "Preview", apply="yes", **{"spec.text": "mine"})
    assert editor.status_code == 409
    assert (await browser.submit(question, "Delete")).status_code == 409
    assert (await api.get("/resources/Toy/a"))["spec"] == {"size": 7}

    assert (await browser.submit(editor, "Preview", apply="yes")).status_code == 303
    assert (await api.get("/resources/Toy/a"))["spec"] == {"size": 7, "text": "mine"}


async def test_a_secret_is_kept_replaced_and_removed(api: ManagedNode, browser: Browser) -> None:
    async def is_stored(token: str) -> bool:
        result = await api.apply(document("Hook", "a", {"url": URL, "retries": 1, "token": token}), dry_run=True)
        return not result["changes"][0].get("changed_secrets")

    await api.apply(document("Hook", "a", {"url": URL, "token": SECRET}))
    steps = [
        ({"spec.retries": "1"}, SECRET),
        ({"spec.token": "replaced"}, "replaced"),
        ({"spec.token:clear": "on"}, ""),
    ]
    for change, expected in steps:
        preview = await browser.submit(HOOK_PAGE, "Preview", **change)
        assert ("the secret changes" in preview.text) == (expected != SECRET)
        assert (await browser.submit(preview, "Preview", apply="yes")).status_code == 303
        assert (await is_stored(expected), await is_stored("another")) == (True, False)
        assert not expected or expected not in Document(preview).text + (await browser.get(HOOK_PAGE)).text


async def test_kinds_are_grouped_and_the_replication_kinds_share_a_page(browser: Browser) -> None:
    for group, count in (("replication", 4), ("other", 2)):
        assert (await browser.get(f"/ui/settings/groups/{group}")).text.count('/new"') == count


async def test_yaml_of_a_draft_has_no_secrets(browser: Browser) -> None:
    fields = {"spec.url": f"{URL}/credential", "spec.format": "slack", "spec.secret": SECRET}
    page = Document(await browser.submit("/ui/settings/Webhook/new", "Preview", name="a", **fields))
    (copied,) = [attributes["data-copy"] for _, attributes in page.elements if "data-copy" in attributes]
    assert copied == f"kind: Webhook\nname: a\nspec:\n  url: {URL}\n  format: slack\n"


async def test_a_claim_cannot_silently_replace_another(browser: Browser) -> None:
    fields = {"spec.issuer": URL, "spec.audience": "a"}
    for row in ("spec.claims[0]", "spec.claims[1]"):
        fields |= {f"{row}:row": "on", f"{row}.name": "sub", f"{row}.value": row}
    response = await browser.submit("/ui/settings/WorkloadIdentity/new", "Preview", name="a", **fields)
    assert (response.status_code, "no other entry" in response.text) == (400, True)


async def test_severities_are_in_ascending_order(browser: Browser) -> None:
    assert "lowmediumhighcritical" in Document(await browser.get("/ui/settings/AdmissionPolicy/new")).text


async def test_a_secret_in_pasted_yaml_stays_when_the_form_is_changed(api: ManagedNode, browser: Browser) -> None:
    pasted = f"kind: Webhook\nname: a\nspec:\n  url: {URL}\n  secret: {SECRET}\n"
    preview = await browser.submit("/ui/settings/Webhook/new", "Preview the YAML", yaml=pasted)
    changed = await browser.submit(preview, "Preview the change", **{"spec.url": f"{URL}/other"})
    assert "secret: (the secret changes)" in Document(changed).text


async def test_replay_sends_the_event_that_was_entered(api: ManagedNode, browser: Browser) -> None:
    await api.apply(document("Webhook", "deploy", {"url": URL}))
    await api.node.push_image("team/app", "v1")
    (event,) = await api.items("/events", types="tag.set")
    await browser.submit("/ui/policies/webhooks/deploy", "Replay", cursor=event["cursor"], confirmed="yes")
    (status,) = await api.items("/webhooks")
    assert (int(status["cursor"]), status["pending"]) == (int(event["cursor"]) - 1, 1)
