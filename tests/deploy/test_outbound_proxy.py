"""A node in a network namespace whose only exit is a real tinyproxy that requires a password.

The proxy and the other servers are in a second namespace. The servers listen on its loopback interface, and only the
proxy knows their names.
"""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.lab.namespaces import in_namespace
from tests.support.certificates import make_certificate
from tests.support.cli import meridian
from tests.support.deploy.tools import require_root, run, tool
from tests.support.distribution.origin import get_manifest, new_image, pull
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer
from tests.support.lifecycle.receiver import SECRET, WebhookReceiver, running_receiver
from tests.support.management import document
from tests.support.nodes import running_node
from tests.support.outbound.proxy import PASSWORD, serving, use_tls
from tests.support.security.advisories import osv_record
from tests.support.security.remote import apply_resource, push
from tests.support.waiting import eventually

PROXY_ADDRESS = ("10.99.0.1", 3128)
PROXY = f"http://me:{PASSWORD}@10.99.0.1:3128"
HOSTS = "127.0.0.1 registry.example.com login.example.com hooks.example.com wiki.example.com\n"
TINYPROXY = f"Listen 10.99.0.1\nPort 3128\nTimeout 60\nMaxClients 100\nLogLevel Connect\nBasicAuth me {PASSWORD}\n"


@dataclass
class Site:
    """The servers outside, and the namespace inside."""

    inside: str
    outside: str
    ca_file: Path
    proxy_log: Path
    registry_url: str
    registry: NodeProcess
    issuer: FakeIssuer
    receiver: WebhookReceiver


def _new_namespace(stack: ExitStack) -> int:
    """Return the id of a process that keeps a new network namespace alive."""
    command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo && cat"]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert process.stdout
    assert process.stdout.readline()
    return process.pid


def _start_proxy(stack: ExitStack, directory: Path) -> Path:
    """Start tinyproxy with its own /etc/hosts, and return its log."""
    (directory / "hosts").write_text(HOSTS)
    (directory / "tinyproxy.conf").write_text(TINYPROXY + 'LogFile "proxy.log"\n')
    script = f"mount --bind hosts /etc/hosts && exec {tool('tinyproxy')} -d -c tinyproxy.conf"
    process = stack.enter_context(subprocess.Popen(["unshare", "--mount", "sh", "-c", script], cwd=directory))
    stack.callback(process.kill)

    def is_listening() -> bool:
        with suppress(ConnectionRefusedError), socket.create_connection(PROXY_ADDRESS):
            return True
        return False

    eventually(is_listening)
    return directory / "proxy.log"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    require_root()
    directory = tmp_path_factory.mktemp("outside")
    with ExitStack() as stack:
        inside_pid = _new_namespace(stack)
        inside = f"/proc/{inside_pid}/ns/net"
        outside = f"/proc/{_new_namespace(stack)}/ns/net"
        with in_namespace(outside):
            link = f"link add exit type veth peer name exit netns {inside_pid}\n"
            run("ip", "-batch", "-", stdin=f"{link}address add 10.99.0.1/30 dev exit\nlink set exit up\n")
            proxy_log = _start_proxy(stack, directory)

            issuer = FakeIssuer()
            issuer_ca = use_tls(issuer, directory, "login.example.com")
            issuer.url = f"https://login.example.com:{issuer.server_port}"
            issuer.discovery = {
                name: issuer.url + httpx.URL(url).path.rstrip("/") for name, url in issuer.discovery.items()
            }
            stack.enter_context(serving(issuer))
            receiver = stack.enter_context(running_receiver())

            certificate = directory / "registry.crt"
            make_certificate(certificate, directory / "registry.key", hosts=["registry.example.com"])
            tls = {"listen.tls_certificate": str(certificate), "listen.tls_key": str(directory / "registry.key")}
            registry = stack.enter_context(running_node(directory / "registry", gateways=1, settings=tls))
        with in_namespace(inside):
            run("ip", "-batch", "-", stdin="address add 10.99.0.2/30 dev exit\nlink set exit up\n")

        ca_file = directory / "company.crt"
        ca_file.write_text(issuer_ca.read_text() + certificate.read_text())
        registry_url = f"https://registry.example.com:{registry.address.rpartition(':')[2]}"
        yield Site(inside, outside, ca_file, proxy_log, registry_url, registry, issuer, receiver)


@pytest.fixture(scope="module", params=["variables", "settings"])
def variables(request: pytest.FixtureRequest, site: Site) -> dict[str, str]:
    """Return the environment of the node and its commands. If it is empty, the configuration file names the proxy."""
    if request.param == "settings":
        return {}
    return {"http_proxy": PROXY, "HTTPS_PROXY": PROXY, "SSL_CERT_FILE": str(site.ca_file)}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, site: Site, variables: dict[str, str]) -> Iterator[NodeProcess]:
    settings = {"node.gateways": 1, "auth.mode": "rbac", "outbound.allowed_hosts_for_projects": ["hooks.example.com"]}
    if not variables:
        settings |= {"outbound.proxy": PROXY, "outbound.ca_file": str(site.ca_file)}
    node = NodeProcess(tmp_path_factory.mktemp("inside"), settings, prefix=KILL_ON_PARENT_EXIT, environment=variables)
    try:
        with in_namespace(site.inside):
            node.start_and_wait()
            claims = {"sub": ["id-1"]}
            apply_resource(node, "WorkloadIdentity", "ci", issuer=site.issuer.url, audience=CLIENT_ID, claims=claims)
            apply_resource(node, "RoleBinding", "all", role="admin", subjects=["workload:ci"], repositories=["**"])
            yield node
        assert PASSWORD not in node.log_file.read_text()
    finally:
        node.kill()


