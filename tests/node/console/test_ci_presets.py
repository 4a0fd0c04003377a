"""The forms that connect a CI platform to a project."""

from __future__ import annotations

import re

import yaml

from node.auth.providers.kinds import GITHUB_ISSUER
from node.features.identity.projects.ci_presets import pipeline_of
from node.schemas.resources import ResourceDocument
from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.identity.issuer import running_issuer


async def test_gitlab_job_logs_in_with_the_lines_that_are_shown(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.post("/projects", name="pay")
    with running_issuer() as issuer:
        created = await admin.submit("/ui/projects/pay/ci/gitlab", "Connect", id="42", url=issuer.url)
        page = Document(await admin.get(created.headers["location"]))
        (pipeline,) = [element["data-copy"] for _, element in page.elements if "data-copy" in element]
        job = yaml.safe_load(pipeline)["publish"]
        (username,) = re.findall(r"--username (\S+)", job["script"][0])

        async def start_upload(project_id: str, is_protected: str) -> int:
            audience = job["id_tokens"]["REGISTRY_TOKEN"]["aud"]
            token = issuer.token(aud=audience, project_id=project_id, ref_protected=is_protected)
            response = await secured.client.post("/v2/pay/app/blobs/uploads/", auth=(username, token))
            return response.status_code

        assert await start_upload("42", "true") == 202
        assert await start_upload("43", "true") == 401
        assert await start_upload("42", "false") == 401


async def test_maintainer_can_connect_a_platform_once_an_administrator_has(
    secured: SecuredNode, admin: Browser
) -> None:
    await secured.admin.post("/projects", name="first")
    carol = await Browser(secured).log_in(await secured.user("carol"))
    await secured.admin.post("/projects", name="pay", maintainers=["user:carol"])

    refusal = await carol.submit("/ui/projects/pay/ci/github", "Connect", id="7")
    assert "which is not registered" in Document(refusal).text
    assert (await admin.submit("/ui/projects/first/ci/github", "Connect", id="6")).status_code == 303
    assert (
        await carol.submit("/ui/projects/pay/ci/github", "Connect", id="7", branch="refs/heads/main")
    ).status_code == 303

    identity = await secured.admin.get("/resources/WorkloadIdentity/github", project="pay")
    assert identity["spec"]["claims"] == {"repository_id": ["7"], "ref": ["refs/heads/main"], "event_name": ["push"]}


async def test_url_of_a_gitlab_project_is_not_registered_as_an_issuer(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.post("/projects", name="pay")
    refusal = await admin.submit("/ui/projects/pay/ci/gitlab", "Connect", id="7", url="https://gitlab.com/acme/app")
    assert "without a path" in Document(refusal).text


def test_audience_cannot_add_commands_to_a_pipeline() -> None:
    spec = {"issuer": GITHUB_ISSUER, "audience": "x$(id)"}
    assert pipeline_of(ResourceDocument("WorkloadIdentity", "ci", spec, project="pay"), "registry.example.com") is None
