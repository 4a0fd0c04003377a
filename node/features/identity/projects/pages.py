"""The list of projects, and the pages on which a maintainer manages one. The editor of resources edits the rules."""

from __future__ import annotations

import re
from contextlib import suppress

from msgspec.structs import replace
from starlette.responses import Response

from consensus.model.projects import PROJECT_KIND
from consensus.system.tasks import task_group
from node.access import ANONYMOUS
from node.auth.kinds import AUTHENTICATED, ROBOT, ROLE_BINDING
from node.auth.providers.kinds import WORKLOAD_IDENTITY
from node.console.client import Refusal, showing_at
from node.console.fields import fields_of
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources import api as resources
from node.features.content.resources.pages import find_choices
from node.features.identity.access import keys
from node.features.identity.access.accounts import binding_of
from node.features.identity.access.pages import create_robot, create_together, with_warnings, without_commands
from node.features.identity.projects import api, ci_presets
from node.features.identity.projects.members import describe_opening, parse_subject
from node.features.identity.projects.rule_sentences import describe_rule
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest, Page
from node.schemas.resources import ResourceDocument

PROJECTS_PER_PAGE = 24
ROBOTS_PER_PAGE = 25  # The page makes one request for the keys of each robot.

_PROJECT = "/projects/{project}"
_KINDS_WITH_OWN_PAGE = (PROJECT_KIND, ROLE_BINDING.name, ROBOT.name, "WorkloadIdentity", "Webhook")

PAGES = PageGroup(__file__, Tab("Projects", "/projects", position=10))


@PAGES.get("/projects")
async def show_projects(view: View) -> Response:
    """List the user's projects. The other public ones are added on request, in a search, or if the user has none."""
    text = view["q"].strip()
    only_own = not (text or view["show"] == "all" or view.can("inspect", "manage"))
    query = api.ProjectsQuery(view["after"], PROJECTS_PER_PAGE, text, only_own)
    projects = await view.api.call(api.list_projects, query)
    if only_own and not projects.items:
        query = replace(query, only_own=False)
        projects = await view.api.call(api.list_projects, query)
    return view.render("projects", projects=projects, only_own=query.only_own)


@PAGES.get("/projects/-/new")  # No project can have the name "-".
async def show_project_form(view: View) -> Response:
    """Show the form for a new project."""
    return view.render("new_project", choices=await find_choices(view))


@PAGES.post("/projects/-/new")
async def create_project(view: View) -> Response:
    """Create a project with its first maintainer."""
    name = view["name"].strip()
    maintainer = view["maintainer"].strip()
    maintainers = (parse_subject(maintainer),) if maintainer else ()
    creation = api.ProjectCreation(name, view["description"].strip(), bool(view["public"]), maintainers)
    with showing_at("maintainer", "maintainers", "subjects"):
        result = await view.api.call(api.create_project, creation)
    return view.redirect(f"/projects/{name}", with_warnings(f"Created the project {name}.", result.warnings))


@PAGES.get(f"{_PROJECT}/members")
async def show_members(view: View) -> Response:
    """Show a project with its members."""
    project = await find_project(view)
    return view.render("project_members", project=project, choices=await find_choices(view, project.name))


@PAGES.post(f"{_PROJECT}/members")
async def change_member(view: View) -> Response:
    """Add a member, change its role or remove it."""
    project = view["project"]
    path = f"/projects/{project}/members"
    subject = parse_subject(view["subject"].strip())
    if not view["remove"]:
        request = api.ProjectMemberRole(project, subject, view["role"])
        with showing_at("subject", "subjects"):
            if question := await _confirm_role(view, request, path):
                return question
            added = await view.api.call(api.set_project_member, request)
        return view.redirect(path, with_warnings(f"{subject} has the role {view['role']}.", added.warnings))

    removal = api.ProjectMemberRemoval(project, subject, dry_run=not view.form.get("confirmed"))
    result = await view.api.call(api.remove_project_member, removal)
    effects = ["It loses all of its roles in the project, in every region at once."]
    effects += result.warnings
    if question := view.confirm(f"Remove {subject} from {project}?", "Remove", path, effects, result.impact):
        return question

    is_self = view.identity and view.identity.principal == subject
    return view.redirect("/projects" if is_self else path, with_warnings(f"Removed {subject}.", result.warnings))


