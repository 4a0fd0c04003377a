"""Retention policies, their preview and runs, pins, and purges."""

from __future__ import annotations

from starlette.responses import Response

from consensus.model.history import DAY_SECONDS
from consensus.model.projects import repositories_of
from consensus.model.rules import RETENTION_KIND
from node.access import ALL_REPOSITORIES
from node.console.navigation import Tab
from node.console.rendering import image_path
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources.api import ResourcesQuery, list_resources
from node.features.lifecycle.retention import api, pins
from node.features.lifecycle.retention.purge import PurgeRequest, purge_digest
from node.schemas.resources import ProjectRequest
from node.units import format_count

POLICIES_PER_PAGE = 25
PREVIEW_ROWS = 500
MAX_LISTED = 10
MAX_EFFECTS = 50  # The form of the preview has fewer lines.

PAGES = PageGroup(__file__, Tab("Retention", "/policies", position=10, actions=("inspect", "grant")))


@PAGES.get("/policies")
async def show_retention(view: View) -> Response:
    """List the retention policies, the last runs and the pins."""
    project = view["project"]
    query = ResourcesQuery(view["after"], POLICIES_PER_PAGE, project, kind=RETENTION_KIND, cluster_rules=bool(project))
    repositories = repositories_of(project) if project else ALL_REPOSITORIES
    return view.render(
        "retention",
        policies=await view.api.call(list_resources, query),
        runs=(await view.api.call(api.list_retention_runs, ProjectRequest(project=project))).items[:MAX_LISTED],
        pins=(await view.api.call(pins.list_pins, pins.PinQuery(repositories))).items,
    )


@PAGES.get("/policies/preview")
async def show_preview(view: View) -> Response:
    """Show what a run would remove and keep."""
    show = "all" if view["show"] == "all" else "remove"
    query = api.RetentionQuery(view["repositories"] or ALL_REPOSITORIES, show, PREVIEW_ROWS)  # type: ignore[arg-type]
    return view.render("retention_preview", query=query, preview=await view.api.call(api.preview_retention, query))


@PAGES.post("/policies/run")
async def run_retention(view: View) -> Response:
    """Remove what a preview has shown."""
    effects = [*view["effects"].splitlines()[:MAX_EFFECTS], "The run can be undone within the rollback window."]
    if question := view.confirm("Run the retention policies?", "Remove", "/policies/preview", effects):
        return question

    request = api.RetentionRequest(view["repositories"], view["plan"], confirm=True)
    run = await view.api.call(api.run_retention, request)
    return _back(view, f"Removed {format_count(run.tags, 'tag')} and {format_count(run.manifests, 'manifest')}.")


@PAGES.post("/policies/undo")
async def undo_run(view: View) -> Response:
    """Restore what a run has removed."""
    effects = ["Its tags and images come back with their old age, so an unchanged policy removes them again."]
    if question := view.confirm(f"Undo run {view.number('run')}?", "Undo", "/policies", effects):
        return question

    done = await view.api.call(api.undo_retention_run, api.UndoRequest(view.number("run")))
    return _back(view, f"Restored {format_count(done.tags, 'tag')} and {format_count(done.manifests, 'manifest')}.")


@PAGES.post("/policies/pin")
async def pin_image(view: View) -> Response:
    """Pin an image."""
    image = pins.PinnedImage(view["repository"], view["digest"])
    days = view.number("days")
    await view.api.call(pins.pin_images, pins.PinRequest((image,), days * DAY_SECONDS, view["reason"]))
    message = f"Retention policies keep this image for {format_count(days, 'day')}."
    return view.redirect(image_path(image.repository, image.reference), message)


@PAGES.post("/policies/unpin")
async def remove_pin(view: View) -> Response:
    """Remove a pin."""
    request = pins.UnpinRequest(view["name"], dry_run=not view.form.get("confirmed"))
    result = await view.api.call(pins.remove_pin, request)

    effects = ["Policies can then remove the image."]
    question = view.confirm("Remove the pin?", "Remove", "/policies", effects, result.impact)
    return question or _back(view, "The pin was removed.")


@PAGES.post("/policies/purge")
async def purge(view: View) -> Response:
    """Purge a digest from all repositories."""
    digest = view["digest"].strip()
    plan = await view.api.call(purge_digest, PurgeRequest(digest, dry_run=True))
    effects = []
    for content in plan.repositories[:MAX_LISTED]:
        manifests = format_count(len(content.manifests), "manifest")
        blobs = format_count(len(content.blobs), "blob")
        tags = format_count(len(content.tags), "tag")
        if content.tags:
            tags += f" ({', '.join(content.tags[:MAX_LISTED])})"
        effects.append(f"From {content.repository}: {manifests}, {blobs} and {tags}")
    effects += [f"The blob {blob.digest} stays in {blob.repository}" for blob in plan.shared_blobs[:MAX_LISTED]]

    question = f"Permanently delete this from {format_count(len(plan.repositories), 'repository', 'repositories')}?"
    if confirmation := view.confirm(question, "Purge", "/policies", [*effects, "A purge cannot be undone."]):
        return confirmation

    result = await view.api.call(purge_digest, PurgeRequest(digest))
    outcome = f"{digest} was purged."
    if result.pending:
        members = ", ".join(pending.member for pending in result.pending)
        outcome = f"{digest} cannot be pulled, but {members} may still have the bytes. Repeat the purge to check."
    return _back(view, f"{outcome} Note that {'; '.join(result.other_copies)}.")


def _back(view: View, message: str) -> Response:
    return view.redirect("/policies" if view.can("inspect", "grant") else "/policies/preview", message)
