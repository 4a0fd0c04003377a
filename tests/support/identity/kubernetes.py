"""A real kube-apiserver with its etcd, which is all that it takes to issue service account tokens."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx

from chaos.harness.ports import free_ports
from consensus.system.tls import verifying_context
from tests.support.certificates import make_certificate
from tests.support.identity.programs import running_program
from tests.support.waiting import eventually

ISSUER = "https://kubernetes.default.svc.cluster.local"


@dataclass(frozen=True)
class Kubernetes:
    url: str
    ca_certificate: str
    admin: httpx.Client

    def token(self, account: str, audience: str = ISSUER) -> str:
        """Return a token of a service account in the namespace `default`, which is created if necessary."""
        path = "/api/v1/namespaces/default/serviceaccounts"
        eventually(lambda: self.admin.post(path, json={"metadata": {"name": account}}).status_code in (201, 409))
        response = self.admin.post(f"{path}/{account}/token", json={"spec": {"audiences": [audience]}})
        return str(response.raise_for_status().json()["status"]["token"])


@contextmanager
def running_kubernetes(directory: Path) -> Iterator[Kubernetes]:
    port, etcd_port, peer_port = free_ports(3)
    make_certificate(directory / "tls.crt", directory / "tls.key", name="kubernetes")
    make_certificate(directory / "accounts.crt", directory / "accounts.key")
    (directory / "tokens.csv").write_text("admin-token,admin,admin,system:masters\n")
    url, etcd_url = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{etcd_port}"
    etcd = ["etcd", f"--listen-client-urls={etcd_url}", f"--advertise-client-urls={etcd_url}", "--unsafe-no-fsync"]
    server = ["kube-apiserver", f"--etcd-servers={etcd_url}", "--bind-address=127.0.0.1", f"--secure-port={port}"]
    server += ["--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--authorization-mode=RBAC"]
    server += ["--tls-cert-file=tls.crt", "--tls-private-key-file=tls.key", "--token-auth-file=tokens.csv"]
    server += [f"--service-account-issuer={ISSUER}", "--service-account-key-file=accounts.crt"]
    server += ["--service-account-signing-key-file=accounts.key"]
    ca_certificate = (directory / "tls.crt").read_text()
    context, headers = verifying_context(cadata=ca_certificate), {"Authorization": "Bearer admin-token"}
    with (
        running_program([*etcd, f"--listen-peer-urls=http://127.0.0.1:{peer_port}"], directory, etcd_port),
        running_program(server, directory, port),
        httpx.Client(base_url=url, verify=context, headers=headers, timeout=120) as admin,
    ):
        eventually(lambda: admin.get("/readyz").is_success, 300)
        yield Kubernetes(url, ca_certificate, admin)
