"""Logs in to a real node with service account tokens from a real kube-apiserver."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.access import apply, binding
from tests.support.identity.kubernetes import ISSUER, running_kubernetes
from tests.support.identity.node import may_push, node_for_providers, request_token

AUDIENCE = "registry.example.com"


@pytest.mark.timeout(600)
def test_service_account_logs_in(tmp_path: Path) -> None:
    claims = {"/kubernetes.io/namespace": ["default"], "/kubernetes.io/serviceaccount/name": ["builder"]}
    with node_for_providers(tmp_path / "node") as node:
        with running_kubernetes(tmp_path) as cluster:
            token = cluster.token("builder", AUDIENCE)
            refused = (cluster.token("other", AUDIENCE), cluster.token("builder"))
            anonymous = {"jwks_url": f"{cluster.url}/openid/v1/jwks", "ca_certificate": cluster.ca_certificate}
            sources = {
                "pasted": {"jwks": cluster.admin.get("/openid/v1/jwks").text},
                "fetched": {**anonymous, "jwks_bearer_token": cluster.token("key-reader")},
                "anonymous": anonymous,
            }
            for name, source in sources.items():
                spec = {"issuer": ISSUER, "audience": AUDIENCE, "claims": claims, **source}
                rule = {"kind": "WorkloadIdentity", "name": name, "spec": spec}
                apply(node, rule, binding(name, f"workload:{name}", "writer", "team/**"))
            assert "status 403" in request_token(node, username="workload+anonymous", password=token).text
            assert may_push(node, request_token(node, username="workload+fetched", password=token))

        for username in ("workload+pasted", "workload+fetched"):
            issued = request_token(node, username=username, password=token)
            assert may_push(node, issued)
            assert may_push(node, request_token(node, refresh_token=issued.json()["refresh_token"]))
            for other in refused:
                assert request_token(node, username=username, password=other).status_code == 401
