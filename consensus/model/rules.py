"""The resource kinds that the state machine enforces: tag rules, quotas and pins.

Every member makes these decisions when it applies a command, so they must never change after their release.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model import globs
from consensus.model.history import HistorySettings
from consensus.model.manifest import MAX_INTEGER
from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.model.resource_index import ResourceIndex
from consensus.model.spec import ResourceSpec

COSIGN_SUFFIXES = (".sig", ".att", ".sbom")
TAG_RULE_KIND = "TagRule"
QUOTA_KIND = "Quota"
PIN_KIND = "Pin"
AUTOMATIC_PIN_PREFIX = "auto-"  # Of the pins that were not applied as resources. Only those are deleted on expiry.
SETTINGS_KIND = "ClusterSettings"
# These sections have mod indexes of their own, as kinds do, so other settings do not invalidate work based on them.
HISTORY_SETTINGS = f"{SETTINGS_KIND}.history"
SCAN_SETTINGS = f"{SETTINGS_KIND}.scan"
RETENTION_KIND = "RetentionPolicy"

RepositoryGlobs = Annotated[
    tuple[globs.RepositoryGlob, ...], Meta(min_length=1, max_length=64, description="Repository globs.")
]
TagGlobs = Annotated[tuple[globs.TagGlob, ...], Meta(max_length=64)]
TagChange = Literal["create", "move", "delete"]

_NUMBER = "(0|[1-9][0-9]{0,17})"
_IDENTIFIERS = r"[0-9A-Za-z-]+(?:\.[0-9A-Za-z-]+)*"
_VERSION = re.compile(rf"v?{_NUMBER}\.{_NUMBER}\.{_NUMBER}(?:-({_IDENTIFIERS}))?(?:_{_IDENTIFIERS})?")
_ATTACHMENT = re.compile(r"sha256-([0-9a-f]{64})(\..+)?")
_EPOCH = datetime.fromtimestamp(0, UTC)


class ScopedSpec(ResourceSpec, frozen=True):
    """The base class of the kinds that apply to some repositories."""

    repositories: RepositoryGlobs


class TagRule(ScopedSpec, frozen=True):
    """A rule that makes tags immutable, or restricts their names. A tag must satisfy every rule of its repository.

    Pushing the same digest to a tag again always succeeds. The tags of cosign, such as `sha256-<digest>.sig`, and lists
    of referrers under `sha256-<digest>` are exempt, except from the globs in `deny` that start with `sha256-`.
    """

    immutable: Annotated[
        TagGlobs, Meta(description="Globs of the tags that cannot be moved or deleted."), Meta(title="Immutable tags")
    ] = ()
    except_tags: Annotated[
        TagGlobs, Meta(description="Globs of the tags to leave out of `immutable`.", examples=[["*-rc*"]])
    ] = ()
    allow_move: Annotated[bool, Meta(description="Whether an immutable tag can be pointed at another image.")] = False
    allow_delete: Annotated[
        bool, Meta(description="Whether clients and retention policies can delete an immutable tag.")
    ] = False
    allow: Annotated[
        TagGlobs, Meta(description="Globs of the allowed tags. Other tags are refused."), Meta(title="Allowed tags")
    ] = ()
    allow_versions: Annotated[
        bool,
        Meta(description="Whether to allow semantic versions, such as v1.2.3 and 1.2.3-rc.1. Other tags are refused."),
        Meta(title="Allow semantic versions"),
    ] = False
    deny: Annotated[
        TagGlobs,
        Meta(description="Globs of the tags to refuse, even if they are allowed.", examples=[["latest"]]),
        Meta(title="Refused tags"),
    ] = ()

    def __post_init__(self) -> None:
        if not (self.immutable or self.allow or self.allow_versions or self.deny):
            raise ValueError("immutable, allow, allow_versions or deny is required")
        if not self.immutable and (self.except_tags or self.allow_move or self.allow_delete):
            raise ValueError("except_tags, allow_move and allow_delete have no effect without immutable")
        if self.allow_move and self.allow_delete:
            raise ValueError("allow_move and allow_delete are both true, so immutable would have no effect")

    def protects(self, tag: str) -> bool:
        """Return whether the rule makes a tag immutable."""
        return globs.matches(self.immutable, tag) and not globs.matches(self.except_tags, tag)

    def accepts(self, tag: str) -> bool:
        """Return whether the rule allows the name of a tag."""
        if globs.matches(self.deny, tag):
            return False
        if not self.allow and not self.allow_versions:
            return True
        return globs.matches(self.allow, tag) or (self.allow_versions and parse_version(tag) is not None)

    def accepts_attachment(self, tag: str) -> bool:
        """Return whether an attachment can have a tag. Only the globs in `deny` that start with `sha256-` apply."""
        denied = tuple(glob for glob in self.deny if glob.startswith("sha256-"))
        return not globs.matches(denied, tag)


_Limit = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]


class DefaultQuota(ResourceSpec, frozen=True):
    """The limits of each project that has no Quota of its own."""

    max_bytes: Annotated[
        _Limit | None,
        Meta(description="The limit on the size of all manifests and their blobs. Shared content counts once."),
        Meta(title="Maximum size"),
    ] = None
    max_tags: Annotated[_Limit | None, Meta(description="The limit on the number of tags.")] = None
    max_repositories: Annotated[
        _Limit | None,
        Meta(
            description="The limit on the number of repositories that have a manifest, or a blob that waits for one. "
            "It replaces a project's built-in limit of 10,000."
        ),
    ] = None
    max_metadata_bytes: Annotated[
        _Limit | None,
        Meta(
            description="The limit on the space in every member's database. It replaces a project's built-in limit of "
            "1 GiB. Without it, `max_bytes` implies a limit of twice its value plus 4 MiB."
        ),
        Meta(title="Maximum size of metadata"),
    ] = None


class Quota(DefaultQuota, frozen=True):
    """Limits on the total content of the project that has the quota's name, in all regions together.

    It replaces the default quota of that project. Only administrators can change it.
    """

    def __post_init__(self) -> None:
        if all(limit is None for limit in msgspec.structs.astuple(self)):
            raise ValueError("max_bytes, max_tags, max_repositories or max_metadata_bytes is required")


class ProjectSettings(ResourceSpec, frozen=True, forbid_unknown_fields=False):
    """The fields of `ClusterSettings` that the state machine enforces."""

    default_quota: DefaultQuota | None = None
    require_project: bool = False
    history: HistorySettings = HistorySettings()


class Pin(ResourceSpec, frozen=True):
    """A protection of one image and its tags from retention policies. See `meridian image pin`."""

    repository: Annotated[
        globs.RepositoryGlob, Meta(description="The repository's name, without wildcards.", examples=["team/app"])
    ]
    digest: Annotated[
        str,
        Meta(pattern=f"^(sha256:[0-9a-f]{{64}}|sha512:[0-9a-f]{{128}}){globs.END}"),
        Meta(description="The digest of the manifest or index."),
    ]
    expires: Annotated[datetime, Meta(tz=True, description="The time at which the protection ends.")]
    reason: Annotated[str, Meta(max_length=200, description="A note for people, such as where the image runs.")] = ""

    def __post_init__(self) -> None:
        if globs.literal_prefix(self.repository) != self.repository:
            raise ValueError("repository must be a name, not a glob")

    @property
    def expires_ms(self) -> int:
        """The Unix time in milliseconds at which the protection ends."""
        return (self.expires - _EPOCH) // timedelta(milliseconds=1)


# The kinds whose specs the state machine decodes.
ENFORCED_SPECS: dict[str, type[ResourceSpec]] = {
    TAG_RULE_KIND: TagRule,
    QUOTA_KIND: Quota,
    PIN_KIND: Pin,
    SETTINGS_KIND: ProjectSettings,
}


class Violation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A change that the resource named `rule` forbids. It has no text, because it becomes part of the state.

    For a quota, `usage` is the amount before the change, and `needed` is the increase. For the kind "project", `rule`
    is the name of a project that must exist and does not. With `is_undo`, `limit` is the higher one for an undo.
    """

    kind: Literal["move", "delete", "name", "bytes", "tags", "repositories", "metadata", "project", "residency"]
    rule: str
    repository: str = ""
    tag: str = ""
    usage: int = 0
    needed: int = 0
    limit: int = 0
    is_undo: bool = False


