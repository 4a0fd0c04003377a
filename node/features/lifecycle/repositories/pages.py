"""The README, the settings and the deleted content of a repository, and the deletion of selected tags.

No repository's name starts with "-", so these paths cannot be that of a tag list.
"""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from node.console.client import Refusal
from node.console.references import mistake
from node.console.rendering import image_path, short_digest
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.catalog.api import RepositoryQuery, list_deleted_repositories
from node.features.identity.access.pages import has_permission
from node.features.lifecycle.repositories import deletion, descriptions, images, rename, tags
from node.features.lifecycle.repositories.readme import render_in_background
from node.units import format_count

PAGES = PageGroup(__file__)

_README = "/repositories/-/readme/"
_SETTINGS = "/repositories/-/settings/"
_DELETED = "/repositories/-/deleted/"
_TAG_FIELD = "tag:"  # The name of a checkbox starts with this, and its value is the digest that the user saw.


async def repository_heading(view: View) -> dict[str, object]:
    """Return the values for the template `repository_heading`. `about` is None if the repository is gone."""
    repository = RepositoryName.parse(view["repository"]).value
    removal = ""
    try:
        about = await _about(view)
    except Refusal as refusal:
        if refusal.status != 404:
            raise
        about = None
        removal = str(refusal)

    may_delete = await has_permission(view, "delete", repository)
    return {"repository": repository, "about": about, "removal": removal, "may_delete": may_delete}


@PAGES.get(_README + "{repository:path}")
async def show_readme(view: View) -> Response:
    """Show the rendered README."""
    about = await _about(view)
    readme = await render_in_background(about.readme)
    return view.render("repository_readme", repository=about.repository, about=about, readme=readme)


@PAGES.get(_SETTINGS + "{repository:path}")
async def show_settings(view: View) -> Response:
    """Show the forms that describe, rename and delete the repository."""
    about = await _about(view)
    return view.render(
        "repository_settings",
        repository=about.repository,
        about=about,
        may_push=await has_permission(view, "push", about.repository),
        may_delete=await has_permission(view, "delete", about.repository),
    )


@PAGES.post(_SETTINGS + "{repository:path}")
async def change_repository(view: View) -> Response:
    """Handle one of the forms of the settings."""
    handlers = {"describe": _describe, "rename": _rename, "delete": _delete}
    if view["change"] not in handlers:
        raise Refusal(400, "the form names no known change")
    return await handlers[view["change"]](view, view["repository"])


@PAGES.get(_DELETED.removesuffix("/"))
async def show_deleted_repositories(view: View) -> Response:
    """List the deleted repositories that can be restored."""
    query = RepositoryQuery(view["after"], project=view["project"])
    return view.render("deleted_repositories", repositories=await view.api.call(list_deleted_repositories, query))


@PAGES.get(_DELETED + "{repository:path}")
async def show_deleted(view: View) -> Response:
    """List the deletions that can be undone."""
    query = deletion.RestorableQuery(view["repository"], view["after"], images_after=view["images_after"])
    restorable = await view.api.call(deletion.list_deletions, query)
    heading = await repository_heading(view)
    return view.render("repository_deleted", restorable=restorable, **heading)


@PAGES.post(_DELETED + "{repository:path}")
async def restore(view: View) -> Response:
    """Undo a deletion of the repository, of an untagged image, or of the selected tags."""
    repository = view["repository"]
    if view["digest"]:
        await view.api.call(images.restore_image, images.ImageRestoreRequest(repository, view["digest"]))
        return view.redirect(image_path(repository, view["digest"]), "Restored the image.")
    if not view["deletion"]:
        rollback = await view.api.call(tags.restore_tags, tags.TagSelection(_selected_tags(view)))
        return view.redirect(f"/repositories/{repository}", f"Restored {format_count(len(rollback.changes), 'tag')}.")

    request = deletion.RepositoryRestoreRequest(repository, view.number("deletion"))
    is_continued = bool(view["skipped"])
    if not is_continued and (question := await _confirm_partial_restore(view, request)):
        return question

    result = await view.api.call(deletion.restore_repository, request)
    skipped = result.skipped_tags + result.skipped_manifests
    if is_continued:
        skipped += view.number("skipped")
    if result.has_more:
        return view.render("repository_progress", activity=f"Restoring {repository}", values={"skipped": skipped})

    warning = ""
    if skipped:
        warning += f" Warning: {skipped:,} of its tags and manifests were left out: pushed again, expired or purged."
    if result.is_partly_expired:
        warning += f" Warning: {deletion.PARTLY_EXPIRED}."
    return view.redirect(f"/repositories/{repository}", f"Restored {repository}.{warning}")