@pytest.fixture
def client(site: Site, node: NodeProcess) -> Iterator[httpx.Client]:
    """Log in with an OIDC token, whose keys the node must fetch through the proxy."""
    with node.client() as client:
        scopes = [f"repository:{name}:pull,push" for name in ("cache/app", "old/app", "mirrored/app", "team/app")]
        response = client.get("/token", params={"scope": scopes}, auth=("workload+ci", site.issuer.token()))
        assert response.status_code == 200, response.text
        client.headers["authorization"] = f"Bearer {response.json()['token']}"
        yield client


def _publish(site: Site, repository: str) -> str:
    with in_namespace(site.outside), _outside_client(site) as client:
        return push(client, repository, new_image(3_000_000), "v1")


def _outside_client(site: Site) -> httpx.Client:
    return httpx.Client(base_url=f"https://{site.registry.address}", verify=False, trust_env=False, timeout=30)


@pytest.mark.usefixtures("node")
def test_the_proxy_is_the_only_exit_and_requires_a_password(site: Site) -> None:
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((PROXY_ADDRESS[0], site.issuer.server_port))
    with pytest.raises(OSError, match="unreachable"):
        socket.create_connection(("192.0.2.1", 443))
    assert httpx.get("http://hooks.example.com", proxy="http://10.99.0.1:3128").status_code == 407


def test_cache(site: Site, node: NodeProcess, client: httpx.Client) -> None:
    digest = _publish(site, "app")
    apply_resource(node, "Upstream", "cache", url=site.registry_url, prefix="cache")
    assert pull(client, "cache/app", "v1") == digest


def test_import(site: Site, node: NodeProcess, client: httpx.Client, variables: dict[str, str]) -> None:
    digest = _publish(site, "old/app")
    login = {"MERIDIAN_USERNAME": "workload+ci", "MERIDIAN_PASSWORD": site.issuer.token()}
    result = meridian(
        "image", "import", site.registry_url, "--repository", "old/*", cwd=node.directory, **variables, **login
    )
    assert result.returncode == 0, result
    assert pull(client, "old/app", "v1") == digest


def test_mirror(site: Site, node: NodeProcess, client: httpx.Client) -> None:
    prefix = node.directory.name
    apply_resource(node, "Mirror", "copy", url=site.registry_url, repositories=["mirrored/**"], prefix=prefix)
    digest = push(client, "mirrored/app", new_image(3_000_000), "v1")
    with in_namespace(site.outside), _outside_client(site) as outside:
        eventually(lambda: get_manifest(outside, f"{prefix}/mirrored/app", "v1").status_code == 200)
        assert pull(outside, f"{prefix}/mirrored/app", "v1") == digest


def test_webhooks_of_a_project_reach_only_listed_hosts(site: Site, node: NodeProcess, client: httpx.Client) -> None:
    node.apply(document("Project", "team"))
    for name in ("hooks", "wiki"):
        spec = {"url": f"http://{name}.example.com:{site.receiver.server_port}/", "secret": SECRET, "events": ["tag.*"]}
        node.apply(document("Webhook", name, spec, project="team"))
    digest = push(client, "team/app", new_image(), "v1")

    eventually(lambda: digest in json.dumps(site.receiver.accepted()))
    assert not any("proxy-authorization" in request.headers for request in site.receiver.requests)
    refused = meridian("webhook", "test", "wiki", "--project", "team", cwd=node.directory)
    assert "allowed_hosts_for_projects" in refused.stdout + refused.stderr
    assert "hooks.example.com" in site.proxy_log.read_text()
    assert "wiki.example.com" not in site.proxy_log.read_text()


def test_advisories(site: Site, node: NodeProcess) -> None:
    site.issuer.responses["/osv.json"] = (200, [osv_record("CVE-2024-1", "PyPI", "a")])
    apply_resource(node, "AdvisorySource", "osv", url=f"{site.issuer.url}/osv.json")
    eventually(lambda: "PyPI" in node.api("/advisories").text)


def test_oidc_provider(site: Site, node: NodeProcess) -> None:
    apply_resource(node, "OidcProvider", "corp", issuer=site.issuer.url, client_id=CLIENT_ID, device_flow=True)
    with node.client() as client:
        response = client.post("/api/v1/auth/devices", json={"provider": "corp", "code_challenge": "c" * 43})
    assert response.json().get("user_code") == "ABCD", response.text


def test_doctor_checks_the_password(node: NodeProcess, variables: dict[str, str]) -> None:
    assert "proxy" not in meridian("doctor", cwd=node.directory, **variables).stdout
    wrong = meridian("doctor", cwd=node.directory, MERIDIAN_OUTBOUND_PROXY=PROXY.replace(PASSWORD, "wrong"))
    assert "requires a valid user name and password" in wrong.stdout
