"""One attempt to send an event to the URL of a webhook."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from consensus.model.projects import split_name
from consensus.model.resource_index import StoredResource
from consensus.state.commands.events import DeliveryAttempt
from consensus.system import clock
from consensus.system.backoff import retry_after_seconds
from consensus.version import RELEASE
from node.config.schema import Config
from node.errors import SecretUnavailable
from node.features.lifecycle.webhooks import payload
from node.features.lifecycle.webhooks.formats import FORMATS, Notification
from node.features.lifecycle.webhooks.kinds import WEBHOOK, Webhook
from node.outbound import Outbound, OutboundError
from node.resources.keys import Keyring


class SendResult(NamedTuple):
    """An attempt, and the pause that the receiver has asked for after a failure, or 0."""

    attempt: DeliveryAttempt
    retry_seconds: int


def public_spec(stored: StoredResource) -> Webhook:
    """Return the spec of a webhook without its secrets."""
    return msgspec.convert(WEBHOOK.without_secrets(stored.spec), Webhook)


class WebhookEndpoint:
    """The receiver of one version of a webhook. Its connection stays open until `close` is called."""

    def __init__(self, config: Config, keyring: Keyring, stored: StoredResource) -> None:
        self.spec = public_spec(stored)
        self.registry = payload.registry_host(config)
        self._format = FORMATS[self.spec.format]
        self._member = config.node.name
        self._keyring = keyring
        self._stored = stored
        self._decrypted: Webhook | None = None
        self.project, _ = split_name(stored.name)
        self._session = Outbound(config, self.project).session(self.spec.ca_certificate)

    async def close(self) -> None:
        """Close the connection. The next attempt opens another."""
        await self._session.close()

    async def send(self, notification: Notification) -> SendResult:
        """Post an event once, and return the outcome. Only a 2xx status is a success."""
        event = notification.event
        body = msgspec.json.encode(self._format.body(notification))
        time_ms = clock.cluster_ms()
        started = clock.monotonic()
        status = 0
        error = ""
        retry_seconds = 0
        try:
            spec = await self._spec_with_secrets()
            headers = self._headers(spec, payload.message_id(event), body)
            url = spec.url + spec.secret_path
            response = await self._session.post(url, headers, body, seconds=spec.timeout_seconds)
            status = response.status
            if 300 <= status < 400:
                error = f"the receiver returned {status}, and redirects are not followed"
            elif not 200 <= status < 300:
                retry_seconds = retry_after_seconds(response.headers)
                pause = f", and asked for a pause of {retry_seconds} s" if retry_seconds else ""
                error = f"the receiver returned {status}{pause}"
        except TimeoutError:
            error = f"the receiver did not respond within {self.spec.timeout_seconds:g} s"
        except (OutboundError, SecretUnavailable) as failure:
            error = str(failure).encode("unicode_escape").decode()[:255]

        attempt = DeliveryAttempt(
            time_ms=time_ms,
            cursor=event.cursor,
            type=str(event.type),
            subject=payload.subject_of(event)[:400],
            status=status,
            error=error,
            duration_ms=round(1000 * (clock.monotonic() - started)),
            member=self._member,
        )
        return SendResult(attempt, retry_seconds)

    async def _spec_with_secrets(self) -> Webhook:
        if self._decrypted is None:
            self._decrypted = await self._keyring.decrypt_spec(WEBHOOK, self._stored.name, self._stored.spec)
        return self._decrypted

    def _headers(self, spec: Webhook, message_id: str, body: bytes) -> dict[str, str]:
        now_seconds = clock.cluster_ms() // 1000
        headers = {
            "Content-Type": self._format.content_type,
            "User-Agent": f"meridian/{RELEASE}",
            "Authorization": spec.authorization,
            "webhook-id": message_id,
            "webhook-timestamp": str(now_seconds),
            "webhook-signature": spec.signature(message_id, now_seconds, body),
        }
        if spec.secret:
            headers |= self._format.secret_headers(spec.secret, body)
        return {name: value for name, value in headers.items() if value}
