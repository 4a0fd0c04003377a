"""The calls into this package, with their requests and results. Results are stored, so fields are only ever added."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from consensus.model.globs import TextGlob
from consensus.model.spec import ResourceSpec
from consensus.system import clock
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.features.security.inspection.sandbox import IsolatedCall

Severity = Literal["unknown", "low", "medium", "high", "critical"]
SEVERITIES: tuple[Severity, ...] = ("unknown", "low", "medium", "high", "critical")
MAX_PART_BYTES = 1_000_000  # Of a feed. One part fits in a request of the management API.
# Raise these when the same input gives another result. Files are then converted again, or packages matched again.
FEED_REVISION = 2
MATCH_REVISION = 2
NO_PACKAGES = "No packages were found in the image."  # A sentence of `not_covered`, which stored scans contain.

Pem = Annotated[str, Meta(min_length=1, max_length=32_768)]


class _Value(msgspec.Struct, frozen=True, omit_defaults=True):
    """The base class of the types in this module."""


# Packages


class Layer(_Value, frozen=True):
    """A tar archive, which may be compressed."""

    digest: str
    size_bytes: int


class ImageRequest(_Value, frozen=True):
    """A manifest's digest, and the layers that the stream has, lowest first. `program` is the path of syft."""

    digest: str
    layers: tuple[Layer, ...]
    program: str
    max_unpacked_bytes: int


class PackageList(_Value, frozen=True):
    """The packages of an image or an SBOM.

    Attributes:
        packages: The distinct package URLs, sorted. An OS package has the qualifier `distro`, such as `debian-11`, and
            `upstream`, such as `glibc` or `glibc@2.31-13`, if its source package has another name or version.
        not_covered: A sentence about each part of the content whose packages could not be listed.
        engine: The program that listed them, with its version.
        sbom: The CycloneDX document. It is the same for each scan with one version of syft, and is empty
            for READ_SBOM.
    """

    packages: tuple[str, ...]
    not_covered: tuple[str, ...] = ()
    os: str = ""
    engine: str = ""
    sbom: bytes = b""


CATALOG_IMAGE = IsolatedCall("packages.image:catalog_image", ImageRequest, PackageList)
READ_SBOM = IsolatedCall("packages.sbom:read_sbom", str, PackageList)  # The request is the stream's media type.

# Advisories


class Advisory(_Value, frozen=True):
    """A vulnerability of one package version. Records that are aliases of each other are merged into one.

    Attributes:
        id: The CVE id if there is one, otherwise the record's id. `aliases` has all other ids.
        score: The CVSS base score, from 0 to 10. It is lowered into the range of a distribution's own severity.
        fixed_in: The lowest later version that has a fix, or "".
        epss: The probability of exploitation within 30 days (https://www.first.org/epss/).
        known_exploited: Whether CISA's catalog of known exploited vulnerabilities lists it.
        found_ms: When an update of the advisories added this match or raised its severity, or 0 if the package had it
            from the start.
        lower_ratings_ms: Each lower severity that it had before, with its `found_ms`.
    """

    id: str
    aliases: tuple[str, ...] = ()
    severity: Severity = "unknown"
    score: float | None = None
    fixed_in: str = ""
    summary: str = ""
    epss: float | None = None
    known_exploited: bool = False
    found_ms: int = 0
    lower_ratings_ms: tuple[tuple[Severity, int], ...] = ()


def rating_times(
    severity: Severity, earlier: Iterable[tuple[Severity, int]], now_ms: int
) -> tuple[int, tuple[tuple[Severity, int], ...]]:
    """Return `found_ms` and `lower_ratings_ms` of a finding, given its earlier severities with their Unix times."""
    found_ms = now_ms
    lower_ratings_ms: dict[Severity, int] = {}
    for rating, recorded_ms in earlier:
        time_ms = 0 if clock.is_future(recorded_ms, now_ms) else recorded_ms
        if SEVERITIES.index(rating) >= SEVERITIES.index(severity):
            found_ms = min(found_ms, time_ms)
        else:
            lower_ratings_ms[rating] = min(time_ms, lower_ratings_ms.get(rating, time_ms))
    return found_ms, tuple(sorted(lower_ratings_ms.items()))


class PackageMatches(_Value, frozen=True):
    """The advisories that affect a package, sorted by id. `not_covered` is the reason if there may be others."""

    advisories: tuple[Advisory, ...] = ()
    not_covered: str = ""


