"""Access control in real clusters: revocation, partitions, signing keys, rate limits, and recovery."""

from __future__ import annotations

import asyncio
import base64
import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import httpx
import pytest

from chaos.harness.access import RBAC, apply, binding, call, create_robot, create_user
from chaos.harness.cluster import LISTENERS, ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.network.control import LinkShape
from consensus.raft.identity import Fingerprint
from consensus.state.read.view import StateReader
from node.auth.signing_keys import SigningKey, read_keys
from tests.support.cli import meridian, succeeds
from tests.support.consensus.etcd import ENGINE
from tests.support.nodes import running_cluster, running_node, wait_until_ready
from tests.support.oci_client import push_image, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(500)

VOTERS, LEARNER = ("eu", "us", "ap"), "edge"
PRIVATE, SHARED, PUBLIC = "team/app", "shared/app", "public/app"
SCOPES = " ".join(f"repository:{name}:pull,push" for name in (PRIVATE, SHARED, PUBLIC))
LAYER = f"blobs/{digest_of(b'v1' * 100)}"  # The layer of the image `v1`.
EXPLAIN = {"meridian-explain": "1"}

Credentials = tuple[str, str]
Clients = dict[str, httpx.Client]


@contextmanager
def secured_cluster(directory: Path, learners: Sequence[str] = (), **options: Any) -> Iterator[ProcessCluster]:
    """Yield a cluster with authentication, in which `eu` leads and each repository has the image `v1`."""
    settings = dict.fromkeys((*VOTERS, *learners), RBAC)
    with running_cluster(directory, *VOTERS, learners=learners, settings=settings, **options) as cluster:
        asyncio.run(cluster.move_leader("eu"))
        with cluster["eu"].client() as client:
            client.headers.update(log_in(client, create_robot(cluster["eu"], "pusher", "writer")))
            for repository in (PRIVATE, SHARED, PUBLIC):
                push_image(client, "v1", repository)
        apply(cluster["eu"], binding("public", "anonymous", "reader", PUBLIC))
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Three voters and an edge."""
    with secured_cluster(tmp_path_factory.mktemp("access"), [LEARNER], gateways=2, relayed=LISTENERS) as running:
        call(running["eu"], "POST", f"/cluster/members/{LEARNER}", role="edge")
        yield running


@pytest.fixture
def clients(cluster: ProcessCluster) -> Iterator[Clients]:
    """A client of each member. It keeps its connection, and so it stays with one gateway."""
    with ExitStack() as stack:
        stack.callback(cluster.relay.shape, cluster.relay.pairs, LinkShape())
        yield {name: stack.enter_context(node.client()) for name, node in cluster.nodes.items()}


def request_token(client: httpx.Client, credentials: Credentials, method: str = "GET") -> httpx.Response:
    if method == "GET":
        return client.get("/token", params={"scope": SCOPES, "offline_token": "true"}, auth=credentials)
    form = {"grant_type": "password", "username": credentials[0], "password": credentials[1], "scope": SCOPES}
    return client.post("/token", data=form)


def bearer(issued: httpx.Response) -> dict[str, str]:
    assert issued.status_code == 200, issued.text
    return {"authorization": f"Bearer {issued.json()['token']}"}


def log_in(client: httpx.Client, credentials: Credentials) -> dict[str, str]:
    return bearer(retry_on_503(lambda: request_token(client, credentials)))


def pull(
    client: httpx.Client, headers: dict[str, str], repository: str = PRIVATE, path: str = "manifests/v1"
) -> httpx.Response:
    return client.get(f"/v2/{repository}/{path}", headers=headers)


def status_at(node: NodeProcess, headers: dict[str, str], path: str = "manifests/v1") -> int:
    """Return the status of a pull over a new connection, retrying while the node is unavailable."""
    with node.client() as client:
        return retry_on_503(lambda: pull(client, headers, PRIVATE, path)).status_code


def takes_fast_path(client: httpx.Client, headers: dict[str, str], repository: str = PRIVATE) -> bool:
    """Pull, which must succeed. Only the fast path sends Content-Length before X-Request-Id."""
    names = list(retry_on_503(lambda: pull(client, headers, repository)).raise_for_status().headers)
    return names.index("content-length") < names.index("x-request-id")


def has_no_lease(client: httpx.Client, headers: dict[str, str]) -> bool:
    return "lease" not in pull(client, headers | EXPLAIN).headers["meridian-explained"]


@pytest.mark.parametrize("tries", [20, pytest.param(200, marks=pytest.mark.slow)])
def test_the_request_after_a_revocation_is_refused_in_every_region(
    cluster: ProcessCluster, clients: Clients, tries: int
) -> None:
    robots, members = [f"r{tries}-{number}" for number in range(tries)], list(clients)
    documents = [{"kind": "Robot", "name": name, "spec": {}} for name in robots]
    documents += [binding(name, f"robot:{name}", "reader", PRIVATE) for name in robots]
    apply(cluster["eu"], *documents, binding("shared", "authenticated", "reader", SHARED))
    keys = [call(cluster["eu"], "POST", f"/robots/{name}/keys") for name in robots]
    tokens = [log_in(clients[members[n % 4]], (key["username"], key["secret"])) for n, key in enumerate(keys)]
    eventually(lambda: has_no_lease(clients[LEARNER], tokens[0]))
    assert not takes_fast_path(clients["eu"], tokens[0] | EXPLAIN), "the order of the headers no longer shows the path"
    # These two learn of a write well after a majority has it.
    cluster.relay.shape(cluster.relay.links_of("ap") + cluster.relay.links_of(LEARNER), LinkShape(0.004))

    statuses = Counter[int]()
    for number, (name, token) in enumerate(zip(robots, tokens, strict=True)):
        origin = members[number % 4]
        others = [each for each in members if each != origin]
        others = others[number % 3 :] + others[: number % 3]  # Each region takes its turn to be asked first.
        for kind, repository in (("RoleBinding", PRIVATE), ("Robot", SHARED)):
            for other in others:
                if other == LEARNER:
                    retry_on_503(partial(pull, clients[other], token, repository)).raise_for_status()
                else:  # On a busy machine, a member that lags loses its lease for a while.
                    eventually(partial(takes_fast_path, clients[other], token, repository), seconds=240)
            call(cluster[origin], "DELETE", f"/resources/{kind}/{name}")
            statuses.update(pull(clients[other], token, repository).status_code for other in others)
    assert statuses == {401: 2 * 3 * tries}


@pytest.mark.slow
def test_every_region_shows_the_last_use_of_a_key(cluster: ProcessCluster, clients: Clients) -> None:
    credentials = create_robot(cluster["eu"], "used", "reader")

    def key_at(member: str) -> Any:
        return call(cluster[member], "GET", "/robots/used/keys")["items"][0]

    assert key_at("eu")["last_used"] is None
    log_in(clients["ap"], credentials)
    for member in ("eu", "us"):
        eventually(lambda: key_at(member)["last_used"])  # noqa: B023


@pytest.mark.slow
@pytest.mark.raft_only
def test_learner_without_a_lease_asks_the_leader_once_for_each_pull(cluster: ProcessCluster, clients: Clients) -> None:
    edge, credentials = clients[LEARNER], create_robot(cluster["eu"], "edge", "reader")
    token = log_in(edge, credentials)
    eventually(lambda: has_no_lease(edge, token))
    pull(edge, token, path=LAYER).raise_for_status()
    cluster.relay.shape(cluster.relay.links_of(LEARNER), LinkShape(0.1))
    for path in ("manifests/v1", LAYER, "tags/list"):
        explained = pull(edge, token | EXPLAIN, path=path).raise_for_status().headers["meridian-explained"]
        assert sum(int(ms) >= 200 for ms in re.findall(r"read-index-ms=(\d+)", explained)) == 1, (path, explained)


@pytest.mark.slow
def test_signing_key_rotation_under_load_fails_no_request(cluster: ProcessCluster, clients: Clients) -> None:
    credentials, stop, rounds = create_robot(cluster["eu"], "busy", "reader"), Event(), Counter[str]()
    first, key_ids = log_in(clients["eu"], credentials), set[str]()
    cluster.relay.shape(cluster.relay.links_of("ap"), LinkShape(0.02))

    def log_in_and_pull_everywhere(name: str) -> None:
        while not stop.is_set():
            token = bearer(request_token(clients[name], credentials))
            key_ids.add(token["authorization"].partition(".")[0])
            for other in reversed(VOTERS):
                assert [pull(clients[other], each).status_code for each in (token, first)] == [200, 200]
            rounds[name] += 1

    def has_progressed(before: Counter[str]) -> bool:
        return any(each.done() for each in loads) or all(rounds[name] >= before[name] + 2 for name in clients)

    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(log_in_and_pull_everywhere, name) for name in clients]
        try:
            for node in 2 * list(cluster.nodes.values()):
                call(node, "POST", "/auth/signing-keys")
                eventually(partial(has_progressed, rounds.copy()))
        finally:
            stop.set()
    assert [each.exception() for each in loads] == [None] * len(clients)
    assert len(key_ids) >= 8


@pytest.mark.slow
def test_gateways_of_a_node_share_a_rate_limit(cluster: ProcessCluster, clients: Clients) -> None:
    node = cluster["us"]
    token = log_in(clients["us"], create_robot(node, "limited", "reader"))
    spec = {"requests_per_second": 0.001, "burst": 10, "subjects": ["robot:limited"]}
    apply(node, {"kind": "RateLimit", "name": "ten", "spec": spec})
    with ExitStack() as stack:
        connections = []
        for other in node.pids_of("gateway"):  # While one gateway is stopped, only the other accepts connections.
            os.kill(other, signal.SIGSTOP)
            try:
                connections.append(stack.enter_context(node.client()))
                connections[-1].get("/").raise_for_status()
            finally:
                os.kill(other, signal.SIGCONT)
        responses = [pull(client, token) for _ in range(8) for client in connections]
    assert [each.status_code for each in responses] == [200] * 10 + [429] * 6
    assert int(responses[-1].headers["retry-after"]) > 0
    assert (pull(clients["us"], {}, PUBLIC).status_code, pull(clients["eu"], token).status_code) == (200, 200)


@pytest.mark.slow
def test_no_secret_reaches_the_files_of_a_node(cluster: ProcessCluster, clients: Clients) -> None:
    accounts = create_user(cluster["us"], "alice", "writer"), create_robot(cluster["ap"], "careful", "writer")
    secrets = ["a mistyped password", "PRIVATE KEY"]
    for credentials in accounts:
        assert request_token(clients["ap"], (credentials[0], secrets[0])).status_code == 401
        assert request_token(clients["ap"], credentials[::-1], "POST").status_code == 401  # The fields are swapped.
        issued = request_token(clients["eu"], credentials)
        form = {"grant_type": "refresh_token", "refresh_token": issued.json()["refresh_token"]}
        bearer(clients["us"].post("/token", data=form))
        basic = base64.b64encode(":".join(credentials).encode()).decode()
        for headers in (bearer(issued), {"authorization": f"Basic {basic}"}):
            started = clients["eu"].post(f"/v2/{PRIVATE}/blobs/uploads/", headers=headers).raise_for_status()
            upload = f"{httpx.URL(started.headers['location']).path}?digest={digest_of(b'forwarded')}"
            assert clients["us"].put(upload, content=b"forwarded", headers=headers).status_code == 201
            assert clients["ap"].delete(f"/v2/{PRIVATE}/manifests/v1", headers=headers).is_client_error
        secrets += [credentials[1], basic, *(issued.json()[name][-40:] for name in ("token", "refresh_token"))]
    personal = clients["eu"].post("/api/v1/tokens", json={"name": "laptop"}, auth=accounts[0]).raise_for_status()
    secrets.append(personal.json()["secret"])
    for node, client in zip(cluster.nodes.values(), clients.values(), strict=True):
        pull(client, log_in(client, ("alice", secrets[-1]))).raise_for_status()
        eventually(partial(files_with, node.data_dir / "audit", [f"key {personal.json()['id']}"]))
        assert files_with(node.directory, secrets) == {node.data_dir / "tls/member.pem"}
        searched = {"wal", "state"} if ENGINE == "raft" else {"state"}
        assert searched <= {each.parent.name for each in files_with(node.data_dir, ["careful"])}


def files_with(directory: Path, texts: Sequence[str]) -> set[Path]:
    """Return the files below a directory that contain any of the texts."""
    pattern = re.compile("|".join(map(re.escape, texts)).encode())
    return {each for each in directory.rglob("*") if each.is_file() and pattern.search(each.read_bytes())}


def assert_serves_robot_while_partitioned(client: httpx.Client, credentials: Credentials) -> None:
    for method in ("GET", "POST"):
        issued = request_token(client, credentials, method)
        responses = [issued, *(pull(client, bearer(issued), path=path) for path in ("manifests/v1", LAYER))]
        assert [(each.status_code, "meridian-stale" in each.headers) for each in responses] == [(200, True)] * 3
    assert client.post(f"/v2/{PRIVATE}/blobs/uploads/", headers=bearer(issued)).status_code == 503
    assert request_token(client, (credentials[0], "wrong")).status_code == 401
    assert pull(client, {}, path=LAYER).status_code == 401


@pytest.mark.slow
def test_partitioned_region_issues_tokens_and_serves_pulls(cluster: ProcessCluster, clients: Clients) -> None:
    node, ap, credentials = cluster["ap"], clients["ap"], create_robot(cluster["eu"], "remote", "writer")
    call(cluster["eu"], "POST", "/auth/signing-keys")  # The region has never signed with this key.
    token = log_in(clients["eu"], credentials)
    for repository in (PRIVATE, PUBLIC):
        pull(ap, token, repository, LAYER).raise_for_status()
    cluster.relay.cut(cluster.relay.links_of("ap"))
    try:
        eventually(lambda: "meridian-stale" in pull(ap, token).headers)
        assert_serves_robot_while_partitioned(ap, credentials)
        issued_there = log_in(ap, credentials)
        assert status_at(cluster["us"], issued_there) == 200

        node.kill()
        node.start()
        node.wait_for("gateway_serving", 2)
        eventually(lambda: "meridian-stale" in pull(ap, token).headers)
        assert_serves_robot_while_partitioned(ap, credentials)

        node.configure({"registry.max_staleness_seconds": 1})
        node.signal(signal.SIGHUP)
        node.wait_for("node_reloaded")
        with node.client() as ap:
            eventually(lambda: "max_staleness_seconds" in pull(ap, token).text)
            refused = [pull(ap, each, path=path) for each in (token, {}) for path in ("manifests/v1", LAYER)]
            assert [each.status_code for each in (*refused, request_token(ap, credentials))] == [503] * 5
            assert pull(ap, {}, PUBLIC, LAYER).status_code == 200
        deletion = meridian("delete", "Robot", "remote", cwd=cluster["eu"].directory)
        assert (deletion.returncode, "but ap has not confirmed it" in deletion.stderr) == (3, True), deletion
    finally:
        cluster.relay.heal()
    assert status_at(node, issued_there) == 401
    create_robot(cluster["eu"], "confirmed", "reader")
    succeeds(cluster["eu"].directory, "delete", "Robot", "confirmed")


def stored_signing_keys(node: NodeProcess) -> dict[str, SigningKey]:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return reader.read_blocking(read_keys)


@pytest.mark.slow
def test_forced_removal_keeps_sessions_and_a_restore_keeps_only_accounts(tmp_path: Path) -> None:
    with secured_cluster(tmp_path / "old", gateways=1, relayed=()) as old, old["eu"].client() as client:
        eu, us, ap = old.nodes.values()
        accounts = create_user(eu, "alice", "writer"), create_robot(eu, "ci", "writer")
        eventually(lambda: {key.member for key in stored_signing_keys(eu).values()} == {"", "eu", "us", "ap"})
        (shared_key,) = (key_id for key_id, key in stored_signing_keys(eu).items() if key.private)
        with ap.client() as removed_client:
            issued = [request_token(removed_client, each) for each in accounts]
        checkpoint = call(eu, "POST", "/audit/checkpoints")
        (tmp_path / "passphrase").write_text("secret")
        backup = (str(tmp_path / "backup"), f"--passphrase-file={tmp_path / 'passphrase'}")
        succeeds(eu.directory, "backup", "create", *backup)

        ap.kill()
        assert call(us, "POST", "/cluster/members/ap/removal", force=True)["removed"]
        eventually(lambda: shared_key not in stored_signing_keys(eu) | stored_signing_keys(us))
        assert [status_at(node, bearer(each)) for node in (eu, us) for each in issued] == [200] * 4
        form = {"grant_type": "refresh_token", "refresh_token": issued[0].json()["refresh_token"]}
        assert client.post("/token", data=form).status_code == 200
        assert [status_at(us, log_in(client, each)) for each in accounts] == [200, 200]

    with running_node(tmp_path / "new", gateways=1, settings=RBAC, start=False) as node, node.client() as client:
        succeeds(node.directory, "backup", "restore", *backup, "--resume-outbound")
        node.start_and_wait()
        assert [status_at(node, log_in(client, each), LAYER) for each in accounts] == [200, 200]
        assert [status_at(node, each) for each in (*map(bearer, issued), {})] == [401] * 3
        assert checkpoint in call(node, "GET", "/audit/checkpoints")["checkpoints"]
        assert call(node, "POST", "/audit/checkpoints")["cursor"] > checkpoint["cursor"]
        succeeds(node.directory, "audit", "verify")


@pytest.mark.slow
@pytest.mark.raft_only
def test_salvage_needs_no_login_to_list_a_lost_push_and_a_lost_revocation(tmp_path: Path) -> None:
    with secured_cluster(tmp_path, gateways=1, relayed=()) as cluster, cluster["eu"].client() as client:
        eu, us, ap = cluster.nodes.values()
        writer, revoked = (log_in(client, create_robot(eu, name, "writer")) for name in ("writer", "revoked"))
        ap.stop()
        us.freeze()
        shutil.copytree(us.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
        us.thaw()
        client.headers.update(writer)
        push_image(client, "lost")
        call(eu, "DELETE", "/resources/Robot/revoked")
        eu.kill()
        us.wipe()
        shutil.copytree(tmp_path / "copy", us.data_dir)
        Fingerprint(us.data_dir / "wal").renew({})  # A block-level rollback leaves no trace in the files.
        us.start()
        ap.start()
        wait_until_ready(us, ap)
        assert (status_at(ap, writer, "manifests/lost"), status_at(ap, revoked)) == (404, 200)

        output = succeeds(eu.directory, "admin", "salvage", f"--config={eu.config_file}")
        assert "team/app:lost" in output
        assert "Robot/revoked" in output
