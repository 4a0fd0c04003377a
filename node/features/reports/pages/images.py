"""The page of one image, and its actions: replicate, promote, delete and roll back."""

from __future__ import annotations

import asyncio
from functools import partial

from starlette.responses import Response

from node.console.client import Refusal
from node.console.references import mistake, read_field
from node.console.rendering import image_path, short_digest
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.catalog import images
from node.features.content.catalog.digests import DigestSearch
from node.features.content.catalog.documents import ImageDocuments, get_image_documents
from node.features.content.history import events, renames, rollback
from node.features.identity.access.pages import has_permission
from node.features.identity.pulls.consumers import MAX_CONSUMERS, list_consumers
from node.features.identity.pulls.queries import CONSUMER_DAYS
from node.features.lifecycle.promotion.api import ImagePair, PromotionRequest, promote_images
from node.features.lifecycle.repositories import images as deletion
from node.features.lifecycle.repositories.readme import render_in_background
from node.features.lifecycle.retention.pins import PinQuery, list_pins
from node.features.lifecycle.rules.api import RepositoryRules, RulesQuery, get_repository_rules
from node.features.placement.replication import api as replication
from node.features.reports.pages.repositories import copies_by_region
from node.features.reports.verdicts import list_verdicts
from node.schemas.api import DigestsQuery
from node.schemas.images import ImageQuery
from node.units import format_count

HISTORY_LENGTH = 20
MAX_PINS = 5
LATEST_CONSUMERS = 10

PAGES = PageGroup(__file__)


@PAGES.get("/images/{name:path}")
async def show_image(view: View) -> Response:
    """Show one tab of a tag or manifest. A deleted tag has only its history, from which it can be restored."""
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    query = ImageQuery(repository, reference)
    try:
        image = await view.api.call(images.describe_image, query)
    except Refusal as refusal:
        if refusal.status != 404:
            raise
        name = await view.api.call(renames.get_new_name, renames.NewNameQuery(repository))
        if name.renamed_to:
            message = f"The repository {repository} was renamed to {name.renamed_to}."
            return view.redirect(image_path(name.renamed_to, reference), message)
        if _is_tag(query):
            return await _show_history(view, query, None)
        raise

    tabs = {
        "": _show_overview,
        "contents": _show_contents,
        "history": _show_history,
        "manage": _show_actions,
        "consumers": _show_consumers,
    }
    if view["tab"] not in tabs:
        raise Refusal(404, "there is no such tab")
    return await tabs[view["tab"]](view, query, image)


async def _show_overview(view: View, query: ImageQuery, image: images.ImageDetails) -> Response:
    repository = query.repository
    digest = image.summary.digest
    verdicts, progress = await asyncio.gather(
        view.soon(view.api.call(list_verdicts, DigestsQuery(repository, digest))),
        view.soon(view.api.call(replication.get_image, replication.ImageProgressQuery(repository, digest))),
    )
    pins = await view.api.call(list_pins, PinQuery(repository))
    documents = await _documents(view, query, image)

    return view.render(
        "image",
        repository=repository,
        reference=query.reference,
        image=image,
        status=verdicts.items[0] if verdicts and verdicts.items else None,
        region_refusal=verdicts.region_refusal if verdicts else "",
        copies=copies_by_region(progress) if progress else None,
        pins=[pin for pin in pins.items if pin.digest == digest][:MAX_PINS],
        rules=await _tag_rules(view, query),
        may_push=await has_permission(view, "push", repository),
        documents=documents,
        readme=await render_in_background(_without_front_matter(documents.readme)),
    )


async def _show_consumers(view: View, query: ImageQuery, image: images.ImageDetails) -> Response:
    """The overview fetches the latest rows from here, so that a slow member never delays it."""
    return view.render(
        "image_consumers",
        repository=query.repository,
        reference=query.reference,
        image=image,
        result=await view.api.call(list_consumers, DigestSearch(image.summary.digest, within=query.repository)),
        max_rows=LATEST_CONSUMERS if view["summary"] else MAX_CONSUMERS,
        days=CONSUMER_DAYS,
    )