class FeedSummary(_Value, frozen=True):
    """The content of a feed: the number of records by ecosystem, or under "EPSS" or "KEV", and of unusable records.

    `newest_ms` has each ecosystem that the feed covers, with the Unix time of its newest record, or 0 if it is unknown.
    """

    records: dict[str, int]
    skipped: int = 0
    newest_ms: dict[str, int] = {}


class ConvertRequest(_Value, frozen=True):
    """A file of advisories, and an existing directory that receives the parts of its feed, named 0, 1 and so on."""

    path: str
    directory: str


class ChangesRequest(_Value, frozen=True):
    """The path of an OSV export's modified_id.csv, and those of the parts of its feed."""

    path: str
    parts: tuple[str, ...]


class FeedChanges(_Value, frozen=True):
    """The ids of the records that are new or have changed, and of those that the export no longer has."""

    changed: tuple[str, ...]
    removed: tuple[str, ...]


class UpdateRequest(_Value, frozen=True):
    """The paths of a feed's parts and of the changed records. `directory` is as in `ConvertRequest`."""

    parts: tuple[str, ...]
    changes: FeedChanges
    records: tuple[str, ...]
    directory: str


class IndexRequest(_Value, frozen=True):
    """The SQLite file to create, and the paths of each feed's parts, by feed name. The oldest feed comes first.

    `successors` has, for an imported feed, the feeds that may be later versions of the same file.
    """

    path: str
    feeds: dict[str, tuple[str, ...]]
    successors: dict[str, tuple[str, ...]] = {}


class MatchRequest(_Value, frozen=True):
    """The path of an index, and package URLs as in `PackageList`."""

    path: str
    packages: tuple[str, ...]


CONVERT_FEED = IsolatedCall("advisories.feed:convert_feed", ConvertRequest, FeedSummary, is_confined=False)
LIST_CHANGES = IsolatedCall("advisories.changes:list_changes", ChangesRequest, FeedChanges, is_confined=False)
UPDATE_FEED = IsolatedCall("advisories.feed:update_feed", UpdateRequest, FeedSummary, is_confined=False)
# The result names the feeds that a successor replaces, or whose records have all been superseded by other feeds.
BUILD_INDEX = IsolatedCall("advisories.index:build_index", IndexRequest, list[str], is_confined=False)
MATCH_PACKAGES = IsolatedCall("advisories.match:match_packages", MatchRequest, list[PackageMatches], is_confined=False)

# Signatures


def has_logs(trusted_root: str) -> bool:
    """Return whether a trusted_root.json has any transparency log. The default one, "", does."""
    if not trusted_root:
        return True
    root = msgspec.json.decode(trusted_root, type=dict)
    return bool(root.get("tlogs") or root.get("ctlogs"))


class KeylessSigner(ResourceSpec, frozen=True):
    """An identity that signs with short-lived Sigstore certificates."""

    issuer: Annotated[str, Meta(min_length=1, max_length=500, description="The URL of the OIDC issuer.")]
    identity: Annotated[
        TextGlob,
        Meta(min_length=1, max_length=500, description="The email address or URI in the certificate, as a glob."),
    ]
    trusted_root: Annotated[
        str, Meta(max_length=65_536, description="A trusted_root.json. The default is the public Sigstore instance.")
    ] = ""

    def new_values(self) -> dict[str, int]:
        """See `ResourceSpec.new_values`."""
        return {} if has_logs(self.trusted_root) else {"trusted_root": OUTSIDE_SERVICES_VERSION}


class NotationSigner(ResourceSpec, frozen=True):
    """A certificate authority for Notation signatures."""

    certificate: Annotated[Pem, Meta(description="The root certificate, in PEM format.")]
    subject: Annotated[
        str,
        Meta(max_length=500, description="Attributes that the signing certificate must have, such as O=Acme,CN=ci."),
    ] = ""
    signing_authority: Annotated[
        bool, Meta(description="Whether the root belongs to a signing service, whose signing times are trusted.")
    ] = False


class TrustedSigners(_Value, frozen=True):
    """The signers that a verification accepts, each under an id. A public key is in PEM format."""

    keys: dict[str, str] = {}
    keyless: dict[str, KeylessSigner] = {}
    notation: dict[str, NotationSigner] = {}


