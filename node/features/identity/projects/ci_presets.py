"""The CI identities of GitHub Actions and GitLab, and the lines with which their pipelines log in.

Sources: https://docs.github.com/en/actions/reference/security/oidc and
https://docs.gitlab.com/ci/secrets/id_token_authentication/
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from node.auth.providers.kinds import GITHUB_ISSUER
from node.console.references import mistake
from node.schemas.resources import ResourceDocument

GITLAB_ISSUER = "https://gitlab.com"

# An enterprise can have its own path, its own subdomain of ghe.com, or its own server.
_GITHUB_ISSUERS = re.compile(
    r"https://token\.actions\.(githubusercontent|[^./]+\.ghe)\.com(/[^/]+)?|https://[^/]+/_services/token"
)
_GITHUB_WORKFLOW = """\
on: push
jobs:
  publish:
    runs-on: ubuntu-latest
    permissions: {{contents: read, id-token: write}}
    steps:
      - uses: actions/checkout@v4
      - run: |
          curl -fsS -H "Authorization: Bearer $ACTIONS_ID_TOKEN_REQUEST_TOKEN" \\
            "$ACTIONS_ID_TOKEN_REQUEST_URL&audience={audience}" | jq -r .value |
            docker login {host} --username {username} --password-stdin
          docker build --tag "{host}/{project}/app:$GITHUB_SHA" .
          docker push "{host}/{project}/app:$GITHUB_SHA"
"""
_GITLAB_JOB = """\
publish:
  image: quay.io/buildah/stable
  id_tokens:
    REGISTRY_TOKEN: {{aud: "{audience}"}}
  script:
    - echo "$REGISTRY_TOKEN" | buildah login --username {username} --password-stdin {host}
    - buildah build --tag "{host}/{project}/app:$CI_COMMIT_SHA" .
    - buildah push "{host}/{project}/app:$CI_COMMIT_SHA"
"""


class Pipeline(NamedTuple):
    """The name and the content of a file that builds and pushes an image."""

    file: str
    text: str


def github_spec(host: str, repository_id: int, branch: str) -> dict[str, Any]:
    """Return the spec that admits the workflows that a push to one branch of one repository starts.

    The event matters, because a `pull_request_target` workflow has the base branch's ref even if it builds a fork.
    """
    ref = "refs/heads/" + branch.removeprefix("refs/heads/")
    claims = {"repository_id": [str(repository_id)], "ref": [ref], "event_name": ["push"]}
    return {"issuer": GITHUB_ISSUER, "audience": host, "claims": claims}


def gitlab_spec(host: str, project_id: int, url: str) -> dict[str, Any]:
    """Return the spec that admits the jobs of the protected branches and tags of one project.

    Raises:
        Refusal: the URL lacks a scheme or a host, or has a path as the URL of a project does.
    """
    issuer = url.lower().rstrip("/")
    if issuer and not re.fullmatch(r"https?://[^/]+", issuer):
        raise mistake("url", f"enter the URL of GitLab itself, without a path, such as {GITLAB_ISSUER}")

    claims = {"project_id": [str(project_id)], "ref_protected": ["true"]}
    return {"issuer": issuer, "audience": host, "claims": claims}


def pipeline_of(identity: ResourceDocument, host: str) -> Pipeline | None:
    """Return the pipeline that logs in as a project's identity, or None if the platform is neither of the two.

    It is also None for an audience with unusual characters, which could add commands to the lines that people copy.
    """
    spec: Mapping[str, Any] = identity.spec
    if not re.fullmatch(r"[A-Za-z0-9.:/_-]+", spec.get("audience", "")):
        return None

    values = {
        "host": host,
        "audience": spec["audience"],
        "project": identity.project,
        "username": f"workload+{identity.qualified_name}",
    }
    if _GITHUB_ISSUERS.fullmatch(spec["issuer"]):
        return Pipeline(".github/workflows/publish.yml", _GITHUB_WORKFLOW.format(**values))
    if spec["issuer"] == GITLAB_ISSUER or "ref_protected" in spec.get("claims", {}):
        return Pipeline(".gitlab-ci.yml", _GITLAB_JOB.format(**values))
    return None
