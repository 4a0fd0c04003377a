"""The resource kind Webhook, and the signatures that its secret produces."""

from __future__ import annotations

import base64
import hmac
import re
import ssl
from contextlib import suppress
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr

from consensus.model import globs
from consensus.model.drills import is_drill_traffic
from consensus.model.globs import END, Glob, RepositoryGlob
from consensus.model.projects import repositories_of
from consensus.model.spec import ResourceSpec, choices_from
from consensus.state.read.webhooks import WEBHOOK_KIND
from consensus.system.tls import verifying_context
from node.features.lifecycle.webhooks.formats import FORMATS, FormatName
from node.outbound import is_valid_url
from node.resources.kinds import MAX_SECRET_CHARACTERS, KindGroup, ResourceKind, Review, Secret
from node.schemas.resources import StateSource

SECRET_PREFIX = "whsec_"  # noqa: S105
MIN_DECODED_KEY_BYTES = 6


class Webhook(ResourceSpec, frozen=True):
    """A URL that receives events, in order and at least once. By default they are signed CloudEvents.

    A project's webhook gets the events of the project's repositories. If it selects all of them, it also gets those of
    the project's resources.
    """

    url: Annotated[
        str,
        Meta(max_length=2048, pattern=f"^https?://[!-~]+{END}", examples=["https://ci.example.com/hook"]),
        Meta(
            description="The URL to which each event is posted. Anyone who can read the resource can read it. With the "
            "formats `slack`, `teams` and `flux`, its path and query are therefore moved to `secret_path`."
        ),
    ]
    format: Annotated[
        FormatName,
        Meta(description="The kind of receiver, which determines the body and the headers of the requests."),
    ] = "cloudevents"
    secret_path: Annotated[
        Secret,
        Meta(description="The end of the URL, from a `/` or `?` on, if it is a credential. It is appended to `url`."),
    ] = ""
    events: Annotated[
        tuple[Annotated[Glob, Meta(examples=["tag.*"])], ...],
        Meta(max_length=32, description="The event types to send, such as `tag.*`. By default, all."),
        choices_from("events"),
    ] = ()
    repositories: Annotated[
        tuple[RepositoryGlob, ...], Meta(max_length=32, description="If set, only events of these repositories match.")
    ] = ()
    tags: Annotated[tuple[Glob, ...], Meta(max_length=32, description="If set, only events of these tags match.")] = ()
    secret: Annotated[
        Secret,
        Meta(description="The signing key: `whsec_` followed by base64, or any other text."),
        Meta(title="Signing secret"),
    ] = ""
    authorization: Annotated[
        Secret,
        Meta(description="The Authorization header, such as `Bearer <token>`."),
        Meta(title="Authorization header"),
    ] = ""
    ca_certificate: Annotated[
        str, Meta(max_length=16_384, description="PEM certificates to trust instead of the system's authorities.")
    ] = ""
    paused: Annotated[bool, Meta(description="Whether to hold back events until this is cleared.")] = False
    timeout_seconds: Annotated[float, Meta(ge=0.1, le=60, description="How long an attempt waits for a response.")] = 10
    max_backoff_seconds: Annotated[
        float,
        Meta(
            ge=0.05,
            le=3600,
            description="The longest pause between two attempts, unless the receiver asks for more. In a project it is "
            "at least 5 s.",
        ),
        Meta(title="Longest pause between attempts"),
    ] = 60

    def __post_init__(self) -> None:
        if not is_valid_url(self.url):
            raise ValueError("url must have a valid host and port, and no user name or password (use authorization)")
        if self.secret_path and not re.fullmatch(r"[/?][!-~]*", self.secret_path):
            raise ValueError("secret_path must start with / or ?, and have only the characters of a URL")
        if self.format == "argo" and not (self.secret.isascii() and self.secret.isprintable()):
            raise ValueError("secret must be one line of ASCII text, because the format argo sends it in a header")
        if self.secret.startswith(SECRET_PREFIX) and not _decoded_key(self.secret):
            raise ValueError(f"secret must continue with base64 after {SECRET_PREFIX}")
        if not (self.authorization.isascii() and self.authorization.isprintable()):
            raise ValueError("authorization must be one line of ASCII text")
        if self.ca_certificate:
            try:
                verifying_context(cadata=self.ca_certificate)
            except ssl.SSLError, TypeError, ValueError:
                raise ValueError("ca_certificate must contain certificates in PEM format") from None

        if FORMATS[self.format].has_secret_url:
            self._move_path_to_secret()

    def _move_path_to_secret(self) -> None:
        parts = urlsplit(self.url)
        origin = f"{parts.scheme}://{parts.netloc}"
        path, _, _ = self.url.removeprefix(origin).partition("#")
        secret_path = path + self.secret_path
        if len(secret_path) > MAX_SECRET_CHARACTERS:  # The stored spec could not be decoded again.
            raise ValueError(f"the path of url and secret_path may have at most {MAX_SECRET_CHARACTERS} characters")

        force_setattr(self, "url", origin)
        force_setattr(self, "secret_path", secret_path)

    def selects(self, event_type: str, repository: str, tag: str, project: str = "", *, resource: str = "") -> bool:
        """Return whether an event passes all filters. An event without a repository or tag fails a filter on it.

        With `project`, the event must be one of that project, and selecting the whole project is no filter. A drill's
        own pushes, which their `resource` identifies, never pass.
        """
        if event_type not in FORMATS[self.format].event_types or is_drill_traffic(event_type, resource):
            return False

        selects_whole_project = bool(project) and repositories_of(project) in self.repositories
        repositories = () if selects_whole_project else self.repositories
        filters = ((self.events, event_type), (repositories, repository), (self.tags, tag))
        return all(value and globs.matches(patterns, value) for patterns, value in filters if patterns)

    def signature(self, message_id: str, timestamp: int, body: bytes) -> str:
        """Return the `webhook-signature` header (Standard Webhooks 1.0), which is empty without a secret.

        A secret without the prefix is used as UTF-8. The libraries decode such a string as base64 unless it is passed
        as bytes, so a second signature uses the key that they derive.
        """
        decoded = _decoded_key(self.secret)
        if self.secret.startswith(SECRET_PREFIX):
            keys = [decoded]
        elif len(decoded) >= MIN_DECODED_KEY_BYTES:
            keys = [self.secret.encode(), decoded]
        else:
            keys = [self.secret.encode()]

        content = f"{message_id}.{timestamp}.".encode() + body
        signatures = [hmac.digest(key, content, "sha256") for key in keys if key]
        return " ".join(f"v1,{base64.b64encode(signature).decode()}" for signature in signatures)


