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
from node.features.lifecycle.retention.pins import PinQuery, list_pins
from node.features.lifecycle.rules.api import RulesQuery, get_repository_rules
from node.features.placement.replication import api as replication
from node.pages.repositories import copies_by_region
from node.schemas.images import ImageQuery
from node.units import format_count

HISTORY_LENGTH = 5

PAGES = PageGroup(__file__)


@PAGES.get("/images/{name:path}")
async def show_image(view: View) -> Response:
    """Show a tag or manifest. For an index, the layers are those of the selected platform."""
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    call = view.api.call
    history = None
    may_push, may_delete = await asyncio.gather(
        *(has_permission(view, each, repository) for each in ("push", "delete"))
    )
    values = {"repository": repository, "reference": reference, "may_push": may_push, "may_delete": may_delete}
    values["rules"] = None
    if ":" not in reference:
        query = events.TagHistoryQuery(repository, reference, view["after"], HISTORY_LENGTH)
        history = await call(events.list_tag_history, query)
        values["rules"] = await call(get_repository_rules, RulesQuery(repository, reference))
    try:
        image = shown = await call(images.describe_image, ImageQuery(repository, reference))
    except Refusal as refusal:
        if refusal.status != 404 or history is None:
            raise
        return view.render("image", image=None, history=history, **values)  # A deleted tag can be restored.
    if image.children:
        child = next((each for each in image.children if each.digest == view["platform"]), image.children[0])
        shown = await call(images.describe_image, ImageQuery(repository, child.digest))
    status = await view.soon(call(replication.get_image, ImageQuery(repository, image.summary.digest)))
    copies = copies_by_region(status) if status else None
    pins = (await call(list_pins, PinQuery(repository))).items
    values["pins"] = [each for each in pins if each.digest == image.summary.digest][:HISTORY_LENGTH]
    return view.render("image", image=image, shown=shown, history=history, copies=copies, **values)


@PAGES.post("/replicate")
async def replicate(view: View) -> Response:
    """Have one member, or all members, fetch the missing blobs of an image."""
    repository = view["repository"]
    reference = view["reference"]
    request = replication.FetchImageRequest(repository, reference, (view["member"],) if view["member"] else None)
    results = []
    for each in (await view.api.call(replication.fetch_image, request)).members:
        if each.state == "unreachable":
            results.append(f"Member {each.member} is unreachable.")
        elif each.denied:
            results.append(f"A residency rule keeps the image out of {each.region}.")
        elif each.queued:
            results.append(f"Region {each.region} is fetching {format_count(each.queued, 'blob')}.")
    return view.redirect(image_path(repository, reference), " ".join(results) or "No blob was queued for fetching.")


@PAGES.post("/promote")
async def promote(view: View) -> Response:
    """Promote the image that the user saw. Ask first if that moves a tag or leaves an attachment behind."""
    repository = view["repository"]
    tag = view["tag"]
    is_preview = not view.form.get("confirmed")
    pairs = (ImagePair(f"{repository}{tag and ':'}{tag}@{view['digest']}", view["target"].strip()),)
    if is_preview:
        (image,) = (await view.api.call(promote_images, PromotionRequest(pairs, dry_run=True))).images
        moved = [each for each in image.tags if each.previous not in (None, image.digest)]
        effects = [f"The tag {each.name} now points to {short_digest(each.previous or '')}." for each in moved]
        back = image_path(repository, tag or image.digest)
        title = f"Promote to {pairs[0].target}?"
        if (moved or image.warnings) and (
            question := view.confirm(title, "Promote", back, [*effects, *image.warnings])
        ):
            return question
    (image,) = (await view.api.call(promote_images, PromotionRequest(pairs))).images
    path = image_path(image.target, image.tags[0].name if image.tags else image.digest)
    return view.redirect(
        path, f"Promoted the image from {repository}, with {format_count(image.attachments, 'attachment')}."
    )


@PAGES.post("/delete-image")
async def delete_image(view: View) -> Response:
    """Delete a tag while it points to the image that the user saw, or delete a manifest with its tags."""
    repository = view["repository"]
    reference = view["reference"]
    if ":" in reference:
        tags = (await view.api.call(images.describe_image, ImageQuery(repository, reference))).summary.tags
        subject = f"the manifest {repository}@{short_digest(reference)}"
        effects = ["Clients in every region can no longer pull it."]
        effects += [f"All of its tags are deleted too, including {', '.join(tags)}."] if tags else []
    else:
        subject = f"the tag {repository}:{reference}"
        effects = ["Clients in every region can no longer pull this tag.", "The image stays available by its digest."]
    if question := view.confirm(f"Delete {subject}?", "Delete", image_path(repository, reference), effects):
        return question
    await view.api.call(images.delete_image, images.ImageDeletion(repository, reference, view["digest"]))
    return view.redirect(f"/repositories/{repository}", f"Deleted {subject}.")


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
    if (change := result.changes[0]).problem:
        raise Refusal(409, f"cannot roll back {repository}:{tag}: {change.problem}")
    view.form["plan"] = result.plan
    effects = [f"Clients in every region get {target} the next time that they pull this tag."]
    effects += [f"The tag now points to {short_digest(change.current)}."] if change.current else []
    effects += (
        [f"This restores {format_count(change.restored_manifests, 'manifest')}."] if change.restored_manifests else []
    )
    question = view.confirm(f"Roll back {repository}:{tag}?", "Roll back", back, effects)
    return question or view.redirect(back, f"Rolled back {repository}:{tag} to {target}.")
