"""The page of one image, and its actions: replicate, promote, delete and roll back."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from node.console.client import Refusal
from node.console.rendering import image_path, short_digest
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.catalog import images
from node.features.content.history import events, rollback
from node.features.identity.access.pages import has_permission
from node.features.lifecycle.promotion.api import ImagePair, PromotionRequest, promote_images
from node.features.lifecycle.repositories import images as deletion
from node.features.lifecycle.retention.pins import PinQuery, list_pins
from node.features.lifecycle.rules.api import RulesQuery, get_repository_rules
from node.features.placement.replication import api as replication
from node.features.reports.pages.repositories import copies_by_region
from node.features.reports.verdicts import list_verdicts
from node.schemas.api import DigestsQuery
from node.schemas.images import ImageQuery
from node.units import format_count

HISTORY_LENGTH = 5

PAGES = PageGroup(__file__)


@PAGES.get("/images/{name:path}")
async def show_image(view: View) -> Response:
    """Show a tag or manifest. For an index, the layers are those of the selected platform."""
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    may_push, may_delete = await asyncio.gather(
        has_permission(view, "push", repository), has_permission(view, "delete", repository)
    )

    history = None
    rules = None
    is_tag = ":" not in reference
    if is_tag:
        query = events.TagHistoryQuery(repository, reference, view["after"], HISTORY_LENGTH)
        history = await view.api.call(events.list_tag_history, query)
        rules = await view.api.call(get_repository_rules, RulesQuery(repository, reference))
    values = {
        "repository": repository,
        "reference": reference,
        "may_push": may_push,
        "may_delete": may_delete,
        "history": history,
        "rules": rules,
    }

    try:
        image = await view.api.call(images.describe_image, ImageQuery(repository, reference))
    except Refusal as refusal:
        if refusal.status == 404 and is_tag:
            return view.render("image", image=None, **values)  # A deleted tag can be restored.
        raise

    shown = image
    if image.children:
        platforms = [child.digest for child in image.children]
        selected = view["platform"] if view["platform"] in platforms else platforms[0]
        shown = await view.api.call(images.describe_image, ImageQuery(repository, selected))

    progress_query = replication.ImageProgressQuery(repository, image.summary.digest)
    verdicts, status = await asyncio.gather(
        view.soon(view.api.call(list_verdicts, DigestsQuery(repository, image.summary.digest))),
        view.soon(view.api.call(replication.get_image, progress_query)),
    )
    values["status"] = verdicts.items[0] if verdicts and verdicts.items else None
    copies = copies_by_region(status) if status else None
    repository_pins = await view.api.call(list_pins, PinQuery(repository))
    pins = [pin for pin in repository_pins.items if pin.digest == image.summary.digest]
    return view.render("image", image=image, shown=shown, copies=copies, pins=pins[:HISTORY_LENGTH], **values)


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
    """Promote the image that the user saw. Ask first if that moves a tag or leaves an attachment behind."""
    repository = view["repository"]
    source = f"{repository}:{view['tag']}" if view["tag"] else repository
    pair = ImagePair(f"{source}@{view['digest']}", view["target"].strip())

    if not view.form.get("confirmed"):
        preview = await view.api.call(promote_images, PromotionRequest((pair,), dry_run=True))
        image = preview.images[0]
        moved = [tag for tag in image.tags if tag.previous not in (None, image.digest)]
        effects = [f"The tag {tag.name} now points to {short_digest(tag.previous or '')}." for tag in moved]
        effects += image.warnings
        back = image_path(repository, view["tag"] or image.digest)
        if effects and (question := view.confirm(f"Promote to {pair.target}?", "Promote", back, effects)):
            return question

    result = await view.api.call(promote_images, PromotionRequest((pair,)))
    image = result.images[0]
    path = image_path(image.target, image.tags[0].name if image.tags else image.digest)
    attachments = format_count(image.attachments, "attachment")
    return view.redirect(path, f"Promoted the image from {repository}, with {attachments}.")


@PAGES.post("/delete-image")
async def delete_image(view: View) -> Response:
    """Delete a tag while it points to the image that the user saw, or delete a whole image."""
    repository = view["repository"]
    reference = view["reference"]
    is_tag = ":" not in reference
    subject = f"the tag {repository}:{reference}" if is_tag else f"the image {repository}@{short_digest(reference)}"

    request = deletion.ImageDeletion(repository, reference, view["digest"], dry_run=not view.form.get("confirmed"))
    result = await view.api.call(deletion.delete_image, request)
    question = view.confirm(f"Delete {subject}?", "Delete", image_path(repository, reference), result.consequences)
    undo = "The tab Deleted can restore it." if result.tags else f"To undo this, run: {result.undo}"
    return question or view.redirect(f"/repositories/{repository}", f"Deleted {subject}. {undo}")


@PAGES.post("/roll-back")
async def roll_back(view: View) -> Response:
    """Show the plan of a rollback, and then make exactly that change."""
    repository = view["repository"]
    tag = view["reference"]
    is_preview = not view.form.get("confirmed")
    request = rollback.RollbackRequest(repository, tag, view["digest"], dry_run=is_preview, plan=view["plan"])
    result = await view.api.call(rollback.roll_back_tags, request)

    back = image_path(repository, tag)
    target = short_digest(view["digest"])
    if not result.changes:
        return view.redirect(back, f"The tag already points to {target}.")
    change = result.changes[0]
    if change.problem:
        raise Refusal(409, f"cannot roll back {repository}:{tag}: {change.problem}")

    view.form["plan"] = result.plan
    effects = [f"Clients in every region get {target} the next time that they pull this tag."]
    if change.current:
        effects.append(f"The tag now points to {short_digest(change.current)}.")
    if change.restored_manifests:
        effects.append(f"This restores {format_count(change.restored_manifests, 'manifest')}.")
    question = view.confirm(f"Roll back {repository}:{tag}?", "Roll back", back, effects)
    return question or view.redirect(back, f"Rolled back {repository}:{tag} to {target}.")
