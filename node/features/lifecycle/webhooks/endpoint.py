"""One attempt to send an event to the URL of a webhook."""

from __future__ import annotations

import msgspec

from consensus.model.projects import split_name
from consensus.state.commands import DeliveryAttempt
from consensus.state.events import Event
from consensus.state.resources import StoredResource
from consensus.system import clock
from consensus.version import RELEASE
from node.config.schema import Config
from node.errors import SecretUnavailable
from node.features.lifecycle.webhooks import payload
from node.features.lifecycle.webhooks.kinds import WEBHOOK, Webhook
from node.outbound import Outbound, OutboundError
from node.resources.keys import Keyring


def public_spec(stored: StoredResource) -> Webhook:
    """Return the spec of a webhook without its secrets."""
    return msgspec.convert(WEBHOOK.without_secrets(stored.spec), Webhook)


class WebhookEndpoint:
    """The receiver of one version of a webhook. Its connection stays open until `close` is called."""

    def __init__(self, config: Config, keyring: Keyring, stored: StoredResource) -> None:
        self.spec = public_spec(stored)
        self._member = config.node.name
        self._keyring = keyring
        self._stored = stored
        self._decrypted: Webhook | None = None
        self.project, _ = split_name(stored.name)
        self._session = Outbound(config, self.project).session(self.spec.ca_certificate)

    async def close(self) -> None:
        """Close the connection. The next attempt opens another."""
        await self._session.close()

    async def send(self, event: Event, body: bytes) -> DeliveryAttempt:
        """Post an event's body once, and return the outcome. Only a 2xx status is a success."""
        time_ms = clock.cluster_ms()
        started = clock.monotonic()
        status = 0
        error = ""
        try:
            headers = await self._headers(payload.message_id(event), body)
            status = await self._session.post(self.spec.url, headers, body, seconds=self.spec.timeout_seconds)
            if 300 <= status < 400:
                error = f"the receiver returned {status}, and redirects are not followed"
            elif not 200 <= status < 300:
                error = f"the receiver returned {status}"
        except TimeoutError:
            error = f"the receiver did not respond within {self.spec.timeout_seconds:g} s"
        except (OutboundError, SecretUnavailable) as failure:
            error = str(failure).encode("unicode_escape").decode()[:255]

        return DeliveryAttempt(
            time_ms=time_ms,
            cursor=event.cursor,
            type=str(event.type),
            subject=payload.subject_of(event)[:400],
            status=status,
            error=error,
            duration_ms=round(1000 * (clock.monotonic() - started)),
            member=self._member,
        )

    async def _headers(self, message_id: str, body: bytes) -> dict[str, str]:
        if self._decrypted is None:
            self._decrypted = await self._keyring.decrypt_spec(WEBHOOK, self._stored.name, self._stored.spec)

        now_seconds = clock.cluster_ms() // 1000
        headers = {
            "Content-Type": payload.CONTENT_TYPE,
            "User-Agent": f"meridian/{RELEASE}",
            "Authorization": self._decrypted.authorization,
            "webhook-id": message_id,
            "webhook-timestamp": str(now_seconds),
            "webhook-signature": self._decrypted.signature(message_id, now_seconds, body),
        }
        return {name: value for name, value in headers.items() if value}
