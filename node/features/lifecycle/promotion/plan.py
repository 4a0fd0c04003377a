"""The preview of a promotion: what it would change."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.policy import POLICY_KINDS
from consensus.model.projects import NO_PROJECT, project_of
from consensus.state.apply.promotion import (
    MAX_PROMOTED_ROWS,
    PromotionPlan,
    PromotionRefused,
    digest_of_plans,
    digest_of_scans,
    plan_promotions,
)
from consensus.state.commands.base import ResultReason
from consensus.state.commands.images import PromoteImages, Promotion
from consensus.state.read.resources import Section, section_mod_index
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.errors import Conflict, ManagementError, TooLarge
from node.features.lifecycle.promotion import queries
from node.features.security.admission.kinds import AdmissionPolicy, admission_policies
from node.features.security.admission.verdict import Criteria, decide, needs_scan
from node.features.security.scanning.settings import PROJECT_SETTINGS_KINDS, SETTINGS_KINDS, ScanSettings
from node.registry.rules import Addition
from node.schemas.base import Schema

MAX_WITHHELD = 500  # Their digests must fit in the command.


class PromotedTag(Schema, frozen=True):
    """A tag in the target. `previous` is its digest just before the promotion was proposed, or null if it is new."""

    name: str
    previous: str | None


class PromotedImage(Schema, frozen=True):
    """An image that is copied from the repository `source` to the repository `target`.

    Attributes:
        manifests: The number of its manifests, including children, attachments and those that the target already has.
        attachments: The number of those that are signatures, SBOMs or other artifacts attached to a manifest.
        warnings: A warning for each `sha256-*` tag that the target keeps, because it has other content there, for
            each blocked attachment that is left out, for the admission policies in warn mode that the image does not
            meet, and for a target that is a new top-level repository.
    """

    source: str
    target: str
    digest: str
    tags: tuple[PromotedTag, ...]
    manifests: int
    attachments: int
    warnings: tuple[str, ...]


class PromotionPreview(NamedTuple):
    """The command of a promotion, and its effects by image and by target.

    `attachments` has those that need a verdict of their own, each after the position of its image in the command.
    """

    command: PromoteImages
    images: list[PromotedImage]
    additions: list[Addition]
    attachments: list[tuple[int, Digest]]


def preview_promotion(
    images: tuple[Promotion, ...], txn: ReadTxn, *, sparse: bool, withheld: Mapping[tuple[int, Digest], str] = {}
) -> PromotionPreview:
    """Plan a promotion. The caller then authorizes it.

    `withheld` maps the `attachments` of an earlier preview that are left out to the reason.

    Raises:
        Conflict, TooLarge: the promotion is impossible.
    """
    if len(withheld) > MAX_WITHHELD:
        raise TooLarge(f"cannot promote images with more than {MAX_WITHHELD} blocked attachments. Delete them first.")

    command = PromoteImages(images, txn.kind_mod_index(*POLICY_KINDS), sparse, tuple(withheld))
    try:
        plans = txn.inspect(partial(plan_promotions, command=command))
    except PromotionRefused as error:
        raise refusal_error(error.reason, error.digest) from error

    planned = list(zip(images, plans, strict=True))
    tags_by_target = defaultdict[RepositoryName, dict[Tag, Digest]](dict)
    described = [_describe(txn, image, plan, tags_by_target[image.target]) for image, plan in planned]
    for (position, attachment), reason in withheld.items():
        if all(manifest.digest != attachment for manifest in plans[position].manifests):  # It can also be an entry.
            warnings = (*described[position].warnings, f"an attachment is left out, because {reason}")
            described[position] = replace(described[position], warnings=warnings)

    additions = [_addition(txn, target, new_tags, planned) for target, new_tags in tags_by_target.items()]

    policies: list[AdmissionPolicy] = []
    attachments: list[tuple[int, Digest]] = []
    for position, (image, plan) in enumerate(planned):
        image_policies = _policies_of(txn, image)
        if image_policies:
            policies += image_policies
            attachments += [(position, digest) for digest in sorted(plan.attachments, key=str)]

    unchanged = _settings_of(txn, images)
    plan_digest = digest_of_plans(plans) if policies else None
    command = replace(command, plan_digest=plan_digest, unchanged=unchanged)
    if any(policy.mode == "enforce" and needs_scan(policy) for policy in policies):
        scans_digest = txn.inspect(partial(digest_of_scans, plans=plans))
        command = replace(command, scans_digest=scans_digest)
    return PromotionPreview(command, described, additions, attachments)


def refused_attachments(
    images: Sequence[Promotion], attachments: Sequence[tuple[int, Digest]], txn: ReadTxn
) -> list[tuple[int, Digest]]:
    """Return those of a preview's `attachments` that a policy of the source or the target refuses in this state.

    Only these need the gateway's check, which requests and awaits missing results but costs several reads each.
    """
    policies = admission_policies(txn)
    settings = ScanSettings(txn)
    now_ms = clock.cluster_ms()

    def is_refused(image: Promotion, attachment: Digest) -> bool:
        of_source = Criteria(policies.of(image.source.value), settings, now_ms, use="copy")
        of_target = Criteria(policies.of(image.target.value), settings, now_ms, image.target.value, use="copy")
        return any(decide(criteria, image.source, attachment, txn).enforced for criteria in (of_source, of_target))

    return [(position, attachment) for position, attachment in attachments if is_refused(images[position], attachment)]


def _settings_of(txn: ReadTxn, images: Sequence[Promotion]) -> dict[str, int]:
    """Return the mod indexes of the resources on which the verdicts depend. Those of other projects do not matter."""
    projects = {project_of(repository.value) for image in images for repository in (image.source, image.target)}
    sections = [Section(kind, NO_PROJECT) for kind in SETTINGS_KINDS]
    sections += [Section(kind, project) for kind in PROJECT_SETTINGS_KINDS for project in sorted(projects)]
    return {section.label: section_mod_index(txn, section) for section in sections}


def _addition(
    txn: ReadTxn, target: RepositoryName, new_tags: dict[Tag, Digest], planned: list[tuple[Promotion, PromotionPlan]]
) -> Addition:
    """Return everything that a promotion adds to one of its targets."""
    copies = []
    content_ids: set[int] = set()
    blob_ids: set[int] = set()
    for image, plan in planned:
        if image.target != target:
            continue
        copies.append((image.source, image.digest))
        for manifest in plan.manifests:
            content_ids.add(manifest.content)
            blob_ids.update(manifest.blobs)

    manifests = queries.manifest_sizes(txn, content_ids)
    blobs = queries.blob_sizes(txn, blob_ids)
    return Addition(target, new_tags, manifests, blobs, copies=copies)


def _policies_of(txn: ReadTxn, image: Promotion) -> list[AdmissionPolicy]:
    """Return the policies of the source and the target, unless the image stays in its repository."""
    if image.source == image.target:
        return []
    policies = admission_policies(txn)
    return [*policies.of(image.source.value).values(), *policies.of(image.target.value).values()]


def refusal_error(reason: ResultReason | None, digest: Digest) -> ManagementError:
    """Return the error for a promotion that is impossible because of one manifest."""
    if reason is ResultReason.TOO_MANY_REFERENCES:
        return TooLarge(
            f"cannot promote more than {MAX_PROMOTED_ROWS} manifests and layers at once, and {digest} exceeds that "
            "limit. Promote fewer images."
        )
    if reason is ResultReason.MANIFEST_IN_USE:
        return Conflict(f"cannot promote {digest}: the target has it under another media type. Delete it there first.")
    return Conflict(f"cannot promote: manifest {digest} is missing from the source. Push the image again.")


def _describe(txn: ReadTxn, image: Promotion, plan: PromotionPlan, new_tags: dict[Tag, Digest]) -> PromotedImage:
    """Describe one image, and add the tags that it sets to `new_tags`."""

    def digest_of(tag: Tag) -> Digest | None:
        view = txn.resolve(image.target, tag)
        return view.digest if view else None

    warnings = []
    if "/" not in image.target.value and txn.tags(image.target, None, 1) is None:  # The user may have meant a tag.
        warnings.append(
            f"the target {image.target} is a new repository outside any project. For a tag of that name, use the "
            f"target {image.source}:{image.target}."
        )

    for tag, digest in plan.attachment_tags:
        new_tags.setdefault(tag, digest_of(tag) or digest)
        if new_tags[tag] != digest:
            warnings.append(
                f"{image.target}:{tag} already has other content and is kept, so what {image.source}:{tag} attaches "
                "to the image is not found in the target. Sign or attach it again there."
            )

    tags = []
    for tag in image.tags:
        new_tags[tag] = image.digest
        previous = digest_of(tag)
        tags.append(PromotedTag(tag.value, str(previous) if previous else None))

    attached = {digest for _, digest in plan.attachment_tags}
    attached |= {manifest.digest for manifest in plan.manifests if manifest.facts.subject}
    attached.discard(image.digest)
    return PromotedImage(
        source=image.source.value,
        target=image.target.value,
        digest=str(image.digest),
        tags=tuple(tags),
        manifests=len(plan.manifests),
        attachments=sum(manifest.digest in attached for manifest in plan.manifests),
        warnings=tuple(warnings),
    )
