"""The kinds against which converted resources are validated, so that one bad setting does not spoil a project.

No feature may import the webhooks or the upstreams, so the fields that a conversion sets in those are restated here.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from consensus.model.globs import END, RepositoryGlob
from consensus.model.spec import ResourceSpec
from node.auth.kinds import PROJECT, ROBOT, ROLE, ROLE_BINDING, USER
from node.features.external.client.spec import NamePrefix, RemoteRegistry
from node.features.lifecycle.retention.kinds import RETENTION_POLICY
from node.features.lifecycle.rules import kinds as rules
from node.features.security.admission.kinds import ADMISSION_POLICY
from node.features.security.scanning.kinds import EXCEPTION
from node.outbound import is_valid_url
from node.resources.kinds import ResourceKind, Secret


class _WebhookFields(ResourceSpec, frozen=True):
    url: Annotated[str, Meta(max_length=2048, pattern=f"^https?://[!-~]+{END}")]
    format: str
    events: tuple[str, ...]
    repositories: tuple[RepositoryGlob, ...] = ()
    secret_path: Annotated[Secret, Meta(pattern=f"^[!-~]*{END}")] = ""
    authorization: Secret = ""

    def __post_init__(self) -> None:
        if not is_valid_url(self.url):
            raise ValueError("url must have a valid host and port, and no user name or password")
        if not (self.authorization.isascii() and self.authorization.isprintable()):
            raise ValueError("authorization must be one line of ASCII text")


class _UpstreamFields(RemoteRegistry, frozen=True, kw_only=True):
    prefix: NamePrefix
    tag_ttl_seconds: int
    repositories: tuple[RepositoryGlob, ...] = ()


_ALL: tuple[ResourceKind[Any], ...] = (
    PROJECT,
    ROBOT,
    ROLE,
    ROLE_BINDING,
    USER,
    ADMISSION_POLICY,
    EXCEPTION,
    RETENTION_POLICY,
    *rules.KINDS,
    ResourceKind("Webhook", _WebhookFields, max_per_project=10),
    ResourceKind("Upstream", _UpstreamFields, max_count=100),
)
KINDS = {kind.name: kind for kind in _ALL}