async def _confirm_partial_restore(view: View, request: deletion.RepositoryRestoreRequest) -> Response | None:
    """Return a page that asks for confirmation, if the restore would leave something out."""
    preview = await view.api.call(deletion.restore_repository, replace(request, dry_run=True))
    effects = []
    counts = {"tag": preview.skipped_tags, "manifest": preview.skipped_manifests}
    if skipped := [format_count(count, unit) for unit, count in counts.items() if count]:
        effects.append(f"{' and '.join(skipped)} will be left out: pushed again, expired or purged.")
    if preview.is_partly_expired:
        effects.append(f"Note that {deletion.PARTLY_EXPIRED}.")
    if not effects:
        return None

    repository = request.repository
    return view.confirm_plan(f"Restore a part of {repository}?", "Restore", _DELETED + repository, effects, effects)


@PAGES.post("/delete-tags")
async def delete_selected_tags(view: View) -> Response:
    """Delete the selected tags while they point to the images that the user saw."""
    back = f"/repositories/{RepositoryName.parse(view['repository'])}"
    warnings = [] if view.form.get("confirmed") else await _deselect_moved_tags(view)
    request = tags.TagSelection(_selected_tags(view), dry_run=not view.form.get("confirmed"))
    result = await view.api.call(tags.delete_tags, request)

    count = format_count(len(result.tags), "tag")
    names = ", ".join(deleted.tag for deleted in result.tags)
    effects = [*warnings, f"This deletes {names}.", *result.consequences]
    question = view.confirm(f"Delete {count} of {view['repository']}?", "Delete", back, effects)
    return question or view.redirect(back, f"Deleted {count}. To undo this, open the tab Deleted.")


async def _deselect_moved_tags(view: View) -> list[str]:
    """Take the tags that point to another image than the user saw out of the form, and return a warning for each."""
    seen = {selected.tag: selected.digest for selected in _selected_tags(view)}
    by_name = tuple(tags.SelectedTag(view["repository"], tag) for tag in seen)
    current = await view.api.call(tags.delete_tags, tags.TagSelection(by_name, dry_run=True))

    warnings = []
    for found in current.tags:
        if found.digest != seen[found.tag]:
            del view.form[_TAG_FIELD + found.tag]
            warnings.append(
                f"The tag {found.tag} is not deleted, because it was pushed again after you selected it. It now points "
                f"to {short_digest(found.digest or '')}."
            )

    if len(warnings) == len(seen):
        raise Refusal(409, *warnings)
    return warnings


async def _about(view: View) -> descriptions.RepositoryDescription:
    query = descriptions.DescriptionQuery(view["repository"])
    return await view.api.call(descriptions.get_repository_description, query)


async def _describe(view: View, repository: str) -> Response:
    update = descriptions.DescriptionUpdate(repository, view["description"].strip(), view.form.get("readme", ""))
    await view.api.call(descriptions.set_repository_description, update)
    return view.redirect(_README + repository, "Saved the description and the README.")


async def _rename(view: View, repository: str) -> Response:
    try:
        target = RepositoryName.parse(view["target"].strip())
    except InvalidName as error:
        raise mistake("target", str(error)) from error

    request = rename.RenameRequest(repository, target.value, dry_run=not view.form.get("confirmed"))
    result = await view.api.call(rename.rename_repository, request)

    subject = f"{repository} to {result.target}"
    question = view.confirm(f"Rename {subject}?", "Rename", _SETTINGS + repository, result.consequences, result.impact)
    return question or view.redirect(f"/repositories/{result.target}", f"Renamed {subject}.")


async def _delete(view: View, repository: str) -> Response:
    continued = view.number("deletion") if view["deletion"] else None
    if continued is None:
        dry_run = deletion.RepositoryDeletionRequest(repository, dry_run=True)
        plan = await view.api.call(deletion.delete_repository, dry_run)
        counts = (plan.tags, plan.manifests)
        if question := view.confirm_plan(
            f"Delete {repository}?", "Delete", _SETTINGS + repository, plan.consequences, counts
        ):
            return question

    request = deletion.RepositoryDeletionRequest(repository, deletion=continued)
    result = await view.api.call(deletion.delete_repository, request)
    if result.has_more:
        values = {"deletion": result.deletion}
        return view.render("repository_progress", activity=f"Deleting {repository}", values=values)

    return view.redirect(_DELETED + repository, f"Deleted {repository}.")


def _selected_tags(view: View) -> tuple[tags.SelectedTag, ...]:
    selected = tuple(
        tags.SelectedTag(view["repository"], field.removeprefix(_TAG_FIELD), digest)
        for field, digest in view.form.items()
        if field.startswith(_TAG_FIELD)
    )
    if not selected:
        raise Refusal(400, "select at least one tag")
    return selected
