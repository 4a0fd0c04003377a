"""The address of another registry and the credentials for it."""

from __future__ import annotations

import re
import ssl
from typing import Annotated
from urllib.parse import urlsplit

from msgspec import Meta

from consensus.model.globs import END
from consensus.model.spec import ResourceSpec
from consensus.system.tls import verifying_context
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.outbound import is_valid_url
from node.resources.kinds import Secret

# A change to one of these fields could send the secrets elsewhere, so it must supply them again.
SECRET_SCOPE = ("url", "token_hosts", "ca_certificate", "ecr_region")

Host = Annotated[str, Meta(max_length=260, pattern=rf"^[a-z0-9.:\[\]-]+{END}", examples=["docker.io"])]
NamePrefix = Annotated[
    str, Meta(max_length=128, pattern=rf"^([a-z0-9]+((\.|__?|-+|/)[a-z0-9]+)*)?{END}", examples=["dockerhub"])
]


URL_PATTERN = rf"^https?://[^/?#\s]+(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*/?{END}"
_DOCKER_HUB = ("docker.io", "index.docker.io", "registry-1.docker.io")
_KNOWN_TOKEN_HOSTS = {"registry-1.docker.io": "auth.docker.io", "registry.gitlab.com": "gitlab.com"}
_ECR_PUBLIC_HOSTS = ("public.ecr.aws", "ecr-public.aws.com")
_ECR_HOST = re.compile(r"\d{12}\.(dkr\.ecr(-fips)?\.[a-z0-9-]+\.amazonaws\.com(\.cn)?|dkr-ecr\.[a-z0-9-]+\.on\.aws)")


class RemoteRegistry(ResourceSpec, frozen=True, kw_only=True):
    """The fields of every resource that names another registry."""

    url: Annotated[
        str,
        Meta(max_length=512, pattern=URL_PATTERN, examples=["https://registry-1.docker.io"]),
        Meta(description="The address of the registry. A path is what precedes `/v2/`, as in Artifactory's API."),
    ]
    username: Annotated[str, Meta(max_length=255, description="The user name for Basic or token authentication.")] = ""
    password: Annotated[Secret, Meta(description="The password or access token of `username`.")] = ""
    token: Annotated[Secret, Meta(description="A bearer token to send as it is, instead of logging in.")] = ""
    token_hosts: Annotated[
        tuple[Host, ...],
        Meta(max_length=8, description="Other hosts whose token service may receive `username` and `password`."),
    ] = ()
    ecr_region: Annotated[
        str,
        Meta(max_length=32, pattern=f"^[a-z0-9-]*{END}", examples=["eu-west-1"]),
        Meta(
            description="The AWS region, to log in to Amazon ECR or ECR Public. `username` and `password` are then an "
            "access key. Without them, the node's own AWS credentials are used."
        ),
    ] = ""
    ca_certificate: Annotated[
        str, Meta(max_length=16_384, description="PEM certificates to trust besides the system's authorities.")
    ] = ""
    timeout_seconds: Annotated[
        float,
        Meta(ge=0.1, le=900),
        Meta(description="How long the registry may be silent. A request for a blob gets six times as long."),
    ] = 10

    def __post_init__(self) -> None:
        if not is_valid_url(self.url):
            raise ValueError("url must have a valid host and port, and no user name or password (use username)")
        if "/v2/" in self._base_path + "/":
            raise ValueError("url must end before /v2/, and must not name a repository")
        if ":" in self.username or (self.password and not self.username):
            raise ValueError("username must be set if password is, and must not contain a colon")
        if self.token and (self.username or self.ecr_region):
            raise ValueError("token cannot be combined with username or ecr_region")
        if not (self.token.isascii() and self.token.isprintable()):
            raise ValueError("token must be one line of ASCII text")
        is_ecr = self.is_ecr_public or _ECR_HOST.fullmatch(urlsplit(self.url).hostname or "")
        if self.ecr_region and not self.username and not (is_ecr and self.url.startswith("https:")):
            raise ValueError("url must be an HTTPS address of Amazon ECR to use the node's own AWS credentials")
        if self.ca_certificate:
            try:
                verifying_context(cadata=self.ca_certificate)
            except ssl.SSLError, TypeError, ValueError:
                raise ValueError("ca_certificate must contain certificates in PEM format") from None

    def new_values(self) -> dict[str, int]:
        """See `ResourceSpec.new_values`."""
        uses_own_credentials = self.ecr_region and not self.username
        return {"ecr_region": OUTSIDE_SERVICES_VERSION} if uses_own_credentials and self.is_ecr_public else {}

    @property
    def is_ecr_public(self) -> bool:
        """Whether the registry is Amazon ECR Public, which has its own API for logins."""
        return urlsplit(self.url).hostname in _ECR_PUBLIC_HOSTS

    @property
    def host_names(self) -> tuple[str, ...]:
        """The names by which image references denote the registry. The last one serves its API."""
        host = urlsplit(self.url).netloc.lower()
        return _DOCKER_HUB if host in _DOCKER_HUB else (host,)

    @property
    def api_url(self) -> str:
        """The URL to which paths such as `/v2/` are appended."""
        return f"{urlsplit(self.url).scheme}://{self.host_names[-1]}{self._base_path}"

    @property
    def _base_path(self) -> str:
        return urlsplit(self.url).path.removesuffix("/").removesuffix("/v2")

    def trusts_token_service(self, realm: str) -> bool:
        """Return whether the credentials may be sent to a token URL that the registry has named."""
        target = urlsplit(realm)
        own = urlsplit(self.api_url)
        trusted = {own.hostname, _KNOWN_TOKEN_HOSTS.get(own.netloc), *self.token_hosts} - {None}
        return target.scheme in ("https", own.scheme) and not trusted.isdisjoint((target.hostname, target.netloc))
