"""The path of every page of the console, and the resources that fill the pages."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from typing import Any

import httpx

from chaos.harness.access import call
from chaos.harness.node import NodeProcess
from node.features.console import CONSOLE
from node.resources.kinds import KindGroup

LIVE = {"meridian-live": "1"}  # A live update waits for all of the page's data.


def log_in(client: httpx.Client, username: str, password: str) -> None:
    """Give a client the cookies of a console session."""
    client.get("/ui/login")
    client.post("/ui/login", data={"username": username, "password": password, "csrf": client.cookies["meridian_csrf"]})


def project_documents(project: str, regions: Sequence[str], *, has_webhook: bool = True) -> list[dict[str, Any]]:
    """Return a project with a maintainer, and with a robot and rules that are all named `main`."""
    specs: dict[str, dict[str, Any]] = {
        "Robot": {"description": "Pushes the builds."},
        "RoleBinding": {"subjects": [f"user:{project}-lead"], "role": "maintainer"},
        "RetentionPolicy": {"keep_last": 20, "keep_younger_than": "30d", "interval": "0s"},
        "TagRule": {"immutable": ["release-*"]},
        "ReplicationRule": {"regions": list(regions), "tags": ["release-*"]},
        "AdmissionPolicy": {"mode": "warn", "vulnerabilities": {"deny_severity": "high"}},
    }
    if has_webhook:
        specs["Webhook"] = {"url": "https://ci.example.com/hook", "events": ["tag.*"], "paused": True}
    return [
        {"kind": "Project", "name": project, "spec": {"description": f"The services of the {project} team."}},
        {"kind": "User", "name": f"{project}-lead", "spec": {}},
        *({"kind": kind, "project": project, "name": "main", "spec": spec} for kind, spec in specs.items()),
    ]


def record_drill(node: NodeProcess) -> str:
    """Record the report of a fictional drill, and return its id."""
    report = {
        "drill": "region-loss",
        "passed": True,
        "started": "2026-01-01T00:00:00.000Z",
        "seconds": 40.5,
        "pull_rto_seconds": 1.5,
        "push_rto_seconds": 4.5,
        "acknowledged_pushes": 120,
        "lost_tags": 0,
        "unavailable_blobs": 0,
        "objectives": [],
        "faults": [],
        "errors": [],
    }
    run = call(node, "PUT", "/drill-runs/fictional", progress={"drill": "region-loss", "report": report})
    return str(run["id"])


def every_page(repository: str, tags: tuple[str, str], drill: str) -> list[str]:
    """Return a path below /ui for each page that needs a login. The repository's project has `project_documents`."""
    project = repository.partition("/")[0]
    image, other_image = (f"{repository}:{tag}" for tag in tags)
    values = {
        "project": [project],
        "repository": [repository],
        "group": [group.name.lower() for group in KindGroup if group != KindGroup.OTHER],
        "kind": ["AdmissionPolicy", "ReplicationRule", "RoleBinding"],
        "webhook": [f"main?project={project}"],
        "id": [drill],
        "platform": ["github", "gitlab"],
    }
    queries = {
        "/images/-/check": f"?image={image}",
        "/images/-/packages": f"?image={image}",
        "/images/-/diff": f"?image={image}&old={other_image}",
    }

    paths = [f"/images/{image}?tab={tab}" for tab in ("contents", "history", "manage")]
    for page in CONSOLE.pages:
        if page.method != "GET" or page.is_public:
            continue
        values["name"] = [f"{project}/main" if page.path.startswith("/settings/") else image]
        template = re.sub(r"\{.*?\}", "{}", page.path) + queries.get(page.path, "")
        parameters = [values[name] for name in re.findall(r"\{(\w+)", page.path)]
        paths += [template.format(*chosen) for chosen in itertools.product(*parameters)]
    return sorted(paths)
