"""The formats for Slack, Teams, Argo CD Image Updater, Flux and Harbor's receivers, and URLs that are credentials."""

from __future__ import annotations

import hashlib
import hmac
import json
from pathlib import Path
from typing import Any

import pytest

from consensus.state.read.events import Event
from node.features.lifecycle.webhooks.formats import FORMATS, FormatName, Notification
from tests.support.lifecycle.receiver import ReceivedRequest, WebhookReceiver
from tests.support.lifecycle.webhooks import delivering, put_manifest, set_tags, webhook
from tests.support.management import ManagedNode, document, managed_node, problems
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

TOKEN = "0123456789abcdef"


async def first_request(api: ManagedNode, receiver: WebhookReceiver, **spec: Any) -> tuple[ReceivedRequest, str]:
    """Push team/app:v1, and return the first request of a webhook and the digest of the image."""
    await api.apply(webhook(receiver.url, **spec))
    digest = await put_manifest(api, b"v1", "v1")
    async with delivering(api):
        await until(lambda: receiver.requests)
    return receiver.requests[0], digest


def parse_as_image_updater(request: ReceivedRequest) -> str:
    """Return the image of a request, if it passes the checks of Image Updater's handler `cloudevents`."""
    assert request.headers["content-type"] == "application/cloudevents+json"
    assert request.headers["x-webhook-secret"] == TOKEN
    assert request.event["specversion"]
    assert "image" in request.event["type"]
    data = request.event["data"]
    assert all(data[name] for name in ("registry", "repository", "tag"))
    return f"{data['registry']}/{data['repository']}:{data['tag']}"


async def test_slack_gets_text(api: ManagedNode, receiver: WebhookReceiver) -> None:
    request, digest = await first_request(api, receiver, format="slack")
    assert (request.path, request.headers["content-type"]) == ("/hook", "application/json")
    assert request.event["text"].startswith(f"tag.set: {api.services.config.listen.address}/team/app:v1\n")
    assert f"Digest: {digest}" in request.event["text"]


