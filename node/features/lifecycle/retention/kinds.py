"""The resource kinds of retention: policies, and the pins that protect images from them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.model import globs
from consensus.model.history import DAY_SECONDS, MAX_SECONDS
from consensus.model.projects import split_name
from consensus.model.rules import PIN_KIND, RETENTION_KIND, Pin, RuleIndex, ScopedSpec, TagGlobs
from consensus.model.spec import CLUSTER_WIDE_ONLY, choices_from
from consensus.state.read.view import ReadTxn
from node.resources.kinds import InvalidField, KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource

_Count = Annotated[int, Meta(ge=1, le=1_000_000)] | None
_Seconds = Annotated[int, Meta(ge=1, le=MAX_SECONDS)] | None
_Principal = Annotated[
    str,
    Meta(pattern=f"^(user|robot|workload):.{{1,254}}{globs.END}", examples=["robot:scanner"]),
    choices_from("subjects"),
]


class RetentionPolicy(ScopedSpec, frozen=True):
    """A policy that removes old tags and images.

    A selected tag stays if any rule of any policy that selects it keeps it. An image is removed with its last tag,
    together with its children and signatures. Preview the effect first (`meridian retention run --dry-run`).

    A project's policy never removes what a cluster-wide policy keeps, including the untagged images that it keeps by
    default.
    """

    tags: Annotated[
        TagGlobs,
        Meta(description="Globs of the tags that the policy may remove. It can be empty.", examples=[["ci-*"]]),
    ] = ("*",)
    keep_tags: Annotated[
        TagGlobs, Meta(description="Globs of the tags that no policy may remove."), Meta(title="Always keep these tags")
    ] = ()
    except_tags: Annotated[
        TagGlobs,
        Meta(
            description="Globs of the tags that are left out of this policy's `tags` and `keep_tags`.",
            examples=[["*-rc*"]],
        ),
    ] = ()
    per_image: Annotated[
        bool,
        Meta(
            description="Whether to judge images instead of tags. `keep_last` then counts images, an image is as new "
            "as its newest tag, and its tags stay as long as one of them stays or it belongs to another image."
        ),
        Meta(title="Count images instead of tags"),
    ] = False
    keep_last: Annotated[
        _Count,
        Meta(description="Keep this many of the most recently set tags per repository."),
        Meta(title="Newest tags to keep"),
    ] = None
    keep_younger_than_seconds: Annotated[_Seconds, Meta(description="Keep the tags that were set this recently.")] = (
        None
    )
    keep_pulled_within_seconds: Annotated[
        _Seconds, Meta(description="Keep the tags and images that were pulled in any region, or set, this recently.")
    ] = None
    keep_majors: Annotated[
        _Count,
        Meta(description="Keep only this many of the highest major versions."),
        Meta(title="Major versions to keep"),
    ] = None
    keep_minors: Annotated[
        _Count,
        Meta(description="Keep only this many minor versions of each major version."),
        Meta(title="Minor versions to keep"),
    ] = None
    keep_patches: Annotated[
        _Count,
        Meta(description="Keep only this many patches of each minor version."),
        Meta(title="Patch versions to keep"),
    ] = None
    undated_tags: Annotated[
        Literal["keep", "oldest"],
        Meta(
            description="Whether the tags that were imported without a usable time all stay, or count as the oldest. "
            "They are then ordered by name, and their age counts from the import."
        ),
    ] = "keep"
    remove_untagged_after_seconds: Annotated[
        _Seconds, Meta(description="Remove the images that have had no tag for this long. By default they stay.")
    ] = None
    ignore_pulls_by: Annotated[
        tuple[_Principal, ...],
        Meta(
            max_length=64,
            description="Principals, such as scanners, whose pulls of these repositories do not count. "
            "Only a cluster-wide policy can have this field.",
        ),
        CLUSTER_WIDE_ONLY,
    ] = ()
    max_removed_percent: Annotated[
        int,
        Meta(ge=0, le=100),
        Meta(description="The share of a repository above which a run needs confirmation. With 100 it never does."),
        Meta(title="Ask before removing more than (%)"),
    ] = 50
    interval_seconds: Annotated[
        int,
        Meta(ge=0, le=MAX_SECONDS),
        Meta(
            description="The time from a change or run of the policy to its next run. With 0s it runs only on request."
        ),
        Meta(title="Run every", extra_json_schema={"x-summary-of-zero": "Runs only on request"}),
    ] = DAY_SECONDS

    def __post_init__(self) -> None:
        if not (self.selects_tags or self.remove_untagged_after_seconds or self.keep_tags):
            raise ValueError("keep_last or another keep rule for some tags, or remove_untagged_after, is required")

    def selects(self, tag: str) -> bool:
        """Return whether the keep rules apply to a tag."""
        return globs.matches(self.tags, tag) and not globs.matches(self.except_tags, tag)

    def always_keeps(self, tag: str) -> bool:
        """Return whether `keep_tags` protects a tag."""
        return globs.matches(self.keep_tags, tag) and not globs.matches(self.except_tags, tag)

    @property
    def has_version_rule(self) -> bool:
        """Whether the policy keeps tags by their semantic version."""
        return bool(self.keep_majors or self.keep_minors or self.keep_patches)

    @property
    def has_recency_rule(self) -> bool:
        """Whether the policy keeps tags by when they were set or pulled."""
        return bool(self.keep_last or self.keep_younger_than_seconds or self.keep_pulled_within_seconds)

    @property
    def selects_tags(self) -> bool:
        """Whether the policy can remove tags."""
        return bool(self.tags) and (self.has_version_rule or self.has_recency_rule)

    @property
    def uses_time(self) -> bool:
        """Whether any rule of the policy depends on the current time."""
        return bool(
            self.keep_pulled_within_seconds or self.keep_younger_than_seconds or self.remove_untagged_after_seconds
        )


async def review_policies(review: Review) -> None:
    """Warn about very short ages. Raise ValueError if a changed policy of a project has `ignore_pulls_by`."""
    for _, name, spec in sorted(set(review.after) - set(review.before)):
        fields = msgspec.json.decode(spec)
        for age in ("keep_younger_than_seconds", "keep_pulled_within_seconds", "remove_untagged_after_seconds"):
            review.warn_if_short(f"{RETENTION_KIND} {name}", age, fields.get(age))

        project, _ = split_name(name)
        if project and fields.get("ignore_pulls_by"):
            raise InvalidField(
                "ignore_pulls_by",
                f"{RETENTION_KIND} {name} belongs to a project, so it cannot have ignore_pulls_by: ignored pulls are "
                "not recorded for any policy. Remove the field, or ask an administrator to set it in a cluster-wide "
                "policy.",
            )


RETENTION_POLICY = ResourceKind(
    RETENTION_KIND,
    RetentionPolicy,
    group=KindGroup.LIFECYCLE,
    max_count=1000,
    max_per_project=20,
    review=review_policies,
    related=(RETENTION_KIND,),
    is_reviewed_per_project=True,
    main_fields=("tags", "keep_last", "remove_untagged_after"),
)
PIN = ResourceKind(
    PIN_KIND, Pin, title="Pinned image", state=StateSource("pins", takes_project=True), group=KindGroup.LIFECYCLE
)

_POLICIES = RuleIndex(RETENTION_KIND, RetentionPolicy)


def cluster_wide(policies: Mapping[str, RetentionPolicy]) -> dict[str, RetentionPolicy]:
    """Return the policies, given by qualified name, that belong to no project."""
    return {name: policy for name, policy in policies.items() if "/" not in name}


def ignored_principals(policies: Mapping[str, RetentionPolicy]) -> set[str]:
    """Return the principals whose pulls do not count in a repository that has these policies.

    Only cluster-wide policies count. An ignored pull is never recorded, so a policy that is added later misses it too.
    """
    return {principal for policy in cluster_wide(policies).values() for principal in policy.ignore_pulls_by}


def retention_policies(txn: ReadTxn) -> RuleIndex[RetentionPolicy]:
    """Return all retention policies."""
    return txn.indexed(_POLICIES)