async def _confirm_role(view: View, request: api.ProjectMemberRole, back: str) -> Response | None:
    """Return a page that asks for confirmation, if the member stands for everyone, or if keys would end."""
    if view.form.get("confirmed"):
        return None

    preview = await view.api.call(api.set_project_member, replace(request, dry_run=True))
    if request.subject not in (ANONYMOUS, AUTHENTICATED):
        ends_keys = preview.impact and any(effect.unit == "key" for effect in preview.impact.consequences)
        question = f"Give {request.subject} the role {request.role}?"
        return view.confirm(question, "Change the role", back, preview.warnings, preview.impact) if ends_keys else None

    question, effect = describe_opening(request.project, request.subject, request.role)
    button = "Make public" if request.subject == ANONYMOUS else "Open the project"
    return view.confirm(question, button, back, [effect, *preview.warnings], preview.impact)


@PAGES.get(f"{_PROJECT}/robots")
async def show_robots(view: View) -> Response:
    """List a project's robots with their keys, and its CI identities."""
    project = await find_project(view)
    query = resources.ResourcesQuery(view["after"], ROBOTS_PER_PAGE, project.name, kind=ROBOT.name)
    robots = await view.api.call(resources.list_resources, query)

    robot_keys = {}

    async def find_keys(name: str) -> None:
        with suppress(Refusal):  # The user may see a robot without being allowed to manage it.
            found = await view.api.call(keys.list_robot_keys, keys.RobotQuery(name, project=project.name))
            robot_keys[name] = found.items

    async with task_group() as group:  # Each request waits for the other regions to report the last uses.
        for robot in robots.items:
            group.create_task(find_keys(robot.name))

    query = resources.ResourcesQuery(limit=MAX_PAGE_SIZE, project=project.name, kind="WorkloadIdentity")
    workloads = await view.api.call(resources.list_resources, query)
    pipelines = {workload.name: ci_presets.pipeline_of(workload, view.host) for workload in workloads.items}
    return view.render(
        "project_robots",
        project=project,
        robots=robots,
        keys=robot_keys,
        workloads=workloads.items,
        pipelines=pipelines,
    )


PAGES.post(f"{_PROJECT}/robots")(create_robot)


@PAGES.get(f"{_PROJECT}/ci/{{platform}}")
async def show_ci_form(view: View) -> Response:
    """Show the form that connects GitHub Actions or GitLab CI."""
    _check_platform(view)
    return view.render("project_ci", project=await find_project(view))


@PAGES.post(f"{_PROJECT}/ci/{{platform}}")
async def connect_ci(view: View) -> Response:
    """Create a CI identity that can push to the project. For an administrator, this also registers its issuer."""
    _check_platform(view)
    project = await find_project(view)
    is_github = view["platform"] == "github"
    if is_github:
        spec = ci_presets.github_spec(view.host, view.number("id"), view["branch"].strip())
    else:
        spec = ci_presets.gitlab_spec(view.host, view.number("id"), view["url"].strip())

    identity = ResourceDocument(WORKLOAD_IDENTITY.name, view["name"].strip(), spec, project=project.name)
    documents = [identity, binding_of(identity, "writer", ())]
    if view.can("manage") and spec["issuer"] not in await _cluster_wide_issuers(view):
        name = "-".join(re.findall("[a-z0-9]+", spec["issuer"].lower().partition("://")[2]))
        documents.append(ResourceDocument(WORKLOAD_IDENTITY.name, name, {"issuer": spec["issuer"]}))

    with showing_at("branch", "claims") if is_github else showing_at("url", "issuer"):
        warnings = await create_together(view, documents)
    message = with_warnings(f"Created the CI identity {identity.name}. Copy its pipeline below.", warnings)
    return view.redirect(f"/projects/{project.name}/robots?pipeline={identity.name}", message)


def _check_platform(view: View) -> None:
    if view["platform"] not in ("github", "gitlab"):
        raise Refusal(404, "there is no such page")


async def _cluster_wide_issuers(view: View) -> set[str]:
    issuers = set()
    page = Page[ResourceDocument](items=(), next="")
    while page.next is not None:
        query = resources.ResourcesQuery(page.next, MAX_PAGE_SIZE, kind=WORKLOAD_IDENTITY.name)
        page = await view.api.call(resources.list_resources, query)
        issuers |= {identity.spec["issuer"] for identity in page.items if not identity.project}
    return issuers