async def test_teams_gets_an_adaptive_card(api: ManagedNode, receiver: WebhookReceiver) -> None:
    request, _ = await first_request(api, receiver, format="teams")
    (attachment,) = request.event["attachments"]
    assert (request.event["type"], attachment["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    assert attachment["content"]["body"][0]["inlines"][0]["text"].endswith("/team/app:v1")


def test_text_in_an_event_is_not_markup_in_a_chat() -> None:
    markup = "<!channel> <https://evil.example|login> [login](https://evil.example)"
    event = Event(1, 1, 0, "scan.failed", "", "", "", "team/app", "", "", "", "", markup, "", b"")
    notification = Notification(event, {"data": event._asdict()}, "registry.example.com", is_public=False)

    slack = FORMATS["slack"].body(notification)
    assert "<" not in slack["text"]
    assert (slack["mrkdwn"], slack["unfurl_links"], slack["unfurl_media"]) == (False, False, False)

    blocks = FORMATS["teams"].body(notification)["attachments"][0]["content"]["body"]
    assert {run["type"] for block in blocks for run in block["inlines"]} == {"TextRun"}


@pytest.mark.parametrize("name", ["slack", "teams"])
def test_long_detail_fits_in_a_chat_message(name: FormatName) -> None:
    event = Event(1, 1, 0, "scan.failed", "", "", "", "team/app", "", "", "", "", "&\x00\U0001f600" * 20_000, "", b"")
    notification = Notification(event, {"data": event._asdict()}, "registry.example.com", is_public=False)
    assert len(json.dumps(FORMATS[name].body(notification))) < 20_000


async def test_image_updater_gets_only_images_with_the_external_host(data_dir: Path, receiver: WebhookReceiver) -> None:
    outbound = {"allowed_networks": ["127.0.0.1/32"]}
    async with managed_node(data_dir, outbound=outbound, http={"external_url": "https://r.example.com/"}) as api:
        request, digest = await first_request(api, receiver, format="argo", secret=TOKEN, events=[])
        await api.post("/webhooks/deploy/test")

    assert request.event["data"]["digest"] == digest
    images = [parse_as_image_updater(request) for request in receiver.requests]
    assert images == ["r.example.com/team/app:v1", "r.example.com/meridian/webhook-test:test"]


async def test_flux_can_verify_the_signature(api: ManagedNode, receiver: WebhookReceiver) -> None:
    request, _ = await first_request(api, receiver, format="flux", secret=TOKEN)
    expected = hmac.new(TOKEN.encode(), request.body, hashlib.sha256).hexdigest()
    assert request.headers["x-signature"] == f"sha256={expected}"
    assert request.event["subject"] == "team/app:v1"


async def test_receiver_for_harbor_gets_pushes_and_deletions(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(document("Project", "team", {"public": True}))
    await api.apply(webhook(receiver.url, format="harbor", authorization=TOKEN, events=[]))
    digest = await put_manifest(api, b"v1", "v1", repository="team/web/app")
    (await api.client.delete(f"http://localhost/v2/team/web/app/manifests/{digest}")).raise_for_status()
    async with delivering(api):
        await until(lambda: len(receiver.requests) == 2)

    push, deletion = receiver.accepted()
    image = f"{api.services.config.listen.address}/team/web/app"
    assert receiver.requests[0].headers["authorization"] == TOKEN
    assert (push["type"], deletion["type"]) == ("PUSH_ARTIFACT", "DELETE_ARTIFACT")
    assert abs(push["event_data"]["repository"].pop("date_created") - push["occur_at"]) < 60
    assert push["event_data"] == {
        "resources": [{"digest": digest, "tag": "v1", "resource_url": f"{image}:v1"}],
        "repository": {"name": "web/app", "namespace": "team", "repo_full_name": "team/web/app", "repo_type": "public"},
    }
    assert deletion["event_data"]["resources"][0]["resource_url"] == f"{image}@{digest}"


@pytest.mark.parametrize(
    ("actor", "operator"),
    [
        ("user:carol", "carol"),
        ("user:corp/hana", "hana"),
        ("robot:team/ci", "robot$team+ci"),
        ("system:gc", "system:gc"),
    ],
)
def test_receiver_for_harbor_gets_its_names_of_accounts(actor: str, operator: str) -> None:
    event = Event._make([""] * len(Event._fields))._replace(type="tag.set", repository="app", time_ms=0, actor=actor)
    assert FORMATS["harbor"].body(Notification(event, {}, "registry", is_public=False))["operator"] == operator


@pytest.mark.parametrize("name", FORMATS)
async def test_every_format_can_be_tested(api: ManagedNode, receiver: WebhookReceiver, name: str) -> None:
    await api.apply(webhook(receiver.url, format=name))
    assert (await api.post("/webhooks/deploy/test"))["status"] == 204


async def test_events_that_a_format_lacks_cause_a_warning_and_are_not_pending(api: ManagedNode) -> None:
    result = await api.apply(webhook("https://example.com", format="harbor", events=["manifest.pushed"]))
    await set_tags(api, "v1")
    assert "manifest.pushed matches no event type. The types are tag.set, manifest.deleted" in result["warnings"][0]
    assert (await api.items("/webhooks"))[0]["pending"] == 0


@pytest.mark.parametrize("name", ["slack", "teams", "flux", "cloudevents"])
async def test_credential_in_the_url_is_used_but_never_shown(
    api: ManagedNode, receiver: WebhookReceiver, name: str
) -> None:
    path = f"/{TOKEN}?sp=%2Ftriggers%2Fmanual%2Frun&sig={TOKEN}"
    original = webhook(receiver.url + path, format=name)
    if name == "cloudevents":
        original = webhook(receiver.url, secret_path=path)

    created = await api.apply(original)
    shown = await api.get("/resources/Webhook/deploy")
    stored = await api.services.read(lambda txn: txn.unobserved_rows("SELECT spec FROM resources"))
    assert TOKEN not in json.dumps([created, shown]) + repr(stored)

    for repeated in original, document("Webhook", "deploy", shown["spec"]):
        assert [change["action"] for change in (await api.apply(repeated))["changes"]] == ["unchanged"]
    await api.post("/webhooks/deploy/test")
    assert receiver.requests[0].path == f"/hook{path}"


async def test_exported_webhook_without_its_secret_path_causes_a_warning(api: ManagedNode) -> None:
    result = await api.apply(webhook("https://hooks.slack.com", format="slack"))
    assert "its url has no path" in result["warnings"][0]


@pytest.mark.parametrize(
    "change", [{"secret_path": "/other"}, {"secret_path": ""}, {"format": "argo"}], ids=["path", "no path", "format"]
)
async def test_secrets_do_not_follow_a_new_path_or_format(api: ManagedNode, change: dict[str, str]) -> None:
    await api.apply(webhook("https://example.com", secret_path="/mine"))
    refusal = await api.try_apply(document("Webhook", "deploy", {"url": "https://example.com", **change}))
    assert "has changed, so supply it again" in str(problems(refusal))


@pytest.mark.parametrize(
    "spec",
    [
        {"secret_path": "@evil.example/"},
        {"secret_path": ".evil.example/"},
        {"secret_path": "/a\r\nHost: evil.example"},
        {"format": "argo", "secret": "a\r\nb"},
        {"format": "discord"},
    ],
)
async def test_invalid_path_secret_or_format_is_refused(api: ManagedNode, spec: dict[str, str]) -> None:
    refusal = await api.try_apply(webhook("https://example.com", **spec))
    assert refusal.status_code == 400


async def test_path_that_is_too_long_once_it_is_moved_is_refused(api: ManagedNode) -> None:
    too_long = webhook("https://example.com/hook", format="slack", secret_path="/" * 16_384)
    assert "at most 16384 characters" in str(problems(await api.try_apply(too_long)))
