"""The features of release 0.10 that change content. Each function sets one up, and returns its check."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import httpx
from standardwebhooks import Webhook

from chaos.harness import oci
from chaos.harness.images import digest_of
from tests.support.distribution.origin import get_manifest, is_stored, new_image, origin_at
from tests.support.distribution.servers import PASSWORD, USERNAME
from tests.support.lifecycle.receiver import SECRET, running_receiver
from tests.support.nodes import blobs_at
from tests.support.security import remote
from tests.support.security.images import Pushable, index_of, tag_attachment
from tests.support.security.signing import SigningKey
from tests.support.upgrade.deployment import FAR_FUTURE, Check, Deployment, Stage, eventually


def catalog(deployment: Deployment) -> Check:
    child = new_image()
    index = deployment.push("listed/app", "multi", index_of(child))

    def check() -> None:
        deployment.assert_served("listed/app", child.digest, child)
        (tag,) = deployment.call("GET", "/repositories/listed/app/tags")["items"]
        assert tag["digest"] == index.digest
        assert len(deployment.call("GET", "/search/repositories", text="listed")["items"]) == 1
        assert len(deployment.call("GET", "/images/listed/app/manifests/multi")["children"]) == 1

    return check


def history(deployment: Deployment) -> Check:
    deployment.apply("HistoryPolicy", "default", rollback_window_seconds=7200)
    deleted = {stage: deployment.push("history/app", stage) for stage in Stage}
    for image in deleted.values():
        deployment.send(oci.delete_manifest("history/app", image.digest))
    old_events = deployment.call("GET", "/events", repositories="history/**", after=0)["items"]
    assert old_events

    def check() -> None:
        assert deployment.stage not in deployment.tags("history/app")
        deployment.call("POST", "/rollbacks", repositories="history/app", tags=deployment.stage)
        deployment.assert_served("history/app", deployment.stage, deleted[deployment.stage])
        events = deployment.call("GET", "/events", repositories="history/**", after=0)["items"]
        assert events[: len(old_events)] == old_events

    return check


def retention(deployment: Deployment) -> Check:
    rules = {"keep_last": 1, "max_removed_percent": 100, "interval_seconds": 0}
    deployment.apply("RetentionPolicy", "builds", repositories=["builds/**"], **rules)
    images = {tag: new_image() for tag in ("pinned", "oldest", "newest")}  # This is not the order of the names.
    for stage in Stage:
        for tag, image in images.items():
            deployment.push(f"builds/{stage}", tag, image)
        deployment.apply("Pin", stage, repository=f"builds/{stage}", digest=images["pinned"].digest, expires=FAR_FUTURE)
    old_run = deployment.call("POST", "/retention/runs", confirm=True)
    leaked = {stage: deployment.push("leaked/app", stage) for stage in Stage}

    def undo(run_id: int, repository: str) -> None:
        assert deployment.tags(repository) == {"pinned", "newest"}
        deployment.call("POST", "/retention/undo", run=run_id, repositories=repository)
        deployment.assert_served(repository, "oldest", images["oldest"])

    def check() -> None:
        repository = f"builds/{deployment.stage}"
        undo(old_run["id"], repository)
        new_run = deployment.call("POST", "/retention/runs", repositories=repository, confirm=True)
        undo(new_run["id"], repository)

        purged = leaked[deployment.stage]
        deployment.call("POST", "/purges", digest=purged.digest)
        layer = digest_of(purged.blobs[1])
        for client in deployment.clients():
            assert oci.send(client, oci.get_blob("leaked/app", layer)).status_code == 404
        eventually(lambda: not any(layer in blobs_at(node) for node in deployment.nodes))

    return check


def rules(deployment: Deployment) -> Check:
    deployment.apply("ImmutabilityRule", "releases", repositories=["releases/**"], tags=["v*"])
    deployment.apply("TagNamingRule", "names", repositories=["releases/**"], deny=["latest"])
    deployment.apply("Quota", "small", repositories=["small/**"], max_tags=1, max_bytes=5000)
    deployment.push("releases/app", "v1")
    other = deployment.push("releases/app", "v2")
    small = deployment.push("small/app", "only")
    deployment.always_refuse(oci.put_manifest("releases/app", "v1", other.manifest), "ImmutabilityRule")
    deployment.always_refuse(oci.delete_manifest("releases/app", "v1"), "ImmutabilityRule")
    deployment.always_refuse(oci.put_manifest("releases/app", "latest", other.manifest), "TagNamingRule")
    deployment.always_refuse(oci.put_manifest("small/app", "second", small.manifest), "quota small")
    deployment.always_refuse(oci.post_blob("small/app", bytes(6000)), "quota small")

    def usage() -> tuple[int, int]:
        (quota,) = (item for item in deployment.call("GET", "/quotas")["items"] if item["name"] == "small")
        return quota["tags"], quota["size_bytes"]

    old_usage = usage()

    def check() -> None:
        deployment.push("releases/app", f"v-{deployment.stage}")
        assert usage() == old_usage
        temporary = deployment.push("small/app")
        assert usage() > old_usage
        deployment.send(oci.delete_manifest("small/app", temporary.digest))
        assert usage() == old_usage

    return check


def promotion(deployment: Deployment) -> Check:
    image = deployment.push("staging/app", "v1")
    signature = deployment.push("staging/app", image=tag_attachment(image, SigningKey().tag_signature(image.digest)))

    def check() -> None:
        target = f"promoted/{deployment.stage}"
        deployment.call("POST", "/promotions", images=[{"source": "staging/app:v1", "target": f"{target}:v1"}])
        deployment.assert_served(target, "v1", image)
        deployment.assert_served(target, signature.tag, signature)

    return check


def webhooks(deployment: Deployment) -> Check:
    receiver = deployment.stack.enter_context(running_receiver())
    selection = {"events": ["tag.set"], "repositories": ["team/**"]}  # This includes every push of the load.
    deployment.apply("Webhook", "deploy", url=receiver.url, secret=SECRET, authorization="Bearer hook", **selection)

    def check() -> None:
        deployment.push("team/app", deployment.stage)
        expected = {f"team/app:{tag}" for tag in deployment.tags("team/app")}
        eventually(lambda: expected <= set(receiver.subjects()))
        request = receiver.requests[-1]
        Webhook(SECRET).verify(request.body, request.headers)
        assert request.headers["authorization"] == "Bearer hook"

    return check


@contextmanager
def other_registry(deployment: Deployment, repository: str) -> Iterator[httpx.Client]:
    """Yield a client that has a token for one repository of the other registry."""
    with origin_at(deployment.other_registry) as origin:
        realm = origin.client.get("/v2/").headers["www-authenticate"].split('"')[1]
        scope = {"scope": f"repository:{repository}:pull,push"}
        token = origin.client.get(realm, params=scope, auth=(USERNAME, PASSWORD)).json()["token"]
        origin.client.headers["Authorization"] = f"Bearer {token}"
        yield origin.client


def upstreams(deployment: Deployment) -> Check:
    url = f"http://{deployment.other_registry}"
    deployment.apply("Upstream", "hub", url=url, prefix="hub", username=USERNAME, password=PASSWORD)

    def cache(tag: str) -> Pushable:
        image = new_image()
        with other_registry(deployment, "base/os") as client:
            remote.push(client, "base/os", image, tag)
        deployment.assert_served("hub/base/os", tag, image)
        with deployment.client() as client:
            eventually(lambda: is_stored(client, "hub/base/os", image.digest))
        return image

    old_image = cache("old")

    def check() -> None:
        assert all(is_stored(client, "hub/base/os", old_image.digest) for client in deployment.clients())
        deployment.assert_served("hub/base/os", "old", old_image)
        cache(deployment.stage)

    return check


def mirrors(deployment: Deployment) -> Check:
    url = f"http://{deployment.other_registry}"
    deployment.apply("Mirror", "copy", url=url, repositories=["mirrored/**"], username=USERNAME, password=PASSWORD)
    blocked = new_image()
    deployment.apply("AdmissionPolicy", "mirrored", repositories=["mirrored/**"], blocked_digests=[blocked.digest])
    deployment.push("mirrored/app", "blocked", blocked)

    def check() -> None:
        image = deployment.push("mirrored/app", "moving")
        with other_registry(deployment, "mirrored/app") as client:
            eventually(lambda: get_manifest(client, "mirrored/app", "moving").content == image.manifest)
            assert get_manifest(client, "mirrored/app", "blocked").status_code == 404

    return check


FEATURES = (catalog, history, retention, rules, promotion, webhooks, upstreams, mirrors)