def _decoded_key(secret: str) -> bytes:
    with suppress(ValueError):
        return base64.b64decode(secret.removeprefix(SECRET_PREFIX) + "==")
    return b""


async def review_webhooks(review: Review) -> None:
    """Warn about each new or changed webhook that has no credential, or a pattern that matches no event type."""
    for _, name, stored in sorted(set(review.after) - set(review.before)):
        spec = msgspec.json.decode(stored)
        receiver_format = FORMATS[spec.get("format", "cloudevents")]
        event_types = receiver_format.event_types
        review.warnings.extend(
            f"Webhook/{name}: {pattern} matches no event type. The types are {', '.join(event_types)}"
            for pattern in spec.get("events", ())
            if not any(globs.matches((pattern,), event_type) for event_type in event_types)
        )
        if receiver_format.has_secret_url and "secret_path" not in spec:
            review.warnings.append(
                f"Webhook/{name} will not reach its receiver, because its url has no path. An export leaves out the "
                "path, which is a secret, so apply the webhook again with its whole URL."
            )
        elif spec.keys().isdisjoint(WEBHOOK.secret_fields):
            review.warnings.append(f"Webhook/{name} has no secret, so its receiver cannot verify the sender")


WEBHOOK = ResourceKind(
    WEBHOOK_KIND,
    Webhook,
    state=StateSource("webhooks", takes_project=True),
    group=KindGroup.INTEGRATIONS,
    max_count=100,
    max_per_project=10,
    secret_scope=("url", "secret_path", "format", "ca_certificate"),
    review=review_webhooks,
    related=(WEBHOOK_KIND,),
    main_fields=("url", "format", "events", "secret"),
)
