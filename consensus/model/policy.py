"""The replication policy: which regions must store which images, which must not, and how fast blobs may move.

The policy is the combination of the resources of five kinds, so that different teams can own different rules.
`consensus.model.globs` has the syntax of name patterns. `replication.placement.rules` evaluates a policy for one image.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import chain
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from consensus.errors import DECODE_ERRORS, InvalidPolicy
from consensus.model.globs import END, Glob, GlobIndex, RepositoryGlob
from consensus.model.platforms import parse_platform
from consensus.model.projects import NO_PROJECT, project_of, split_name
from consensus.model.residency import NONE_DENIED, DeniedRegions
from consensus.model.spec import CLUSTER_WIDE_ONLY, QualifiedName, ResourceSpec, choices_from
from consensus.version import SCHEDULED_DRILLS_VERSION

MAX_RULES = 256  # The cluster-wide rules of each kind.
MAX_PATTERNS = 32
_MAX_CACHED_SPEC_BYTES = 512  # Otherwise a project could fill the caches with the old versions of a large rule.
_MAX_CACHED_REPOSITORIES = 32_768  # Reports evaluate the residency rules for every repository.
MAX_REGIONS = 32
ALL_REGIONS = "*"
MAX_DEADLINE_SECONDS = 30 * 24 * 3600
MAX_PUSH_SECONDS = 600  # The longest that a push may be delayed. The client's connection stays open for that long.
DEFAULT_PUSH_SECONDS = 60
MIN_BYTES_PER_SECOND = 256 * 1024  # A slower transfer would be indistinguishable from a stalled one.

Patterns = Annotated[tuple[Glob, ...], Meta(max_length=MAX_PATTERNS)]
Repositories = Annotated[
    tuple[RepositoryGlob, ...],
    Meta(min_length=1, max_length=MAX_PATTERNS, description="Repository globs. `**` selects all repositories."),
]
RegionName = Annotated[
    str, Meta(pattern=f"^[a-z][a-z0-9-]{{0,31}}{END}", examples=["eu", "us-east"]), choices_from("regions")
]
TargetRegion = Annotated[
    str, Meta(pattern=f"^([a-z][a-z0-9-]{{0,31}}|\\*){END}", examples=["eu", "us-east"]), choices_from("regions")
]
Hour = Annotated[int, Meta(ge=0, le=24)]
DailyPeriod = tuple[Annotated[Hour, Meta(title="From hour")], Annotated[Hour, Meta(title="Until hour")]]
Regions = Annotated[tuple[RegionName, ...], Meta(max_length=MAX_REGIONS)]
PlatformName = Annotated[str, Meta(max_length=64, examples=["linux/amd64", "linux/arm/v7"])]
TrafficClass = Literal["demand", "policy", "repair"]


class ReplicationRuleSpec(ResourceSpec, frozen=True, kw_only=True):
    """A rule that says where images go: it sends them to `regions` before they are pulled there.

    An image includes its layers, children and referrers. Without `tags` and `types`, the rule selects every image in
    the repositories. To set the number of copies of each layer, use a DurabilityRule. To keep layers out of a region,
    use a ResidencyRule.

    With `platforms`, such as linux/amd64, the regions store only the images of an index that containerd would pull on
    those platforms. The others are still pulled on demand, and still get their second copies. A tagged image without an
    index is always stored. An image that was pushed only by digest is stored once an index lists it.

    Rules with a higher `priority` are replicated first. Within one priority, images that can still meet their deadline,
    `deadline` after the push, go first. `slo` is the fraction of images that must meet the deadline: 0.99 means
    99%. These three fields have no effect in a project's rule, which never precedes a cluster-wide one.
    """

    repositories: Repositories
    regions: Annotated[
        tuple[TargetRegion, ...],
        Meta(max_length=MAX_REGIONS),
        Meta(
            description="The regions that get the images. `*` selects all, also those that join later, but no edge or "
            "witness. Only a prefetch rule can leave it out, to select all."
        ),
    ] = ()
    tags: Annotated[Patterns, Meta(description="Tag globs. The default is all images, with or without a tag.")] = ()
    types: Annotated[
        tuple[Annotated[Glob, Meta(examples=["application/vnd.cncf.helm.*"])], ...],
        Meta(max_length=MAX_PATTERNS),
        Meta(title="Media or artifact types"),
        Meta(description="Globs of media types or artifact types. The default is all."),
    ] = ()
    platforms: Annotated[
        tuple[PlatformName, ...],
        Meta(max_length=MAX_PATTERNS),
        Meta(description="The platforms of an index to store. The default is all."),
    ] = ()
    mode: Annotated[
        Literal["always", "prefetch"],
        Meta(
            description="With `always`, the regions must store every selected image. With `prefetch`, each region "
            "caches the new images that resemble those it usually pulls, and the only other fields are `repositories` "
            "and `regions`."
        ),
    ] = "always"
    min_regions: Annotated[
        Annotated[int, Meta(ge=1, le=MAX_REGIONS)] | None,
        Meta(title="Minimum number of these regions"),
        Meta(description="How many of `regions` are enough. A repository always uses the same. The default is all."),
    ] = None
    priority: Annotated[
        int,
        Meta(ge=-100, le=100),
        Meta(description="Rules with a higher priority are replicated first."),
        CLUSTER_WIDE_ONLY,
    ] = 0
    deadline_seconds: Annotated[
        Annotated[int, Meta(ge=1, le=MAX_DEADLINE_SECONDS)] | None,
        Meta(description="How soon after its push an image should be in the regions."),
        CLUSTER_WIDE_ONLY,
    ] = None
    slo: Annotated[
        Annotated[float, Meta(gt=0, lt=1)] | None,
        Meta(title="Fraction that must meet the deadline"),
        Meta(description="The fraction of images that must meet the deadline, such as 0.99."),
        CLUSTER_WIDE_ONLY,
    ] = None

    def __post_init__(self) -> None:
        _require_distinct(self.regions)
        _require_platforms(self.platforms)
        if self.mode == "prefetch":
            self._check_prefetch_fields()
        elif not self.regions:
            raise ValueError("regions must list at least one region, unless mode is prefetch")

        if ALL_REGIONS in self.regions and len(self.regions) > 1:
            raise ValueError(f'regions cannot list others beside "{ALL_REGIONS}", which selects all of them')
        if self.min_regions and self.min_regions > len(self.regions) and ALL_REGIONS not in self.regions:
            raise ValueError(
                f"min_regions is {self.min_regions}, but regions lists only {len(self.regions)}; list more regions, "
                "or set the number of copies of each layer with `copies` in a DurabilityRule"
            )
        if self.slo and not self.deadline_seconds:
            raise ValueError("slo requires deadline")

    def new_values(self) -> dict[str, int]:
        """See `ResourceSpec.new_values`."""
        return {"regions": SCHEDULED_DRILLS_VERSION} if ALL_REGIONS in self.regions else {}

    def _check_prefetch_fields(self) -> None:
        for name in ReplicationRuleSpec.__struct_fields__:
            if getattr(self, name) and name not in ("mode", "repositories", "regions"):
                field = name.removesuffix("_seconds")
                raise ValueError(f"{field} cannot be set in a prefetch rule, which takes only repositories and regions")


class ReplicationRule(ReplicationRuleSpec, frozen=True, kw_only=True):
    """A replication rule together with the name of its resource, by which reports and metrics refer to it."""

    name: QualifiedName


class ResidencyRule(ResourceSpec, frozen=True, kw_only=True, dict=True):
    """A rule that says where layers never go: it keeps them out of `denied_regions`, or within `allowed_regions`.

    A denied region does not store, serve or relay the blobs. If several rules match, a region must be allowed by all of
    them. The rule overrides every replication rule. It applies to whole repositories, because a blob is uploaded before
    any manifest shows which image it belongs to. Only administrators can write it.
    """

    repositories: Repositories
    allowed_regions: Annotated[
        Regions,
        Meta(description="The only regions that may store and serve the blobs. Regions added later are denied."),
    ] = ()
    denied_regions: Annotated[
        Regions,
        Meta(description="The regions that must not store or serve the blobs. Regions added later are allowed."),
    ] = ()

    def __post_init__(self) -> None:
        if not self.named_regions:
            raise ValueError("allowed_regions or denied_regions must list at least one region")
        if self.allowed_regions and self.denied_regions:
            raise ValueError("denied_regions cannot be combined with allowed_regions; keep one of them")

    @property
    def named_regions(self) -> tuple[str, ...]:
        """The regions that the rule lists, whether it allows or denies them."""
        return self.allowed_regions or self.denied_regions

    @cached_property
    def denied(self) -> DeniedRegions:
        """The regions that the rule denies. All decisions use this value, and not the fields."""
        if self.allowed_regions:
            return DeniedRegions.all_except(self.allowed_regions)
        return DeniedRegions.only(self.denied_regions)


class BandwidthLimit(ResourceSpec, frozen=True, kw_only=True):
    """A bandwidth limit on the blobs that each node in the target regions receives from all sources combined.

    An empty list of regions means all regions. `hours` restricts the limit to a daily period in UTC, from the first
    hour up to but excluding the second: [22, 6] covers the night.

    `classes` restricts the limit to some kinds of traffic: "demand" is blobs that clients request, "policy" is blobs
    replicated before they are requested, and "repair" is blobs that a store has lost. If several limits match a link,
    all of them apply.
    """

    bytes_per_second: Annotated[
        int,
        Meta(ge=MIN_BYTES_PER_SECOND, lt=1 << 48),
        Meta(title="Maximum rate"),
        Meta(description="The limit for each receiving node, from all sources combined."),
    ]
    sources: Annotated[
        Regions, Meta(title="Source regions"), Meta(description="The sending regions. The default is all.")
    ] = ()
    targets: Annotated[
        Regions, Meta(title="Target regions"), Meta(description="The receiving regions. The default is all.")
    ] = ()
    hours: Annotated[
        DailyPeriod | None,
        Meta(description="The first hour and the exclusive last hour, in UTC. The default is all day."),
    ] = None
    classes: Annotated[
        tuple[TrafficClass, ...],
        Meta(max_length=3),
        Meta(title="Kinds of traffic"),
        Meta(description="The kinds of traffic to limit. The default is all."),
    ] = ()

    def applies_at(self, hour: int) -> bool:
        """Return whether the limit applies during the given hour of the day."""
        first, stop = self.hours or (0, 0)
        return (hour - first) % 24 < ((stop - first) % 24 or 24)


class DurabilityRule(ResourceSpec, frozen=True, kw_only=True):
    """A rule that says how many regions store a copy of each layer, including the layers that already exist.

    The cluster chooses the regions, and uses several stores of one region if there are too few. To choose them, add a
    ReplicationRule. If several rules match, the highest `copies` applies. Without a rule, `default_copies` of
    ClusterSettings applies. Only a cluster-wide rule can go below that default, and a project's rule can only raise the
    number. Lowering the number deletes no copy.

    By default, a push waits up to 15 s for a second copy, and returns with a warning if it does not get one. With
    `wait_on_push: true`, it waits for the highest `copies` among such rules, in as many regions. If those copies do not
    exist by the deadline, the push is rejected and the image never becomes visible. The deadline of a cluster-wide rule
    overrides that of a project's rule, and the longest one breaks a tie.
    """

    repositories: Repositories
    copies: Annotated[
        int,
        Meta(ge=1, le=MAX_REGIONS),
        Meta(description="The number of regions that store each layer, including the region of its push."),
    ]
    wait_on_push: Annotated[
        bool | UnsetType,
        Meta(
            description="Whether a push succeeds only after the copies exist. In a cluster-wide rule, `false` also "
            "ends the default wait for a second copy."
        ),
    ] = UNSET
    deadline_seconds: Annotated[
        int,
        Meta(ge=1, le=MAX_PUSH_SECONDS),
        Meta(description="How long a push waits for the copies before it is rejected."),
    ] = DEFAULT_PUSH_SECONDS

    def __post_init__(self) -> None:
        if self.wait_on_push and self.copies == 1:
            raise ValueError("copies must be at least 2 with wait_on_push, because the push itself is the first copy")
        if not self.wait_on_push and self.deadline_seconds != DEFAULT_PUSH_SECONDS:
            raise ValueError("deadline limits how long a push waits, so it requires `wait_on_push: true`")


REPLICATION_KIND = "ReplicationRule"
RESIDENCY_KIND = "ResidencyRule"
DURABILITY_KIND = "DurabilityRule"
POLICY_KINDS: dict[str, type[ResourceSpec]] = {
    REPLICATION_KIND: ReplicationRuleSpec,
    RESIDENCY_KIND: ResidencyRule,
    "BandwidthLimit": BandwidthLimit,
    DURABILITY_KIND: DurabilityRule,
}


class ReplicationPolicy(ResourceSpec, frozen=True, kw_only=True, dict=True):
    """The cluster's replication policy. An empty policy requires nothing.

    `rules` has the replication rules with the mode "always", and `prefetch` has the others. Both include the rules of
    projects, and `durability` does not.
    """

    rules: tuple[ReplicationRule, ...] = ()
    residency: Annotated[tuple[ResidencyRule, ...], Meta(max_length=MAX_RULES)] = ()
    prefetch: tuple[ReplicationRule, ...] = ()
    limits: Annotated[tuple[BandwidthLimit, ...], Meta(max_length=MAX_RULES)] = ()
    durability: Annotated[tuple[DurabilityRule, ...], Meta(max_length=MAX_RULES)] = ()
    project_durability: tuple[DurabilityRule, ...] = ()

    def __post_init__(self) -> None:
        if sum("/" not in rule.name for rule in self.rules) > MAX_RULES:
            raise ValueError(f"rules must have a length <= {MAX_RULES}, apart from those of projects")

    @cached_property
    def rules_by_project(self) -> dict[str, list[ReplicationRule]]:
        """The replication rules of each project that has some. The cluster-wide ones are those of NO_PROJECT."""
        return _by_project(self.rules)

    @cached_property
    def prefetch_by_project(self) -> dict[str, list[ReplicationRule]]:
        """The same for the prefetch rules."""
        return _by_project(self.prefetch)

    @cached_property
    def durability_by_project(self) -> dict[str, list[DurabilityRule]]:
        """The durability rules of each project that has some."""
        rules = defaultdict(list)
        for rule in self.project_durability:
            rules[project_of(rule.repositories[0])].append(rule)
        return dict(rules)

    @cached_property
    def cluster_rules(self) -> GlobIndex[ReplicationRule]:
        """The cluster-wide replication rules, by their repositories."""
        return _by_repository(tuple(self.rules_for(NO_PROJECT)))

    @cached_property
    def cluster_prefetch(self) -> GlobIndex[ReplicationRule]:
        """The same for the prefetch rules."""
        return _by_repository(tuple(self.prefetch_for(NO_PROJECT)))

    @cached_property
    def cluster_durability(self) -> GlobIndex[DurabilityRule]:
        """The same for the durability rules."""
        return _by_repository(self.durability)

    @cached_property
    def denied_to(self) -> Callable[[str], DeniedRegions]:
        """The function that returns the regions which the residency rules deny to a repository."""
        return _denials(self.residency)

    @cached_property
    def target_regions(self) -> frozenset[str]:
        """The regions that any replication rule names."""
        return frozenset(chain.from_iterable(rule.regions for rule in self.rules))

    @cached_property
    def restricted_regions(self) -> DeniedRegions:
        """The regions that any residency rule denies to its repositories."""
        denied = NONE_DENIED
        for rule in self.residency:
            denied |= rule.denied
        return denied

    @cached_property
    def selects_all_regions(self) -> bool:
        """Whether a rule has ALL_REGIONS. Such a policy can only be evaluated after `with_regions`."""
        return any(ALL_REGIONS in rule.regions for rule in (*self.rules, *self.prefetch))

    def with_regions(self, regions: Collection[str]) -> ReplicationPolicy:
        """Return the policy with `regions` in place of ALL_REGIONS. If there are none, such rules are left out."""
        if not self.selects_all_regions:
            return self
        names = tuple(sorted(regions))
        rules = _with_regions(self.rules, names)
        return msgspec.structs.replace(self, rules=rules, prefetch=_with_regions(self.prefetch, names))

    def rules_for(self, project: str) -> list[ReplicationRule]:
        """Return the cluster-wide replication rules, followed by those of a project."""
        return _applying_to(project, self.rules_by_project)

    def prefetch_for(self, project: str) -> list[ReplicationRule]:
        """Return the cluster-wide prefetch rules, followed by those of a project."""
        return _applying_to(project, self.prefetch_by_project)

    def for_project(self, project: str) -> ReplicationPolicy:
        """Return the policy without the rules of other projects. With NO_PROJECT, only cluster-wide rules remain."""
        rules = tuple(self.rules_for(project))
        prefetch = tuple(self.prefetch_for(project))
        durability = tuple(self.durability_by_project.get(project, ()))
        if (rules, prefetch, durability) == (self.rules, self.prefetch, self.project_durability):
            return self
        return msgspec.structs.replace(self, rules=rules, prefetch=prefetch, project_durability=durability)

    @property
    def named_regions(self) -> set[str]:
        """All regions that the policy mentions."""
        regions = set[str]()
        for rule in (*self.rules, *self.prefetch):
            regions.update(rule.regions)
        for residency in self.residency:
            regions.update(residency.named_regions)
        for limit in self.limits:
            regions.update(limit.sources, limit.targets)
        return regions


@dataclass(frozen=True, slots=True)
class CurrentPolicy:
    """The current policy with its version.

    `version` is the log index of the last change to any of the policy's resources, and `set_ms` is the time of that
    change. Both are 0 if there has been none. While a rule has ALL_REGIONS, the membership is one of those resources.
    """

    version: int
    set_ms: int
    policy: ReplicationPolicy


@dataclass(frozen=True, slots=True)
class ManifestSelectors:
    """The types and tags by which a rule can match a manifest.

    They belong to the manifest itself, to an index that contains it, or to its subject.
    """

    types: tuple[str, ...]
    tags: tuple[str, ...]


def build_policy(resources: Iterable[tuple[str, str, bytes]]) -> ReplicationPolicy:
    """Combine resources of the POLICY_KINDS into a policy. Each is given as its kind, its name and its JSON spec.

    A project's rule cannot overtake the others, because it gets their lowest priority.

    Raises:
        InvalidPolicy: a spec is invalid, or there are too many rules.
    """
    specs: dict[str, dict[str, Any]] = {kind: {} for kind in POLICY_KINDS}
    project_specs: dict[str, dict[str, bytes]] = {kind: {} for kind in POLICY_KINDS}
    try:
        for kind, name, spec in sorted(resources):
            if "/" in name:
                project_specs[kind][name] = spec
            else:
                specs[kind][name] = msgspec.json.decode(spec, type=POLICY_KINDS[kind])

        rules = [
            ReplicationRule(name=name, **msgspec.structs.asdict(spec)) for name, spec in specs[REPLICATION_KIND].items()
        ]

        lowest_priority = min([0, *(rule.priority for rule in rules)])
        for name, spec in project_specs[REPLICATION_KIND].items():
            decode = _project_rule if len(spec) <= _MAX_CACHED_SPEC_BYTES else _project_rule.__wrapped__
            rules.append(decode(name, spec, lowest_priority))

        return ReplicationPolicy(
            rules=tuple(rule for rule in rules if rule.mode == "always"),
            residency=tuple(specs[RESIDENCY_KIND].values()),
            prefetch=tuple(rule for rule in rules if rule.mode == "prefetch"),
            limits=tuple(specs["BandwidthLimit"].values()),
            durability=tuple(specs[DURABILITY_KIND].values()),
            project_durability=tuple(map(_project_durability, project_specs[DURABILITY_KIND].values())),
        )
    except (*DECODE_ERRORS, ValueError) as error:
        raise InvalidPolicy(str(error)) from error


@lru_cache(maxsize=16_384)  # A change in one project leaves the rules of all others as they are.
def _project_rule(name: str, encoded: bytes, priority: int) -> ReplicationRule:
    """Return a project's rule with this priority and no deadline."""
    spec = msgspec.json.decode(encoded, type=ReplicationRuleSpec)
    return ReplicationRule(
        name=name,
        repositories=spec.repositories,
        regions=spec.regions,
        tags=spec.tags,
        types=spec.types,
        platforms=spec.platforms,
        mode=spec.mode,
        min_regions=spec.min_regions,
        priority=priority if spec.mode == "always" else 0,
    )