async def _show_contents(view: View, query: ImageQuery, image: images.ImageDetails) -> Response:
    """For an index, the layers are those of the selected platform."""
    shown = image
    if image.children:
        platforms = [child.digest for child in image.children]
        selected = view["platform"] if view["platform"] in platforms else platforms[0]
        shown = await view.api.call(images.describe_image, ImageQuery(query.repository, selected))

    return view.render(
        "image_contents",
        repository=query.repository,
        reference=query.reference,
        image=image,
        shown=shown,
        documents=await _documents(view, query, image),
    )


async def _show_history(view: View, query: ImageQuery, image: images.ImageDetails | None) -> Response:
    if not _is_tag(query):
        raise Refusal(404, "only a tag has a history")

    history_query = events.TagHistoryQuery(query.repository, query.reference, view["after"], HISTORY_LENGTH)
    history = await view.api.call(events.list_tag_history, history_query)
    digests = ",".join(event.digest for event in history.items if event.type == "tag.set")
    verdicts = (
        await view.soon(view.api.call(list_verdicts, DigestsQuery(query.repository, digests))) if digests else None
    )
    return view.render(
        "image_history",
        repository=query.repository,
        reference=query.reference,
        image=image,
        history=history,
        verdicts={verdict.digest: verdict for verdict in verdicts.items} if verdicts else None,
        may_push=await has_permission(view, "push", query.repository),
        may_delete=await has_permission(view, "delete", query.repository),
    )


async def _show_actions(view: View, query: ImageQuery, image: images.ImageDetails) -> Response:
    return view.render(
        "image_manage",
        repository=query.repository,
        reference=query.reference,
        image=image,
        rules=await _tag_rules(view, query),
        may_block=view.can("manage") or await has_permission(view, "grant", query.repository),
        may_delete=await has_permission(view, "delete", query.repository),
    )


def _is_tag(query: ImageQuery) -> bool:
    return ":" not in query.reference


async def _tag_rules(view: View, query: ImageQuery) -> RepositoryRules | None:
    if not _is_tag(query):
        return None
    return await view.api.call(get_repository_rules, RulesQuery(query.repository, query.reference))


async def _documents(view: View, query: ImageQuery, image: images.ImageDetails) -> ImageDocuments:
    """Return the documents of a chart or model. Live updates leave them alone, and so do not read them."""
    if view.is_live or image.summary.kind not in ("chart", "model"):
        return ImageDocuments()
    return await view.api.call(get_image_documents, ImageQuery(query.repository, image.summary.digest))


def _without_front_matter(readme: str) -> str:
    """Remove the YAML with which the model cards of Hugging Face start."""
    _, separator, text = readme.partition("\n---\n")
    return text if separator and readme.startswith("---\n") else readme


@PAGES.post("/replicate")
async def replicate(view: View) -> Response:
    """Have one member, or all members, fetch the missing blobs of an image."""
    repository = view["repository"]
    reference = view["reference"]
    members = (view["member"],) if view["member"] else None
    request = replication.FetchImageRequest(repository, reference, members, all_platforms=bool(view["all_platforms"]))
    response = await view.api.call(replication.fetch_image, request)

    messages = []
    for result in response.members:
        if result.state == "unreachable":
            messages.append(f"Member {result.member} is unreachable.")
        elif result.denied:
            messages.append(f"A residency rule keeps the image out of {result.region}.")
        elif result.queued:
            messages.append(f"Region {result.region} is fetching {format_count(result.queued, 'blob')}.")
    return view.redirect(image_path(repository, reference), " ".join(messages) or "No blob was queued for fetching.")


