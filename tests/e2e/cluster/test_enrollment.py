"""The runbooks for creating a cluster, adding and replacing members, and managing certificates, on real nodes."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import free_addresses
from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import StateReader
from node.config.addresses import split_address
from node.config.loader import load
from node.config.schema import Config
from node.features.operations.enrollment.authority import get_authority
from node.pki.credentials import check_credentials, read_certificate
from node.pki.peer_tls import client_context
from node.resources.keys import KeyFiles, Keyring
from tests.support.cli import fails, meridian, succeeds
from tests.support.oci_client import push_image, retry_on_503
from tests.support.runbooks import Runbook, read_runbook, runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

Machines = Callable[[str], NodeProcess]

# Executes `meridian ARGUMENTS` in place of the `serve` that the harness asks for.
RUN_INSTEAD = 'exec "$1" "$2" "$3" {} "$5" "$6"'


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machines]:
    with ExitStack() as stack:

        def create(name: str) -> NodeProcess:
            region = name.partition("-")[0]
            raft, peer_api = free_addresses(2)
            settings = {"node.gateways": 1, "node.name": f"{region}-1", "node.region": region}
            settings |= {"listen.raft": raft, "listen.peer_api": peer_api, "cluster.address": "127.0.0.1"}
            settings |= {"supervisor.create_wait_seconds": 0}
            node = NodeProcess(tmp_path / name, settings, prefix=KILL_ON_PARENT_EXIT)
            stack.callback(node.kill)
            return node

        yield create


def launch(node: NodeProcess, book: Runbook, command: str, token: str = "") -> list[str]:
    """Start a node with the runbook's `create` or `join` command, and return the command's arguments."""
    arguments = book.arguments(command, {"TOKEN": token})
    node.prefix = (*KILL_ON_PARENT_EXIT, "sh", "-c", RUN_INSTEAD.format(" ".join(arguments)), "sh")
    node.start()
    return arguments


def wait_ready(*nodes: NodeProcess) -> None:
    def is_ready(node: NodeProcess) -> bool:
        assert node.is_running, node.log_tail()
        return bool(node.events("node_serving")) and node.admin("/readyz").is_success

    eventually(lambda: all(map(is_ready, nodes)))


def config_of(node: NodeProcess) -> Config:
    return load(node.config_file, {})


def roles(node: NodeProcess) -> dict[str, str]:
    with closing(StateReader(node.data_dir / "state")) as reader:
        membership = reader.read_blocking(get_membership) or Membership("", 0, ())
    return {each.name: each.role for each in membership.members}


def push(node: NodeProcess, tag: str) -> None:
    with node.client() as client:
        push_image(client, tag)


def assert_pulls(tag: str, *nodes: NodeProcess) -> None:
    for node in nodes:
        with node.client() as client:
            for path in (f"manifests/{tag}", f"blobs/{digest_of(tag.encode() * 100)}"):
                retry_on_503(lambda: client.get(f"/v2/team/app/{path}")).raise_for_status()  # noqa: B023


@contextmanager
def load_on(source: NodeProcess, target: NodeProcess) -> Iterator[None]:
    """Push images to one node and pull them from another until the block ends. Every request must succeed."""
    stop = threading.Event()

    def work() -> None:
        count = 0
        while not stop.wait(0.2):
            push(source, f"load{(count := count + 1)}")
            assert_pulls(f"load{count}", target)

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        future.result()


def connect(tls: ssl.SSLContext, node: NodeProcess, listener: str = "peer_api") -> ssl.SSLSocket:
    config = config_of(node)
    plain = socket.create_connection(split_address(getattr(config.listen, listener)), 30)
    return tls.wrap_socket(plain, server_hostname=f"{config.node.name}.{config.cluster.id}.meridian")


def status_line(connection: ssl.SSLSocket) -> bytes:
    """Ask the peer API for its identity, and return the status line, or nothing if the connection is closed."""
    with suppress(ConnectionError, ssl.SSLError):
        connection.sendall(b"GET /meridian/peer/v1/identity HTTP/1.1\r\nhost: peer\r\n\r\n")
        response = b""
        while not response.endswith((b"}", b"certificate")) and (chunk := connection.recv(4096)):
            response += chunk
        return response[:12]
    return b""


def served_certificates(node: NodeProcess, client: NodeProcess) -> set[Any]:
    """Return the serial numbers of the certificates on a node's Raft and peer API ports."""
    tls, serials = client_context(config_of(client))(), set()
    tls.set_alpn_protocols(["h2", "http/1.1"])
    for listener in ("raft", "peer_api"):
        with connect(tls, node, listener) as connection:
            serials.add(int(str((connection.getpeercert() or {})["serialNumber"]), 16))
    return serials


def serial_of(node: NodeProcess) -> int:
    return read_certificate(config_of(node)).chain[0].serial_number