def _project_durability(encoded: bytes) -> DurabilityRule:
    decode = _decode_durability if len(encoded) <= _MAX_CACHED_SPEC_BYTES else _decode_durability.__wrapped__
    return decode(encoded)


@lru_cache(maxsize=16_384)
def _decode_durability(encoded: bytes) -> DurabilityRule:
    return msgspec.json.decode(encoded, type=DurabilityRule)


@lru_cache(maxsize=16)  # A change in a project leaves the cluster-wide rules as they are.
def _by_repository[Rule: (ReplicationRule, ResidencyRule, DurabilityRule)](rules: tuple[Rule, ...]) -> GlobIndex[Rule]:
    return GlobIndex((rule.repositories, rule) for rule in rules)


@lru_cache(maxsize=4)
def _denials(residency: tuple[ResidencyRule, ...]) -> Callable[[str], DeniedRegions]:
    rules = _by_repository(residency)

    def denied_to(repository: str) -> DeniedRegions:
        denied = NONE_DENIED
        for rule in rules.matching(repository):
            denied = denied | rule.denied if denied else rule.denied
        return denied

    return lru_cache(maxsize=_MAX_CACHED_REPOSITORIES if residency else 0)(denied_to)


def _with_regions(rules: Iterable[ReplicationRule], regions: tuple[str, ...]) -> tuple[ReplicationRule, ...]:
    resolved = []
    for rule in rules:
        if ALL_REGIONS not in rule.regions:
            resolved.append(rule)
        elif regions:
            min_regions = rule.min_regions and min(rule.min_regions, len(regions))
            resolved.append(msgspec.structs.replace(rule, regions=regions, min_regions=min_regions))
    return tuple(resolved)


def _by_project(rules: Iterable[ReplicationRule]) -> dict[str, list[ReplicationRule]]:
    grouped = defaultdict(list)
    for rule in rules:
        project, _ = split_name(rule.name)
        grouped[project].append(rule)
    return dict(grouped)


def _applying_to(project: str, by_project: dict[str, list[ReplicationRule]]) -> list[ReplicationRule]:
    own_rules = by_project.get(project, []) if project else []
    return by_project.get(NO_PROJECT, []) + own_rules


def _require_distinct(regions: tuple[str, ...]) -> None:
    if len(regions) != len({*regions}):
        raise ValueError(f"regions lists {max(regions, key=regions.count)} twice")


def _require_platforms(platforms: tuple[str, ...]) -> None:
    for text in platforms:
        try:
            parse_platform(text)
        except ValueError as error:
            raise ValueError(f"platforms lists {text!r}: {error}") from error


NO_POLICY = CurrentPolicy(0, 0, ReplicationPolicy())