@PAGES.post("/promote")
async def promote(view: View) -> Response:
    """Promote the image that the user saw. Ask first if that moves a tag or has a warning."""
    repository = view["repository"]
    source = f"{repository}:{view['tag']}" if view["tag"] else repository
    pair = ImagePair(f"{source}@{view['digest']}", _promotion_target(view))

    preview = await view.api.call(promote_images, PromotionRequest((pair,), dry_run=True))
    image = preview.images[0]
    moves = [
        _describe_move(f"{image.target}:{tag.name}", tag.previous, image.digest)
        for tag in image.tags
        if tag.previous and tag.previous != image.digest
    ]
    if effects := [*moves, *image.warnings]:
        back = image_path(repository, view["tag"] or image.digest) + "?tab=manage"
        if question := view.confirm_plan(f"Promote to {pair.target}?", "Promote", back, effects, moves):
            return question

    result = await view.api.call(promote_images, PromotionRequest((pair,)))
    image = result.images[0]
    path = image_path(image.target, image.tags[0].name if image.tags else image.digest)
    attachments = format_count(image.attachments, "attachment")
    return view.redirect(path, f"Promoted the image from {repository}, with {attachments}.")


def _promotion_target(view: View) -> str:
    """Return the target as the API takes it. A tag without a repository, such as `:stable`, is one of the source's."""
    target = read_field(view, "target")
    if target.digest:
        raise mistake("target", "a target cannot have a digest. Enter a repository, or a repository and a tag.")
    return f"{target.name or view['repository']}:{target.tag}" if target.tag else target.name


def _describe_move(tag: str, old: str, new: str) -> str:
    return f"The tag {tag} moves from {short_digest(old)} to {short_digest(new)}."


@PAGES.post("/delete-image")
async def delete_image(view: View) -> Response:
    """Delete a tag while it points to the image that the user saw, or delete a whole image."""
    repository = view["repository"]
    reference = view["reference"]
    is_tag = ":" not in reference
    subject = f"the tag {repository}:{reference}" if is_tag else f"the image {repository}@{short_digest(reference)}"

    request = partial(deletion.ImageDeletion, repository, reference, view["digest"])
    plan = await view.api.call(deletion.delete_image, request(dry_run=True))
    back = image_path(repository, reference)
    if question := view.confirm_plan(f"Delete {subject}?", "Delete", back, plan.consequences, plan.tags):
        return question

    await view.api.call(deletion.delete_image, request())
    return view.redirect(f"/repositories/{repository}", f"Deleted {subject}. The tab Deleted can restore it.")


@PAGES.post("/roll-back")
async def roll_back(view: View) -> Response:
    """Show the plan of a rollback to a digest or of one principal's changes, and then make exactly that change."""
    repository = view["repository"]
    tag = view["reference"]
    is_preview = not view.form.get("confirmed")
    principal = view["by"] or None
    digest = None if principal else view["digest"]
    request = rollback.RollbackRequest(repository, tag, digest, by=principal, dry_run=is_preview, plan=view["plan"])
    result = await view.api.call(rollback.roll_back_tags, request)

    back = image_path(repository, tag) + "?tab=history"
    if result.skipped:
        return view.redirect(back, f"The tag was left alone, because {result.skipped[0].actor} has changed it since.")
    if not result.changes:
        unchanged = f"The tag already points to {short_digest(digest)}." if digest else "There is nothing to undo."
        return view.redirect(back, unchanged)
    change = result.changes[0]
    if change.problem:
        raise Refusal(409, f"cannot roll back {repository}:{tag}: {change.problem}")

    view.form["plan"] = result.plan
    question = view.confirm(f"Roll back {repository}:{tag}?", "Roll back", back, _rollback_effects(change, principal))
    if change.target:
        return question or view.redirect(back, f"Rolled back {repository}:{tag} to {short_digest(change.target)}.")
    return question or view.redirect(back, f"Deleted the tag {repository}:{tag}.")


def _rollback_effects(change: rollback.TagRollback, principal: str | None) -> list[str]:
    tag = f"{change.repository}:{change.tag}"
    if change.target is None:
        effects = [f"This deletes the tag, because {principal} created it."]
    elif change.current:
        effects = [_describe_move(tag, change.current, change.target)]
    else:
        effects = [f"The tag {tag} is restored, and points to {short_digest(change.target)}."]

    if change.restored_manifests:
        effects.append(f"This restores {format_count(change.restored_manifests, 'manifest')}.")
    if change.target:
        effects.append(change.warning or "Clients in every region get that image the next time that they pull the tag.")
    return effects