class Version(NamedTuple):
    """A semantic version (semver.org). Build metadata is left out, because it does not affect precedence."""

    major: int
    minor: int
    patch: int
    pre_release: str


def parse_version(tag: str) -> Version | None:
    """Parse a tag such as `1.2.3` or `v1.2.3-rc.1`. Tags cannot contain `+`, so Helm writes `_` in its place."""
    match = _VERSION.fullmatch(tag)
    return Version(int(match[1]), int(match[2]), int(match[3]), match[4] or "") if match else None


def attachment_subject(tag: str) -> Digest | None:
    """Return the image to which a tag such as `sha256-<hex>.sig` attaches an artifact, or None for an ordinary tag."""
    match = _ATTACHMENT.fullmatch(tag)
    return Digest("sha256", match[1]) if match else None


class RuleIndex[S: ScopedSpec](ResourceIndex[S]):
    """The resources of one kind that applies to some repositories, grouped by the first segments of their globs."""

    def __init__(self, kind: str, spec_type: type[S]) -> None:
        super().__init__(kind, lambda stored: msgspec.json.decode(stored.spec, type=spec_type), _first_segments)

    def of(self, repository: str) -> Mapping[str, S]:
        """Return the resources that apply to a repository, sorted by name."""
        names = set[str]()
        for segment in (project_of(repository), globs.ANY_SEGMENT):
            if group := self.group(segment):
                names.update(group.compiled(_names_by_glob).matching(repository))
        return {name: self.all[name] for name in sorted(names)}


