"""The spec of a webhook is validated, and its requests are CloudEvents that Standard Webhooks libraries verify."""

from __future__ import annotations

import json

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor_of
from node.features.lifecycle.webhooks import payload
from tests.support.lifecycle.receiver import SECRET, WebhookReceiver
from tests.support.lifecycle.webhooks import delivering, put_blob, put_manifest, set_tags, webhook
from tests.support.management import ManagedNode, problems
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(
    ("secret", "keys"),
    [(SECRET, [SECRET]), ("change-me", [b"change-me", "change-me"]), ("abcd", [b"abcd"]), ("zoë", ["zoë".encode()])],
)
async def test_library_verifies_the_signature(
    api: ManagedNode, receiver: WebhookReceiver, secret: str, keys: list[str | bytes]
) -> None:
    await api.apply(webhook(receiver.url, secret=secret, authorization="Bearer token"))
    await api.post("/webhooks/deploy/test")
    ((headers, body, *_),) = receiver.requests
    assert (len(headers["webhook-signature"].split()), headers["authorization"]) == (len(keys), "Bearer token")
    for key in keys:
        assert Webhook(key).verify(body, headers)["id"] == headers["webhook-id"]
        with pytest.raises(WebhookVerificationError):
            Webhook(key).verify(body + b" ", headers)


async def test_body_is_a_cloud_event(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(webhook(receiver.url))
    await set_tags(api, "v1")
    async with delivering(api):
        await until(lambda: receiver.requests)
    (event,), (request,) = await api.items("/events", types="tag.set"), receiver.requests
    body = request.event
    assert body.pop("source").startswith("/meridian/clusters/")
    assert body["data"].pop("image")["size_bytes"] == 2
    fields = (
        "cursor",
        "actor",
        "region",
        "repository",
        "tag",
        "digest",
        "previous",
        "resource",
        "detail",
        "other_repository",
    )
    assert body == {
        "specversion": "1.0",
        "id": f"{event['cursor']}-{event['hash'][:12]}",
        "type": "tag.set",
        "subject": "team/app:v1",
        "time": event["time"],
        "datacontenttype": "application/json",
        "data": {name: event[name] for name in fields},
    }
    assert request.headers["content-type"] == "application/cloudevents+json"


async def test_child_waits_for_its_index_and_names_its_platform(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payload, "PARENT_WAIT_SECONDS", 3600)
    config = b'{"os": "linux", "architecture": "amd64"}'
    await put_blob(api, config)
    described = descriptor_of(config, "application/vnd.oci.image.config.v1+json")
    single, child = (build_manifest(described, [], indent=indent) for indent in (1, 2))
    platform = {"platform": {"os": "linux", "architecture": "arm", "variant": "v7"}}
    await api.apply(webhook(receiver.url, events=["manifest.pushed"]))
    await put_manifest(api, single, "single", IMAGE_MANIFEST)
    child_digest = await put_manifest(api, child, "", IMAGE_MANIFEST)
    async with delivering(api):
        await until(lambda: receiver.requests)
        await api.post("/webhooks/deploy/test")  # The sender reaches the child in the meantime.
        index = await put_manifest(
            api, build_index([descriptor_of(child, IMAGE_MANIFEST) | platform]), "v1", IMAGE_INDEX
        )
        await until(lambda: len(receiver.requests) == 4)
    images = [each["data"]["image"] for each in receiver.accepted() if each["type"] == "manifest.pushed"]
    assert [(each["media_type"], each["platform"], each["parents"], each["children"]) for each in images] == [
        (IMAGE_MANIFEST, "linux/amd64", [], []),
        (IMAGE_MANIFEST, "linux/arm/v7", [index], []),
        (IMAGE_INDEX, "", [], [{"digest": child_digest, "platform": "linux/arm/v7"}]),
    ]


async def test_manifests_without_a_parent_and_deleted_ones_are_sent(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(payload, "PARENT_WAIT_SECONDS", 0.2)
    await api.apply(webhook(receiver.url, events=["manifest.*"]))
    digests = [await put_manifest(api, content) for content in (b"kept", b"deleted")]
    (await api.client.delete(f"http://localhost/v2/team/app/manifests/{digests[1]}")).raise_for_status()
    async with delivering(api):
        await until(lambda: receiver.subjects() == [f"team/app@{each}" for each in (*digests, digests[1])])
    assert ["image" in each["data"] for each in receiver.accepted()] == [True, False, False]


async def test_invalid_specs_are_rejected(api: ManagedNode, subtests: pytest.Subtests) -> None:
    specs = [
        *({"url": url} for url in ("ftp://a", "http://u:p@a", "http://a:99999", "http://[", "http:///a", "http://a b")),
        {"secret": "whsec_"},
        {"authorization": "a\r\nb: c"},
        {"ca_certificate": "none"},
    ]

    for spec in specs:
        with subtests.test(repr(spec)):
            assert next(iter(spec)) in str(
                problems(await api.try_apply(webhook(**{"url": "https://example.com", **spec})))
            )


async def test_apply_warns_about_unknown_types_and_a_missing_secret(api: ManagedNode) -> None:
    result = await api.apply(webhook("https://example.com", "odd", events=["tag.*", "push"], secret=""))
    assert ["push matches no event type" in each for each in result["warnings"]] == [True, False]
    assert "has no secret" in result["warnings"][1]
    assert not (await api.apply(webhook("https://example.com")))["warnings"]


async def test_text_in_a_manifest_cannot_enlarge_an_event(api: ManagedNode, receiver: WebhookReceiver) -> None:
    junk = [{"digest": "x" * 2000}] * 100
    platforms = [{"os": "\0"}, *[{"os": "o" * 99, "architecture": "a" * 99, "variant": "v" * 99}] * 200]
    entries = [{"digest": f"sha512:{number:0128x}", "platform": platform} for number, platform in enumerate(platforms)]
    await api.apply(webhook(receiver.url))
    await put_manifest(api, json.dumps({"manifests": junk + entries}).encode(), "v1", "application/x-note")
    async with delivering(api):
        await until(lambda: receiver.requests)

    children = receiver.requests[0].event["data"]["image"]["children"]
    assert children[0] == {"digest": entries[0]["digest"], "platform": ""}
    assert len(children) == payload.MAX_CHILDREN
    assert len(receiver.requests[0].body) < 20_000


async def test_event_that_is_too_large_is_repeated_without_details(api: ManagedNode, receiver: WebhookReceiver) -> None:
    receiver.status = 413
    receiver.observe = lambda _: setattr(receiver, "status", 204)
    await api.apply(webhook(receiver.url))
    await set_tags(api, "v1", "v2")
    async with delivering(api):
        await until(lambda: len(receiver.requests) == 3)
    assert ["image" in request.event["data"] for request in receiver.requests] == [True, False, True]
