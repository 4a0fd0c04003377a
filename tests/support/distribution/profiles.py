"""The ways in which registries differ, for `tests.support.distribution.imitation`.

Some behaviors come from public bug reports, which can concern earlier versions or optional settings. Others are
assigned to a plausible product without a source. No profile was compared with the real service. These have sources:

- ACR needs the action `metadata_read` for the tags: github.com/goharbor/harbor/pull/16947.
- ECR and ECR Public accept only their own tokens for `last`:
  github.com/aws/containers-roadmap/issues/1262, and the measurements in ecr.md of github.com/lajstrom/lajstrom.
- ECR Public refuses HEAD for blobs: github.com/aws/containers-roadmap/issues/2671.
- GHCR refuses to delete tags: the measurements in ghcr.md of github.com/lajstrom/lajstrom.
- GHCR can redirect the referrers API to a web page, which returns 429: github.com/artifacthub/hub/issues/4785.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

BEARER = 'Bearer realm="{realm}",service="imitation"{scope}'
BASIC_ONLY = 'Basic realm="imitation"'


@dataclass(frozen=True)
class Profile:
    """The behavior of a registry. The defaults follow the specification.

    Attributes:
        challenge: The template of the header WWW-Authenticate.
        unauthorized: The status without a valid login. Only 401 has a challenge, and `/v2/` always returns 401.
        fixed_scope: The scope that every challenge names and every token needs, if any.
        invalid_scopes: Parts of scopes for which the token service returns 400.
        refusals: The status for a method and a resource, such as "HEAD blobs" or "POST mount". The body is HTML.
            303 redirects to a web page. HEAD is not refused to a token that may push.
        base_path: A path below which the API is also served.
        blobs_at: Where downloads go. "storage" refuses credentials, and "registry" demands a token of its own.
        location: The form of the address of an upload.
        upload_methods: The requests that may carry the content of a blob.
        created: The status of a stored manifest or blob.
        empty_config: The status for a manifest that has the empty configuration, or 0 if it is accepted.
        reads_tag_as_digest: Whether the tag `sha256-<hex>` resolves to `sha256:<hex>`.
        tags_action: The action that a token needs for the list of tags.
        has_opaque_pages: Whether `last` must come from a link, and is refused with 405 otherwise. Such lists have
            the version header of distribution, as ECR's do (github.com/deitch/docker_registry2/issues/34).
        creates_repositories: Whether an upload can start in a repository that does not exist.
        page_size: The greatest number of tags or repositories in a response.
    """

    challenge: str = BEARER
    unauthorized: int = 401
    token_field: str = "token"
    redirects_tokens: bool = False
    fixed_scope: str = ""
    invalid_scopes: tuple[str, ...] = ()
    refusals: Mapping[str, int] = field(default_factory=dict)
    base_path: str = ""
    blobs_at: Literal["", "storage", "registry"] = ""
    location: Literal["url", "path", "relative", "storage"] = "url"
    upload_methods: tuple[str, ...] = ("PUT", "PATCH")
    created: int = 201
    empty_config: int = 0
    reads_tag_as_digest: bool = False
    sends_digests: bool = True
    sends_lengths: bool = True
    tags_action: str = "pull"
    has_opaque_pages: bool = False
    creates_repositories: bool = True
    page_size: int = 1000
    first_byte_seconds: float = 0

    @property
    def has_referrers(self) -> bool:
        return "GET referrers" not in self.refusals


PROFILES = {
    "docker-hub": Profile(blobs_at="storage", refusals={"GET _catalog": 401}),
    "ecr": Profile(
        challenge=BASIC_ONLY,
        has_opaque_pages=True,
        page_size=1,
        blobs_at="storage",
        refusals={"POST mount": 403, "DELETE uploads": 405},
    ),
    "ecr-public": Profile(
        blobs_at="storage",
        sends_digests=False,
        has_opaque_pages=True,
        refusals={"HEAD blobs": 401, "GET _catalog": 404, "GET referrers": 404},
    ),
    "acr": Profile(
        token_field="access_token", blobs_at="storage", location="path", tags_action="metadata_read", page_size=2
    ),
    "gar": Profile(blobs_at="registry", location="path", refusals={"GET _catalog": 404}),
    "ghcr": Profile(
        blobs_at="storage",
        location="path",
        refusals={"GET _catalog": 403, "GET referrers": 303, "DELETE manifests": 405},
    ),
    "gitlab": Profile(reads_tag_as_digest=True, refusals={"GET _catalog": 401, "GET referrers": 404}),
    "quay": Profile(invalid_scopes=("registry:", "delete"), empty_config=400, blobs_at="storage", page_size=2),
    "harbor": Profile(refusals={"GET healthz": 200, "DELETE manifests": 400}),
    "nexus": Profile(challenge='BASIC realm="Nexus"', location="path", refusals={"GET referrers": 400}),
    "artifactory": Profile(
        base_path="/artifactory/api/docker/local", unauthorized=404, refusals={"GET referrers": 403, "POST mount": 400}
    ),
    # These combine what the real clients tolerate, and what proxies and small registries do.
    "minimal": Profile(
        sends_digests=False,
        sends_lengths=False,
        fixed_scope="repository:everything:pull",
        location="relative",
        upload_methods=("PATCH",),
        refusals={"GET referrers": 501, "POST mount": 500, "GET _catalog": 405, "GET tags": 403},
    ),
    "proxied": Profile(
        challenge='bearer error="a \\"b\\", c", Realm="{realm}", service=imitation{scope}',
        unauthorized=403,
        redirects_tokens=True,
        location="storage",
        created=202,
        refusals={"HEAD manifests": 403, "GET referrers": 200},
    ),
}