class Evidence(_Value, frozen=True):
    """A layer of an attachment, with the annotations of its descriptor."""

    media_type: str
    annotations: dict[str, str]
    content: bytes


class VerifyRequest(_Value, frozen=True):
    """The layers of an attachment. `subject` is the digest in its manifest's `subject` field, or "".

    `now_ms` is the Unix time at which certificates must be valid.
    """

    layers: tuple[Evidence, ...]
    subject: str
    signers: TrustedSigners
    now_ms: int = msgspec.field(default_factory=clock.cluster_ms)


class VexStatement(_Value, frozen=True):
    """A statement of an OpenVEX document.

    Attributes:
        vulnerabilities: The id of the vulnerability and its aliases.
        products: The ids of the products: package URLs, which may name images (`pkg:oci/...`).
        subcomponents: The package URLs to which the statement is limited, if any.
    """

    vulnerabilities: tuple[str, ...]
    status: Literal["not_affected", "affected", "fixed", "under_investigation"]
    products: tuple[str, ...] = ()
    subcomponents: tuple[str, ...] = ()
    justification: str = ""
    time_ms: int = 0

    @property
    def clears(self) -> bool:
        """Whether the statement suppresses the findings to which it applies."""
        return self.status in ("not_affected", "fixed")


type StatementIndex = dict[str, list[VexStatement]]


def index_statements(statements: Iterable[VexStatement]) -> StatementIndex:
    """Group statements by the ids of their vulnerabilities, in upper case."""
    index: StatementIndex = {}
    for statement in statements:
        for vulnerability in statement.vulnerabilities:
            index.setdefault(vulnerability.upper(), []).append(statement)
    return index


class Claim(_Value, frozen=True):
    """A statement with a valid signature. Everything but `signers` and `identity` comes from the signed payload.

    Attributes:
        type: What it says about its subjects. Only "signature" vouches for the image itself.
        subjects: The digests of the manifests that it is about.
        signers: The ids of the trusted signers that accept its signature.
        identity: The signer in words, such as a key's fingerprint or a certificate's subject.
        expires_ms: The Unix time from which it is invalid, or 0.
        source, revision, builder: For provenance, the source repository, its commit and the builder's id.
    """

    type: Literal["signature", "provenance", "vex", "attestation"]
    format: Literal["cosign-tag", "sigstore-bundle", "notation"]
    subjects: tuple[str, ...]
    signers: tuple[str, ...]
    identity: str
    predicate_type: str = ""
    expires_ms: int = 0
    source: str = ""
    revision: str = ""
    builder: str = ""
    statements: tuple[VexStatement, ...] = ()

    @property
    def is_message_signature(self) -> bool:
        """Whether the signer signed the bytes of the subject, and not a payload that names the subject as an image."""
        return self.type == "signature" and self.format == "sigstore-bundle" and not self.predicate_type


class Verification(_Value, frozen=True):
    """The valid claims of an attachment, and a reason for each layer that yielded none.

    If a signature was outside its validity period, the result applies only from the Unix time `since_ms`, at which it
    expired, or before `until_ms`, at which it becomes valid. Otherwise these are 0.
    """

    claims: tuple[Claim, ...] = ()
    rejected: tuple[str, ...] = ()
    since_ms: int = 0
    until_ms: int = 0

    def applies_at(self, now_ms: int) -> bool:
        """Return whether the rejections hold at a Unix time in milliseconds."""
        has_ended = 0 < self.until_ms <= now_ms
        return self.since_ms <= now_ms and not has_ended


class AttachmentBlobs(_Value, frozen=True):
    """The sizes of an attachment's config and layers, and the digests of the layers."""

    config_bytes: int
    layer_bytes: tuple[int, ...]
    layer_digests: tuple[str, ...]


CHECK_DOCUMENTS = IsolatedCall("signatures.documents:check_documents", AttachmentBlobs, str)
VERIFY = IsolatedCall("signatures.verify:verify_attachment", VerifyRequest, Verification)

_ALL: tuple[IsolatedCall[Any, Any], ...] = (
    CATALOG_IMAGE,
    READ_SBOM,
    CONVERT_FEED,
    LIST_CHANGES,
    UPDATE_FEED,
    BUILD_INDEX,
    MATCH_PACKAGES,
    CHECK_DOCUMENTS,
    VERIFY,
)
CALLS = {call.target: call for call in _ALL}