def test_standalone_node_grows_into_a_cluster_that_rotates_its_ca_and_replaces_a_member(machine: Machines) -> None:
    eu, us, ap, sa = map(machine, ("eu", "us", "ap", "sa"))
    eu.configure({"cluster.address": None})
    eu.start()
    wait_ready(eu)
    push(eu, "standalone")
    eu.stop()
    eu.configure({"cluster.address": "127.0.0.1"})
    with runbook("set-up-a-cluster.md", "Create the cluster") as book:
        launch(eu, book, "cluster create")
        wait_ready(eu)
        first, second = succeeds(eu.directory, *book.arguments("cluster token")).split()
        used = launch(us, book, "cluster join", first)
        launch(ap, book, "cluster join", second)
    wait_ready(us, ap)
    assert roles(eu) == {"eu-1": "voter", "us-1": "voter", "ap-1": "voter"}
    assert_pulls("standalone", eu, us, ap)
    assert "the token has been used by us-1" in fails(sa.directory, 1, *used)
    eventually(lambda: all(list(each.data_dir.glob("keys/*")) for each in (us, ap)))
    assert not (eu.data_dir / "tls/new-ca.pem").exists()
    assert not any(b"PRIVATE KEY" in path.read_bytes() for path in eu.data_dir.glob("wal/*.log"))
    with connect(ssl.create_default_context(cafile=eu.data_dir / "tls/ca.crt"), eu) as anonymous:
        assert status_line(anonymous) == b"HTTP/1.1 404"

    _rotate(eu, us, ap)
    _replace(eu, us, machine("us-new"))
    with runbook("manage-members.md", "Add a member") as book:
        launch(sa, book, "cluster join", succeeds(ap.directory, *book.arguments("cluster token")).strip())
        wait_ready(sa)
        assert roles(eu)["sa-1"] == "learner"
        for change in ("--role voter", "--role learner", "--role edge"):
            assert meridian(*book.arguments(f"node update sa-1 {change}"), cwd=eu.directory).returncode == 0
    assert_pulls("standalone", sa)


def test_new_cluster_takes_back_a_removed_member_and_one_whose_certificate_has_expired(machine: Machines) -> None:
    eu, us = machine("eu"), machine("us")
    setup = read_runbook("set-up-a-cluster.md", "Create the cluster")
    launch(eu, setup, "cluster create")
    wait_ready(eu)
    launch(us, setup, "cluster join", eu.api("/cluster/tokens", {"role": "learner"}).json()["tokens"][0])
    wait_ready(us)
    push(us, "v1")
    eventually(lambda: list(us.data_dir.glob("keys/*")))
    us.kill()
    (token,) = eu.api("/cluster/replacements", {"member": "us-1"}).json()["tokens"]
    launch(us, read_runbook("manage-members.md", "Replace a member"), "cluster join", token)
    wait_ready(us)
    assert list(us.data_dir.glob("previous/*/wal"))
    assert_pulls("v1", us, eu)

    eventually(lambda: len(list(us.data_dir.glob("keys/*"))) == 2)
    us.stop()
    with closing(StateReader(us.data_dir / "state")) as reader:
        stored = reader.read_blocking(lambda txn: get_authority(txn, config_of(us).cluster.id))
    assert stored
    unused: Any = None
    signer = asyncio.run(stored.signer.decrypt(Keyring(KeyFiles(config_of(us)), unused, unused, unused)))
    expired = signer.issue("us-1", 0, read_certificate(config_of(us)).chain[0].not_valid_before_utc)
    (us.data_dir / "tls/member.pem").write_bytes(expired.certificate + expired.key)
    us.start()
    wait_ready(us)
    assert check_credentials(config_of(us)) == []


def test_removal_replaces_the_keys_and_the_ca_once_a_stopped_edge_returns(machine: Machines) -> None:
    eu, us, ap = map(machine, ("eu", "us", "ap"))
    with runbook("set-up-a-cluster.md", "Create the cluster") as book:
        launch(eu, book, "cluster create")
        wait_ready(eu)
        first, second = succeeds(eu.directory, *book.arguments("cluster token"), "--role=edge").split()
        launch(us, book, "cluster join", first)
        launch(ap, book, "cluster join", second)
    wait_ready(us, ap)
    assert "is a member of cluster" in succeeds(eu.directory, "cluster", "create")
    assert "has its certificate" in succeeds(ap.directory, "cluster", "join", second)
    us.stop()
    ap.stop()
    old_keys, old_ca = set(eu.data_dir.glob("keys/*")), eu.api("/cluster/ca").json()["fingerprint"]

    (token,) = eu.api("/cluster/replacements", {"member": "us-1"}).json()["tokens"]
    eventually(lambda: eu.api("/cluster/exposed-keys").json()["unreachable"] == ["ap-1"])
    assert set(eu.data_dir.glob("keys/*")) > old_keys
    assert "whose rotation waits for ap-1" in meridian("doctor", cwd=eu.directory).stdout
    launch(us, read_runbook("manage-members.md", "Replace a member"), "cluster join", token)
    wait_ready(us)

    eu.kill()
    for node in (eu, ap):
        node.start()
        wait_ready(node)
    eventually(lambda: eu.api("/cluster/exposed-keys").json().get("ca") is False)
    assert eu.api("/cluster/ca").json()["fingerprint"] != old_ca
    push(eu, "v1")
    assert_pulls("v1", us, ap)

    ap.kill()
    eu.api("/cluster/members/ap-1/removal", {"force": True}).raise_for_status()
    eventually(lambda: eu.api("/cluster/exposed-keys").json().get("ca") is False)
    ap.prefix = KILL_ON_PARENT_EXIT
    ap.start()
    ap.wait_for("member_halted")
    assert "has since replaced its CA" in (ap.data_dir / "alarm").read_text()