def _first_segments(spec: ScopedSpec) -> set[str]:
    return set(map(globs.first_segment, spec.repositories))


def _names_by_glob(rules: Mapping[str, ScopedSpec]) -> globs.GlobIndex[str]:
    return globs.GlobIndex((rule.repositories, name) for name, rule in rules.items())


class TagRules(RuleIndex[TagRule]):
    """The index of all tag rules."""

    def protecting(self, repository: str) -> dict[str, TagRule]:
        """Return the rules that make some tags of a repository immutable, sorted by name."""
        return {name: rule for name, rule in self.of(repository).items() if rule.immutable}

    def check_tag(
        self,
        repository: str,
        tag: str,
        change: TagChange,
        *,
        holds_attachment: bool = False,
        gets_attachment: bool = False,
    ) -> Violation | None:
        """Return the first rule that forbids a change to a tag, or None.

        Signing tools move their tags, so a tag that `holds_attachment` is never immutable. A tag that
        `gets_attachment` through the change can have any name, unless a rule denies such tags by name.
        """
        rules = self.of(repository)
        if change != "create" and not holds_attachment:
            for name, rule in rules.items():
                is_allowed = rule.allow_move if change == "move" else rule.allow_delete
                if not is_allowed and rule.protects(tag):
                    return Violation(change, name, repository, tag)

        if change != "delete":
            for name, rule in rules.items():
                is_accepted = rule.accepts_attachment(tag) if gets_attachment else rule.accepts(tag)
                if not is_accepted:
                    return Violation("name", name, repository, tag)
        return None


TAG_RULES = TagRules(TAG_RULE_KIND, TagRule)
QUOTAS = ResourceIndex(QUOTA_KIND, lambda stored: msgspec.json.decode(stored.spec, type=Quota))
PINS = ResourceIndex(
    PIN_KIND,
    lambda stored: msgspec.json.decode(stored.spec, type=Pin),
    lambda pin: [(pin.repository, Digest.parse(pin.digest).packed)],
)
PINS_BY_REPOSITORY = ResourceIndex(
    PIN_KIND, lambda stored: msgspec.json.decode(stored.spec, type=Pin), lambda pin: [pin.repository]
)


def automatic_pin_name(principal: str, repository: str, digest: str) -> str:
    """Return the name of the resource that holds a principal's pin on an image."""
    return AUTOMATIC_PIN_PREFIX + hashlib.sha256(f"{principal} {repository} {digest}".encode()).hexdigest()[:24]


def pinned_until_ms(pins: ResourceIndex[Pin], repository: str, packed_digest: bytes) -> int:
    """Return the latest `expires_ms` of an image's pins in the filled index PINS, or 0 if it has none."""
    return max((pin.expires_ms for pin in pins.group((repository, packed_digest)).values()), default=0)