@PAGES.get(f"{_PROJECT}/rules")
async def show_rules(view: View) -> Response:
    """List a project's own rules, and the cluster-wide rules that apply to it."""
    project = await find_project(view)
    kinds = (await view.api.call(resources.list_kinds, ApiRequest())).items
    documents = await _all_resources(view, project.name)
    rules = [document for document in documents if document.kind not in _KINDS_WITH_OWN_PAGE]
    fields = {kind.name: fields_of(kind.schema) for kind in kinds}
    return view.render(
        "project_rules",
        project=project,
        kinds=[kind for kind in kinds if kind.max_per_project and kind.name not in _KINDS_WITH_OWN_PAGE],
        own=[rule for rule in rules if not rule.read_only],
        cluster_wide=[rule for rule in rules if rule.read_only],
        titles={kind.name: kind.title for kind in kinds},
        describe=lambda rule: describe_rule(fields[rule.kind], rule, project.name),
    )


@PAGES.get(f"{_PROJECT}/settings")
async def show_settings(view: View) -> Response:
    """Show the form for a project's description and visibility."""
    project = await find_project(view)
    return view.render("project_settings", project=project, is_public=_is_public(view, project))


def _is_public(view: View, project: api.ProjectDetails) -> bool:
    """Return whether the setting or a role binding admits anonymous clients. Without logins, only the former counts."""
    return project.public or (project.visibility == "public" and view.config.auth.mode != "none")


@PAGES.post(f"{_PROJECT}/settings")
async def save_settings(view: View) -> Response:
    """Change a project's description and visibility. It asks before it exposes or blocks images."""
    project = await find_project(view)
    path = f"/projects/{project.name}/settings"
    is_public = bool(view["public"])
    is_changed = is_public != _is_public(view, project)
    if is_changed and (question := await _confirm_visibility(view, project.name, path, is_public)):
        return question

    update = api.ProjectUpdate(project.name, view["description"].strip(), is_public if is_changed else None)
    result = await view.api.call(api.update_project, update)
    return view.redirect(path, with_warnings(f"Saved the project {project.name}.", result.warnings))


@PAGES.post(f"{_PROJECT}/delete")
async def delete_project(view: View) -> Response:
    """Show what deleting a project removes, and then delete it."""
    name = view["project"]
    deletion = api.ProjectDeletion(name, force=bool(view["force"]), dry_run=not view.form.get("confirmed"))
    result = await view.api.call(api.delete_project, deletion)

    effects = ["Its members, robots, rules and webhooks are deleted in every region at once.", *result.warnings]
    question = view.confirm(
        f"Delete the project {name}?", "Delete", f"/projects/{name}/settings", effects, result.impact
    )
    return question or view.redirect("/projects", f"Deleted the project {name}.")


async def _confirm_visibility(view: View, project: str, back: str, is_public: bool) -> Response | None:
    if view.form.get("confirmed"):
        return None

    preview = await view.api.call(api.update_project, api.ProjectUpdate(project, public=is_public, dry_run=True))
    if is_public:
        effects = ["Anyone who can reach the registry can then list and pull its images, without logging in."]
        return view.confirm(f"Make {project} public?", "Make public", back, effects, preview.impact)
    if preview.impact and preview.impact.needs_confirmation:
        return view.confirm(f"Make {project} private?", "Make private", back, [], preview.impact)
    return None


async def find_project(view: View) -> api.ProjectDetails:
    """Return the project in the page's path, for a template that extends `project`."""
    project = await view.api.call(api.get_project, api.ProjectQuery(view["project"]))
    return replace(project, keys=tuple(replace(key, remedy=without_commands(key.remedy)) for key in project.keys))


async def _all_resources(view: View, project: str) -> list[ResourceDocument]:
    documents: list[ResourceDocument] = []
    page = Page[ResourceDocument](items=(), next="")
    while page.next is not None:
        query = resources.AllResourcesQuery(page.next, MAX_PAGE_SIZE, project, cluster_rules=True)
        page = await view.api.call(resources.list_all_resources, query)
        documents += page.items
    return documents
