"""The formats of deliveries. Each one turns an event into the body and the headers that one kind of receiver expects.

The sources are Slack's incoming webhooks, the Adaptive Cards of Teams workflows, Harbor's default payload, the
`cloudevents` handler of Argo CD Image Updater, and Flux's receiver `generic-hmac`.
"""

from __future__ import annotations

import hmac
import html
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from consensus.state.read.events import Event, EventType

FormatName = Literal["cloudevents", "slack", "teams", "harbor", "argo", "flux"]

# The receivers that need an image get this one in a test.
TEST_REPOSITORY = "meridian/webhook-test"
TEST_TAG = "test"

MAX_DETAIL_LENGTH = 1000  # Of one value in a chat. Teams refuses a message of more than about 28 KB.

_HARBOR_TYPES = {EventType.TAG_SET.value: "PUSH_ARTIFACT", EventType.MANIFEST_DELETED.value: "DELETE_ARTIFACT"}


class Notification(NamedTuple):
    """An event, and what the formats need to know about it.

    Attributes:
        cloud_event: The event in the default format.
        registry: The host by which clients reach the registry, with its port if it has one.
        is_public: Whether the event's repository belongs to a public project.
        created_ms: The Unix time at which that repository was created, or 0 if it does not exist.
    """

    event: Event
    cloud_event: dict[str, Any]
    registry: str
    is_public: bool
    created_ms: int = 0


@dataclass(frozen=True, slots=True)
class Format:
    """One value of a webhook's `format`.

    Attributes:
        body: Returns the JSON body of a request.
        event_types: The only types that the receiver understands. Others would be rejected, and block later events.
        has_secret_url: Whether the receiver's credential is in the path or the query of its URL.
        secret_headers: Returns the headers with which the receiver checks the webhook's secret, given the body.
    """

    body: Callable[[Notification], dict[str, Any]]
    content_type: str = "application/json"
    event_types: tuple[str, ...] = tuple(EventType)
    has_secret_url: bool = False
    secret_headers: Callable[[str, bytes], dict[str, str]] = lambda _secret, _body: {}


def _cloud_event(notification: Notification) -> dict[str, Any]:
    return notification.cloud_event


def _headline(notification: Notification) -> str:
    subject = notification.cloud_event.get("subject", "the cluster")
    if notification.event.repository:
        subject = f"{notification.registry}/{subject}"
    return f"{notification.event.type}: {subject}"


def _details(notification: Notification) -> list[str]:
    """Return the lines that follow the headline of a chat message."""
    data = notification.cloud_event["data"]
    names = ("detail", "digest", "previous", "actor", "region")
    return [f"{name.capitalize()}: {data[name][:MAX_DETAIL_LENGTH]}" for name in names if data[name]]


def _slack_message(notification: Notification) -> dict[str, Any]:
    """Return a message in plain text. Without escaping, a name in an event could add links or mention a channel."""
    text = "\n".join([_headline(notification), *_details(notification)])
    return {"text": html.escape(text, quote=False), "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


def _teams_message(notification: Notification) -> dict[str, Any]:
    """Return an Adaptive Card. Its text is in TextRuns, which Teams does not interpret as Markdown."""
    runs = [{"type": "TextRun", "text": _headline(notification), "weight": "Bolder"}]
    runs += [{"type": "TextRun", "text": line} for line in _details(notification)]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [{"type": "RichTextBlock", "inlines": [run]} for run in runs],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _with_image(event: Event) -> Event:
    """Return the event, or for a test, the push of an image that does not exist."""
    if event.repository:
        return event
    return event._replace(type=EventType.TAG_SET, repository=TEST_REPOSITORY, tag=TEST_TAG)


def _harbor_event(notification: Notification) -> dict[str, Any]:
    event = _with_image(notification.event)
    namespace, _, name = event.repository.partition("/")
    reference = f":{event.tag}" if event.tag else f"@{event.digest}"

    resource = {
        "digest": event.digest,
        "tag": event.tag or event.digest,
        "resource_url": f"{notification.registry}/{event.repository}{reference}",
    }
    repository = {
        "date_created": notification.created_ms // 1000,
        "name": name or namespace,
        "namespace": namespace if name else "",
        "repo_full_name": event.repository,
        "repo_type": "public" if notification.is_public else "private",
    }
    return {
        "type": _HARBOR_TYPES[event.type],
        "occur_at": event.time_ms // 1000,
        "operator": _harbor_operator(event.actor),
        "event_data": {"resources": [resource], "repository": repository},
    }


def _harbor_operator(actor: str) -> str:
    """Return the name that Harbor has for a user or a robot, such as `carol` or `robot$payments+ci`."""
    kind, _, name = actor.partition(":")
    if kind == "robot":
        return f"robot${name.replace('/', '+')}"
    if kind == "user":
        return name.split("/", 1)[-1]  # The name of an identity provider comes first.
    return actor


def _argo_event(notification: Notification) -> dict[str, Any]:
    """Return a CloudEvent whose type contains `image`, and whose data names the registry."""
    event = _with_image(notification.event)
    image = {"registry": notification.registry, "repository": event.repository, "tag": event.tag}
    return notification.cloud_event | {
        "type": "image.pushed" if event.type == EventType.TAG_SET else event.type,
        "data": notification.cloud_event["data"] | image,
    }


def _argo_headers(secret: str, _body: bytes) -> dict[str, str]:
    return {"X-Webhook-Secret": secret}


def _flux_headers(secret: str, body: bytes) -> dict[str, str]:
    signature = hmac.digest(secret.encode(), body, "sha256")
    return {"X-Signature": f"sha256={signature.hex()}"}


FORMATS: dict[FormatName, Format] = {
    "cloudevents": Format(_cloud_event, "application/cloudevents+json"),
    "slack": Format(_slack_message, has_secret_url=True),
    "teams": Format(_teams_message, has_secret_url=True),
    "harbor": Format(_harbor_event, event_types=tuple(_HARBOR_TYPES)),
    "argo": Format(
        _argo_event,
        "application/cloudevents+json",
        event_types=(EventType.TAG_SET, EventType.IMAGE_REPLICATED),
        secret_headers=_argo_headers,
    ),
    "flux": Format(_cloud_event, has_secret_url=True, secret_headers=_flux_headers),
}
