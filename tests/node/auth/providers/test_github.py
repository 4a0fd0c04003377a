"""Tests workload identities with the claims of GitHub Actions.

Source: github.com/github/docs, content/actions/reference/security/oidc.md.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from node.access import InvalidCredentials
from node.auth.providers.kinds import GITHUB_ISSUER, WorkloadIdentity
from node.auth.providers.oidc import OidcClient
from node.features.identity.projects.ci_presets import github_spec, pipeline_of
from node.schemas.resources import ResourceDocument
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer
from tests.support.management import managed_node

IMMUTABLE_SUBJECT = "repo:acme@12/app@34:ref:refs/heads/main"


@pytest.mark.parametrize("subject", ["repo:acme/app:ref:refs/heads/main", IMMUTABLE_SUBJECT, "repository_owner:acme"])
async def test_the_preset_admits_every_format_of_the_subject(
    client: OidcClient, issuer: FakeIssuer, subject: str
) -> None:
    rule = msgspec.convert(github_spec(CLIENT_ID, 34, "main") | {"issuer": issuer.url}, WorkloadIdentity)
    token = issuer.token(sub=subject, repository_id="34", ref="refs/heads/main", event_name="push")
    assert (await client.verify_workload(rule, token))[0] == subject


async def test_a_refusal_shows_the_subject_in_its_new_format(client: OidcClient, issuer: FakeIssuer) -> None:
    rule = WorkloadIdentity(issuer=issuer.url, audience=CLIENT_ID, claims={"sub": ("repo:acme/app:**",)})
    with pytest.raises(InvalidCredentials, match=f"it is '{IMMUTABLE_SUBJECT}'"):
        await client.verify_workload(rule, issuer.token(sub=IMMUTABLE_SUBJECT))


async def test_a_subject_that_any_repository_can_get_does_not_name_the_owner(
    tmp_path: Path, subtests: pytest.Subtests
) -> None:
    reusable_workflow = "job_workflow_ref:acme/ci/.github/workflows/push.yml@refs/heads/main"
    cases = [
        ({"sub": [IMMUTABLE_SUBJECT, "repo:acme@12/**", "repo:acme/app:**"]}, True),
        ({"sub": ["repository_owner:acme", "environment:prod:repository_id:34"]}, True),
        ({"sub": [reusable_workflow], "repository_owner_id": ["12"]}, True),
        ({"sub": [reusable_workflow], "repository_owner_id": ["*"]}, False),
        ({"sub": ["repo:acme/app:**", "ref:refs/heads/**"]}, False),
        ({"sub": ["environment:repo"]}, False),
    ]
    async with managed_node(tmp_path) as node:
        for claims, is_accepted in cases:
            with subtests.test(claims=claims):
                spec = {"issuer": GITHUB_ISSUER, "audience": CLIENT_ID, "claims": claims}
                response = await node.client.put("/resources/WorkloadIdentity/ci", json={"spec": spec})
                assert (response.is_success, "any repository" in response.text) == (is_accepted, not is_accepted)


@pytest.mark.parametrize(
    "issuer_url",
    [f"{GITHUB_ISSUER}/acme", "https://token.actions.acme.ghe.com/acme", "https://git.example.com/_services/token"],
)
def test_the_issuers_of_enterprises_get_a_workflow(issuer_url: str) -> None:
    identity = ResourceDocument("WorkloadIdentity", "ci", {"issuer": issuer_url, "audience": "a"}, project="team")
    pipeline = pipeline_of(identity, "registry.example.com")
    assert pipeline
    assert pipeline.file == ".github/workflows/publish.yml"
