"""Projects with maintainers and robots, on a node inside the test process."""

from __future__ import annotations

from consensus.model.projects import split_name
from tests.support.access import Credentials, SecuredNode, Sender
from tests.support.management import Json, document


def in_project(project: str, resource: Json) -> Json:
    """Return a document as a resource of a project."""
    return {**resource, "project": project}


async def project_with_lead(node: SecuredNode, project: str) -> Credentials:
    """Create a project, and return the password of its maintainer `PROJECT-lead`."""
    await node.admin.apply(document("Project", project))
    return await node.user(f"{project}-lead", "maintainer", f"{project}/**")


async def new_key(node: SecuredNode, creator: Sender, robot: str) -> Credentials:
    """Create a key for the robot with a qualified name."""
    project, name = split_name(robot)
    response = await node.call(creator, "POST", f"/robots/{name}/keys", project=project)
    assert response.status_code == 200, response.text
    return response.json()["username"], response.json()["secret"]
