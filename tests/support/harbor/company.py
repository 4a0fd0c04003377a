"""The invented company in `recorded/`, which has the responses of a real Harbor 2.15.2.

The imitation repeats the responses about settings unchanged. No manifests were recorded, so each artifact gets new
content with the same children, accessories and tags. Its times keep their distance from the present.
"""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from consensus.system import clock
from node.features.external.client.client import RemoteManifest
from node.features.external.client.push import referrers_tag
from node.telemetry.logs import timestamp
from tests.support.harbor.server import API, NEVER, SIGNATURE, FakeHarbor, Json, recorded_key

RECORDED = Path(__file__).with_name("recorded")
RECORDED_AT = datetime.fromisoformat("2027-01-03T06:00:00Z")


def response(file: str) -> Any:
    return json.loads((RECORDED / file).read_text())


def load_company(harbor: FakeHarbor) -> None:
    """Add ten projects with their settings and images, and with Harbor's own user database."""
    for project in response("084-projects.json"):
        harbor.project(project["name"], id=project["project_id"], metadata=project["metadata"])

    for entry in response("index.json"):
        url = urlsplit(entry["request"].removeprefix("GET "))
        if entry["as"] != "admin" or "auth_mode" in entry or not url.path.startswith(API):
            continue
        path = unquote(url.path.removeprefix(API))
        query = {name: value for name, value in parse_qsl(url.query) if name not in ("page", "page_size")}
        match path.split("/")[1:]:
            case ["projects"]:  # The projects share their metadata with this response, so a test can change it.
                listed = zip(response(entry["file"]), harbor.projects, strict=True)
                projects = [project | {"metadata": imitated.metadata} for project, imitated in listed]
                harbor.recorded[recorded_key(path, query)] = projects
            case ["projects", project, "repositories", repository, "artifacts"]:
                _load_artifacts(harbor, f"{project}/{unquote(repository)}", response(entry["file"]))
            case ["projects", _, "repositories"]:
                pass  # The imitation lists those that have artifacts.
            case _:
                harbor.recorded[recorded_key(path, query)] = response(entry["file"])


def load_ldap_project(harbor: FakeHarbor) -> None:
    """Add the project `team`, whose members are LDAP users and groups."""
    harbor.auth_mode = "ldap_auth"
    harbor.groups = response("122-usergroups.json")
    harbor.recorded[recorded_key("/users", {})] = response("123-users.json")
    harbor.project("team", members=response("124-projects-13-members.json"))
    harbor.configuration["ldap_group_admin_dn"] = "cn=Registry-Admins,ou=groups,dc=example,dc=com"


def _load_artifacts(harbor: FakeHarbor, repository: str, artifacts: list[Json]) -> None:
    new_tags = {}  # Cosign's tags contain the digests of their subjects.
    for recorded in artifacts:
        image = _new_content(harbor, repository, recorded)
        new_tags[recorded["digest"].replace(":", "-") + ".att"] = f"{referrers_tag(image.digest)}.att"
        tags = [_shifted(tag) | {"name": new_tags.get(tag["name"], tag["name"])} for tag in recorded["tags"] or ()]

        harbor.push(repository, *(tag["name"] for tag in tags), image=image)
        fields = {"digest": str(image.digest), "tags": tags or None, "accessories": None, "references": None}
        harbor.artifacts[repository][image.digest] = _shifted(recorded) | fields
        for accessory in recorded["accessories"] or ():
            if accessory["type"] == SIGNATURE:
                harbor.sign(repository, image)
            else:
                sbom = harbor.images.referrer(image, accessory["digest"].encode())
                harbor.attach(repository, image, sbom, accessory["type"])


def _new_content(harbor: FakeHarbor, repository: str, recorded: Json) -> RemoteManifest:
    """Return a manifest for an artifact. As in the recording, platforms are signed with their index, and scanned."""
    if not recorded["references"]:
        return harbor.images.image("", b"layer", annotations={"recorded": recorded["digest"]})

    children = []
    for reference in recorded["references"]:
        child = harbor.images.image("", reference["child_digest"].encode())
        children.append(child)
        if recorded["accessories"]:
            harbor.sign(repository, child)
        if reference["platform"]["os"] == "unknown":
            harbor.unscanned.add(child.digest)
    return harbor.images.index("", *children)


def _shifted(recorded: Json) -> Json:
    times = {}
    for name in ("push_time", "pull_time"):
        if recorded[name] != NEVER:
            age = RECORDED_AT - datetime.fromisoformat(recorded[name])
            times[name] = timestamp(clock.wall_ms() - round(1000 * age.total_seconds()))
    return recorded | times