def test_wiped_first_host_creates_no_second_cluster(machine: Machines) -> None:
    eu, us = map(machine, ("eu", "us"))
    setup = read_runbook("set-up-a-cluster.md", "Create the cluster")
    launch(eu, setup, "cluster create")
    wait_ready(eu)
    launch(us, setup, "cluster join", eu.api("/cluster/tokens", {"role": "learner"}).json()["tokens"][0])
    wait_ready(us)

    eu.kill()
    eu.wipe()
    eu.configure({"supervisor.create_wait_seconds": 10})
    assert "belongs to the member eu-1 of cluster" in fails(eu.directory, 1, "cluster", "create", "--no-start")


def test_running_member_with_an_unreachable_peer_api_is_replaced_only_after_its_removal(machine: Machines) -> None:
    eu, us = map(machine, ("eu", "us"))
    setup = read_runbook("set-up-a-cluster.md", "Create the cluster")
    launch(eu, setup, "cluster create")
    wait_ready(eu)
    launch(us, setup, "cluster join", eu.api("/cluster/tokens", {"role": "learner"}).json()["tokens"][0])
    wait_ready(us)

    us.stop()
    (wrong_address,) = free_addresses(1)
    us.configure({"listen.peer_api": wrong_address, "cluster.address": config_of(us).cluster.address})
    us.prefix = KILL_ON_PARENT_EXIT
    us.start()
    wait_ready(us)

    assert "us-1 is responding" in fails(eu.directory, 1, "node", "replace", "us-1")
    assert "us-1" in roles(eu)

    eu.api("/cluster/members/us-1", {"role": "edge"}).raise_for_status()
    eu.api("/cluster/members/us-1/removal", {"force": True}).raise_for_status()
    (token,) = eu.api("/cluster/replacements", {"member": "us-1"}).json()["tokens"]
    new = machine("us-new")
    launch(new, read_runbook("manage-members.md", "Replace a member"), "cluster join", token)
    wait_ready(new)
    with closing(StateReader(new.data_dir / "state")) as reader:
        membership = reader.read_blocking(get_membership)
    assert membership
    assert {member.name: member.lease for member in membership.members} == {"eu-1": True, "us-1": False}


def _rotate(eu: NodeProcess, us: NodeProcess, ap: NodeProcess) -> None:
    old, old_tls = read_certificate(config_of(eu)).issuer, client_context(config_of(us))()
    ap.stop()
    eu.api("/cluster/ca/rotation", {}).raise_for_status()
    eventually(lambda: eu.api("/cluster/ca").json().get("waiting", {}).keys() == {"ap-1"})
    assert "being rotated" in eu.api("/cluster/tokens", {}).text
    assert eu.api("/cluster/ca").json()["step"] == "trust"
    ap.start()  # This repeats the join command.
    wait_ready(ap)
    eventually(lambda: eu.api("/cluster/ca").json().get("step") == "done")
    with runbook("manage-certificates.md", "Rotate the CA") as book, load_on(us, ap):
        assert "the CA is rotated" in succeeds(us.directory, *book.arguments("cluster rotate-ca"))
    for node in (eu, us, ap):
        own = read_certificate(config_of(node))
        assert own.trusted == [own.issuer] != [old]
    assert served_certificates(eu, us) == {serial_of(eu)}
    old_tls.load_verify_locations(eu.data_dir / "tls/ca.crt")
    with connect(old_tls, eu) as connection:
        assert status_line(connection) == b""


def _replace(eu: NodeProcess, us: NodeProcess, new: NodeProcess) -> None:
    assert "us-1 is responding" in fails(eu.directory, 1, "node", "replace", "us-1")
    us.kill()
    old_tls = client_context(config_of(us))()
    with runbook("manage-members.md", "Replace a member") as book, connect(old_tls, eu) as connection:
        assert status_line(connection) == b"HTTP/1.1 200"
        (token,) = re.findall(r"cluster join (\S+)", succeeds(eu.directory, *book.arguments("node replace")))
        eventually(lambda: status_line(connection) == b"")
        launch(new, book, "cluster join", token)
    wait_ready(new)
    assert (roles(eu)["us-1"], config_of(new).node.region) == ("voter", "us")
    eventually(lambda: eu.api("/cluster/exposed-keys").json().get("ca") is False)
    old_tls.load_verify_locations(eu.data_dir / "tls/ca.crt")
    with connect(old_tls, eu) as connection:
        assert status_line(connection) == b""
    assert_pulls("standalone", new)
