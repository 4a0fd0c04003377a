"""The resource kinds of scanning."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr

from consensus.errors import DECODE_ERRORS
from consensus.model.globs import END, TextGlob, without_classes
from consensus.model.rules import ScopedSpec
from consensus.model.spec import ResourceSpec, choices_from
from consensus.system import clock
from consensus.version import LARGE_VEX_VERSION
from node.features.security.inspection.model import KeylessSigner, NotationSigner, Pem, VexStatement
from node.features.security.inspection.signatures.trust import (
    check_notation_signer,
    check_public_key,
    check_trusted_root,
)
from node.features.security.inspection.signatures.vex import parse_vex
from node.outbound import is_valid_url
from node.resources.kinds import KindGroup, ResourceKind, Review, Secret
from node.schemas.resources import StateSource

_EXCEPTION_KIND = "VulnerabilityException"
_EXAMPLE_DIGEST = "sha256:9b923016166fade15a9249a492c1075d667d1c85e293f889a39982a58acfa974"
_URL_OR_VERSION = re.compile(r"^pkg:|.@|[<>=]")

DigestText = Annotated[
    str, Meta(pattern=f"^(sha256:[0-9a-f]{{64}}|sha512:[0-9a-f]{{128}}){END}", examples=[_EXAMPLE_DIGEST])
]
Text = Annotated[str, Meta(min_length=1, max_length=200, pattern=f"^[^\\x00-\\x1f]+{END}")]
ShortGlob = Annotated[TextGlob, Meta(min_length=1, max_length=200)]
_Url = Annotated[str, Meta(max_length=2048, pattern=f"^https?://[!-~]+{END}", examples=["https://host.example.com"])]


class ExternalScanner(ScopedSpec, frozen=True):
    """A scanner that implements Harbor's scanner adapter API. It replaces the built-in scanner in its repositories.

    If several select a repository, the first by name that residency rules allow is used.
    """

    url: Annotated[_Url, Meta(description="The adapter's URL, without /api/v1.")]
    registry_url: Annotated[_Url, Meta(description="The URL at which the scanner reaches this registry.")]
    authorization: Annotated[Secret, Meta(description="The Authorization header to send to the adapter.")] = ""
    registry_username: Annotated[
        str, Meta(max_length=255, description="The robot as which the scanner pulls. It needs pull-unverified.")
    ] = ""
    registry_password: Annotated[Secret, Meta(description="That robot's secret.")] = ""
    region: Annotated[
        str,
        Meta(
            max_length=63,
            description="The region in which the scanner runs. Without it, repositories that have a residency rule "
            "keep the built-in scanner.",
        ),
        choices_from("regions"),
    ] = ""
    timeout_seconds: Annotated[float, Meta(ge=1, le=86_400, description="The time limit for one image.")] = 900
    rescan_seconds: Annotated[
        int,
        Meta(ge=3600, le=10**9, description="The age at which an image's findings are requested again."),
        Meta(title="Scan again after"),
    ] = 86_400

    def __post_init__(self) -> None:
        for field in ("url", "registry_url"):
            if not is_valid_url(getattr(self, field)):
                raise ValueError(f"{field} must have a valid host and port, and no user name or password")
        if not (self.authorization.isascii() and self.authorization.isprintable()):
            raise ValueError("authorization must be one line of ASCII text")


class VulnerabilityException(ScopedSpec, frozen=True):
    """An accepted risk. Until it expires, admission policies ignore the findings that it selects.

    A project's exception counts against a cluster-wide policy only if that policy sets `allow_project_exceptions`.
    """

    owner: Annotated[Text, Meta(description="The person or team that accepts the risk.")]
    reason: Annotated[Text, Meta(description="Why the risk is acceptable.")]
    expires: Annotated[datetime, Meta(tz=True, description="The time at which the exception ends.")]
    vulnerabilities: Annotated[
        tuple[Text, ...],
        Meta(
            max_length=256, description="Ids or aliases, such as CVE-2021-44228. The default is all of the packages'."
        ),
    ] = ()
    packages: Annotated[
        tuple[ShortGlob, ...],
        Meta(max_length=64, description="Names or globs of packages or of their source packages. The default is all."),
    ] = ()
    digests: Annotated[
        tuple[DigestText, ...], Meta(max_length=64, description="The images or indexes. The default is all.")
    ] = ()

    def __post_init__(self) -> None:
        if self.vulnerabilities:
            return
        if not self.packages:
            raise ValueError("vulnerabilities or packages is required")
        if not all(re.search(r"[^*?/]", without_classes(pattern)) for pattern in self.packages):
            raise ValueError("packages must not have a glob of only wildcards, unless vulnerabilities is set")


class Signers(ResourceSpec, frozen=True):
    """A set of trusted signers. A signature by any one of them is enough."""

    public_keys: Annotated[
        tuple[Annotated[Pem, Meta(title="Public key")], ...],
        Meta(max_length=32, description="cosign public keys, in PEM format."),
    ] = ()
    keyless: Annotated[
        tuple[KeylessSigner, ...],
        Meta(max_length=32, description="Sigstore identities."),
        Meta(title="Keyless signers"),
    ] = ()
    notation: Annotated[
        tuple[NotationSigner, ...],
        Meta(max_length=32, description="Notation authorities."),
        Meta(title="Notation signers"),
    ] = ()

    def check(self, field: str) -> None:
        """Raise ValueError, with a message that starts with `field`, if a signer is unusable or there is none."""
        if not (self.public_keys or self.keyless or self.notation):
            raise ValueError(f"{field} needs public_keys, keyless or notation")
        try:
            for key in self.public_keys:
                check_public_key(key)
            for identity in self.keyless:
                if identity.trusted_root:
                    check_trusted_root(identity.trusted_root)
            for authority in self.notation:
                check_notation_signer(authority)
        except ValueError as error:
            raise ValueError(f"{field} has an unusable signer: {error}") from error


_LARGE_VEX_CHARACTERS = 500_000


class VexSource(ScopedSpec, frozen=True):
    """Trusted OpenVEX statements. Admission policies ignore the findings that they declare not affected or fixed."""

    document: Annotated[str, Meta(max_length=2_000_000, description="An OpenVEX document, as JSON text.")] = ""
    signers: Annotated[
        Signers | None, Meta(description="The signers whose OpenVEX attestations on an image are trusted.")
    ] = None

    def __post_init__(self) -> None:
        if not (self.document or self.signers):
            raise ValueError("document or signers is required")
        if self.signers:
            self.signers.check("signers")
        self.statements()  # This validates the document.
        if len(self.document) > _LARGE_VEX_CHARACTERS:  # A third of a published document is indentation.
            force_setattr(self, "document", msgspec.json.format(self.document, indent=-1))

    def new_values(self) -> dict[str, int]:
        """See `ResourceSpec.new_values`."""
        return {"document": LARGE_VEX_VERSION} if len(self.document) > _LARGE_VEX_CHARACTERS else {}

    def statements(self) -> tuple[VexStatement, ...]:
        """Return the statements of the document."""
        try:
            return parse_vex(msgspec.json.decode(self.document)) if self.document else ()
        except (*DECODE_ERRORS, ValueError) as error:
            raise ValueError(f"document is not valid OpenVEX: {error}") from error


async def _review_exceptions(review: Review) -> None:
    changed = set(review.after) - set(review.before)
    for kind, name, spec in sorted(changed):
        exception = msgspec.json.decode(spec, type=VulnerabilityException)
        if 1000 * exception.expires.timestamp() <= clock.cluster_ms():
            review.warnings.append(f"{kind} {name} has already expired, so it has no effect")
        for package in filter(_URL_OR_VERSION.search, exception.packages):
            review.warnings.append(f"{package} in {kind} {name} matches nothing; give a name without a version")


EXTERNAL_SCANNER = ResourceKind(
    "ExternalScanner",
    ExternalScanner,
    group=KindGroup.SECURITY,
    max_count=8,
    secret_scope=("url", "registry_url"),
    state=StateSource("external-scanners"),
    main_fields=("url", "registry_url", "registry_username", "registry_password"),
)
EXCEPTION = ResourceKind(
    _EXCEPTION_KIND,
    VulnerabilityException,
    group=KindGroup.SECURITY,
    max_per_project=200,
    review=_review_exceptions,
    related=(_EXCEPTION_KIND,),
    main_fields=("vulnerabilities", "reason", "expires"),
)
VEX_SOURCE = ResourceKind(
    "VexSource",
    VexSource,
    title="VEX source",
    group=KindGroup.SECURITY,
    max_count=200,
    max_spec_bytes=900_000,  # It must fit in one command.
    related=("VexSource",),
)
