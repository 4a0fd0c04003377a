"""Retention policies, their preview and runs, pins, and purges."""

from __future__ import annotations

from urllib.parse import urlencode

from starlette.responses import Response

from consensus.model.history import DAY_SECONDS
from consensus.model.projects import repositories_of
from consensus.model.rules import RETENTION_KIND
from node.access import ALL_REPOSITORIES
from node.console.client import showing_at
from node.console.mistakes import keeping_form
from node.console.navigation import Tab
from node.console.references import find_content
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
    return view.render(
        "retention",
        policies=await view.api.call(list_resources, query),
        runs=(await view.api.call(api.list_retention_runs, ProjectRequest(project=project))).items[:MAX_LISTED],
        pins=(await view.api.call(pins.list_pins, pins.PinQuery(_filtered_repositories(view)))).items,
    )


@PAGES.get("/policies/preview")
async def show_preview(view: View) -> Response:
    """Show what a run would remove and keep."""
    show = "all" if view["show"] == "all" else "remove"
    repositories = view["repositories"] or _filtered_repositories(view)
    query = api.RetentionQuery(repositories, show, PREVIEW_ROWS)  # type: ignore[arg-type]

    preview = None
    with keeping_form(view):
        preview = await view.api.call(api.preview_retention, query)
    return view.render("retention_preview", query=query, preview=preview)


@PAGES.post("/policies/run")
async def run_retention(view: View) -> Response:
    """Remove what a preview has shown."""
    effects = [*view["effects"].splitlines()[:MAX_EFFECTS], "The run can be undone within the rollback window."]
    back = _filtered(view, "/policies/preview", "repositories", "show")
    if question := view.confirm("Run the retention policies?", "Remove", back, effects):
        return question

    request = api.RetentionRequest(view["repositories"], view["plan"], confirm=True)
    run = await view.api.call(api.run_retention, request)
    return _back(view, f"Removed {format_count(run.tags, 'tag')} and {format_count(run.manifests, 'manifest')}.")


@PAGES.post("/policies/undo")
async def undo_run(view: View) -> Response:
    """Restore what a run has removed."""
    effects = ["Its tags and images come back with their old age, so an unchanged policy removes them again."]
    if question := view.confirm(f"Undo run {view.number('run')}?", "Undo", _filtered(view, "/policies"), effects):
        return question

    request = api.UndoRequest(view.number("run"), _filtered_repositories(view))
    done = await view.api.call(api.undo_retention_run, request)
    message = f"Restored {format_count(done.tags, 'tag')} and {format_count(done.manifests, 'manifest')}."
    if done.skipped:
        message += f" Warning: {done.skipped:,} of its tags and manifests were left out: pushed again or expired."
    return _back(view, message)


@PAGES.post("/policies/pin")
async def pin_image(view: View) -> Response:
    """Pin an image."""
    image = pins.PinnedImage(view["repository"], view["digest"])
    days = view.number("days")
    with showing_at("days", "seconds"):
        await view.api.call(pins.pin_images, pins.PinRequest((image,), days * DAY_SECONDS, view["reason"]))
    message = f"Retention policies keep this image for {format_count(days, 'day')}."
    return view.redirect(image_path(image.repository, image.reference), message)


@PAGES.post("/policies/unpin")
async def remove_pin(view: View) -> Response:
    """Remove a pin."""
    request = pins.UnpinRequest(view["name"], dry_run=not view.form.get("confirmed"))
    result = await view.api.call(pins.remove_pin, request)

    effects = ["Policies can then remove the image."]
    question = view.confirm("Remove the pin?", "Remove", _filtered(view, "/policies"), effects, result.impact)
    return question or _back(view, "The pin was removed.")


@PAGES.post("/policies/purge")
async def purge(view: View) -> Response:
    """Purge a digest from the repository that is named with it, or else from all."""
    repository, digest = await find_content(view, "digest")
    repositories = repository or ALL_REPOSITORIES
    plan = await view.api.call(purge_digest, PurgeRequest(digest, repositories, dry_run=True))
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
    effects.append("A purge cannot be undone.")
    if confirmation := view.confirm_plan(question, "Purge", _filtered(view, "/policies"), effects, plan.repositories):
        return confirmation

    result = await view.api.call(purge_digest, PurgeRequest(digest, repositories))
    outcome = f"{digest} was purged."
    if result.pending:
        members = ", ".join(pending.member for pending in result.pending)
        outcome = f"{digest} cannot be pulled, but {members} may still have the bytes. Repeat the purge to check."
    return _back(view, f"{outcome} Note that {'; '.join(result.other_copies)}.")


def _filtered_repositories(view: View) -> str:
    return repositories_of(view["project"]) if view["project"] else ALL_REPOSITORIES


def _filtered(view: View, path: str, *parameters: str) -> str:
    """Return a path with the project by which the page is filtered, and with some other parameters of the request."""
    query = urlencode({name: view[name] for name in ("project", *parameters) if view[name]})
    return f"{path}?{query}" if query else path


def _back(view: View, message: str) -> Response:
    if view.can("inspect", "grant"):
        return view.redirect(_filtered(view, "/policies"), message)
    return view.redirect(_filtered(view, "/policies/preview", "repositories"), message)
