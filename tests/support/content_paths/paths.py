"""One function for each way in which content enters or leaves the repository `team/app`.

Each function prepares the site, calls `Site.restrict`, uses its path, and returns whether the content got through.
Destinations outside the registry are in the region `us`.
"""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import test_utils, web

from chaos.harness.client import upload_path
from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.scans import Job, JobKind
from node.config.schema import Config, NodeConfig, StorageConfig
from node.features.external.mirrors.controller import run_mirrors
from node.features.lifecycle.webhooks.controller import deliver_webhooks
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup.archive import BackupArchive, open_archive
from node.features.operations.backup.create import CreatedBackup, create_backup
from node.features.operations.backup.restore import restore_backup, restoring
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.source import BackupSource
from node.features.security.scanning.jobs import JobRun
from tests.support.console.client import Browser
from tests.support.content_paths.site import Site
from tests.support.lifecycle.receiver import SECRET, running_receiver
from tests.support.management import document
from tests.support.security.disguises import labeled
from tests.support.security.images import image_of
from tests.support.security.layers import layer, python_package
from tests.support.security.node import ScanningNode
from tests.support.waiting import until

APP = "team/app"
ELSEWHERE = "other/app"  # No restriction selects this repository.
LAYER = layer(python_package("flask", "1.0"))
IMAGE = image_of(LAYER, config=b'{"architecture":"riscv64","os":"linux"}')
PLATFORM = "linux/riscv64"  # Only the configuration blob has this.
CHART_LAYER = "application/vnd.cncf.helm.chart.content.v1.tar+gzip"
CHART_CONFIG = "application/vnd.cncf.helm.config.v1+json"
MANIFEST_URL = f"/v2/{APP}/manifests/v1"
BLOB_URL = f"/v2/{APP}/blobs/{digest_of(LAYER)}"

# Ways in


async def push_blob(site: Site) -> bool:
    await site.restrict()
    return (await site.send("POST", f"/v2/{APP}/blobs/uploads/?digest={digest_of(LAYER)}", LAYER)).is_success


async def finish_upload(site: Site) -> bool:
    node = site.node.admin.node
    url = upload_path(await node.client.patch(await node.start_upload(APP), content=LAYER))
    await site.restrict()
    return (await site.send("PUT", f"{url}?digest={digest_of(LAYER)}")).is_success


async def push_manifest(site: Site) -> bool:
    for blob in IMAGE.blobs:
        await site.node.admin.node.push_blob(APP, blob)
    await site.restrict()
    await site.send("PUT", MANIFEST_URL, IMAGE.manifest, IMAGE.media_type)
    return await site.has_tag(APP)


async def mount_into(site: Site) -> bool:
    return await _mount(site, ELSEWHERE, APP)


async def promote_into(site: Site) -> bool:
    return await _promote(site, ELSEWHERE, APP)


async def roll_back(site: Site) -> bool:
    await site.push(APP, IMAGE)
    (await site.node.admin.node.client.delete(f"/v2/{APP}/manifests/{IMAGE.digest}")).raise_for_status()
    await site.restrict()
    await site.call("POST", "/rollbacks", repositories=APP, tags="v2", to=IMAGE.digest)  # With v1, this is an undo.
    return await site.has_tag(APP, "v2")


async def undo_retention(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.push(APP, image_of(b"newer"), "v2")
    await site.node.admin.apply(document("RetentionPolicy", "last", {"repositories": [APP], "keep_last": 1}))
    run = await site.node.admin.post("/retention/runs", confirm=True)
    assert not await site.has_tag(APP)
    await site.restrict()
    await site.call("POST", "/retention/undo", run=run["id"])
    return await site.has_tag(APP)


async def rename_into(site: Site) -> bool:
    return await _rename(site, ELSEWHERE, APP)


async def rename_from(site: Site) -> bool:
    return await _rename(site, APP, ELSEWHERE)


async def _rename(site: Site, old: str, new: str) -> bool:
    await site.push(old, IMAGE)
    await site.restrict()
    await site.call("POST", f"/repository-renames/{old}", target=new)
    return await site.has_tag(new)


async def restore_repository(site: Site) -> bool:
    return await _undo_deletion(site, f"/repository-restores/{APP}")


async def restore_tags(site: Site) -> bool:
    return await _undo_deletion(site, "/tag-restores", tags=[{"repository": APP, "tag": "v1"}])


async def restore_image(site: Site) -> bool:
    await _undo_deletion(site, f"/image-restores/{APP}", digest=IMAGE.digest)
    return bool(await site.node.admin.items("/events", after=site.first_cursor, types="manifest.restored"))


async def _undo_deletion(site: Site, path: str, **fields: object) -> bool:
    await site.push(APP, IMAGE)
    await site.node.admin.post(f"/repository-deletions/{APP}")
    await site.restrict()
    await site.call("POST", path, **fields)
    return await site.has_tag(APP)


async def import_images(site: Site) -> bool:
    url = await _registry_with_image(site)
    await site.restrict()
    await site.command("image", "import", url)
    return await site.has_tag(APP)


async def restore(site: Site) -> bool:
    """Restore into the region `us`. A backup has its own rules, so it is taken after the restrictions."""
    await site.push(APP, IMAGE)
    await site.restrict()
    archive, created = await _back_up(site, "eu")
    site.node.audited.clear()
    node = NodeConfig(data_dir=str(site.directory / "restored"), region="us")
    config = Config(node=node, storage=StorageConfig(min_free_bytes=0))
    with restoring(config):
        await restore_backup(config, archive, created.manifest, lambda *_: None, kinds=KIND_CATALOG, allow_missing=True)
    return any(path.read_bytes() == LAYER for path in (config.data / "blobs").rglob("*") if path.is_file())


async def cache_image(site: Site) -> bool:
    await site.cache(await _registry_with_image(site))
    await site.restrict()
    if (await site.send("GET", MANIFEST_URL)).is_error:
        return False
    await site.send("GET", BLOB_URL)
    await until(lambda: site.has_tag(APP))
    return True


async def cache_blob(site: Site) -> bool:
    await site.cache(await _registry_with_image(site))
    await site.restrict()
    return (await site.send("GET", BLOB_URL)).content == LAYER


async def store_advisories(site: Site) -> bool:
    """Add to `meridian/advisories`, which the restrictions select too."""
    await site.restrict()
    return (await site.call("POST", "/advisories/parts", content="cGFydA==")).is_success


# Ways out


async def pull_manifest(site: Site) -> bool:
    return await _pull(site, "GET", MANIFEST_URL)


async def resolve_tag(site: Site) -> bool:
    return await _pull(site, "HEAD", MANIFEST_URL)


async def pull_blob(site: Site) -> bool:
    return await _pull(site, "GET", BLOB_URL)


async def fast_pull_manifest(site: Site) -> bool:
    return await _fast_pull(site, MANIFEST_URL)


async def fast_pull_blob(site: Site) -> bool:
    return await _fast_pull(site, BLOB_URL)


async def mount_from(site: Site) -> bool:
    return await _mount(site, APP, ELSEWHERE)


async def mount_without_source(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    return (await site.send("POST", f"/v2/{ELSEWHERE}/blobs/uploads/?mount={digest_of(LAYER)}")).status_code == 201


async def promote_from(site: Site) -> bool:
    return await _promote(site, APP, ELSEWHERE)


async def mirror(site: Site) -> bool:
    """Mirror without a region, so that the target's region is unknown."""
    target, url = await site.other_registry()
    await site.push(APP, IMAGE)
    await site.restrict()
    if not await site.configure("Mirror", url=url, repositories=[APP]):
        return False
    _start(site, "mirrors", run_mirrors)

    async def is_idle() -> bool:
        return [status["state"] for status in await site.node.admin.items("/mirrors")] == ["ok"]

    await until(is_idle)
    return (await target.node.client.get(BLOB_URL)).is_success


async def export(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    await site.command("image", "export", str(site.directory / "layout"), "--repository", APP)
    return (site.directory / "layout/blobs" / digest_of(LAYER).replace(":", "/")).exists()


async def back_up(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    archive, _ = await _back_up(site, "us")
    return (site.directory / "backup" / archive.object_name(Digest.parse(digest_of(LAYER)))).exists()


async def scan(site: Site) -> bool:
    await _run_job(site, JobKind.SCAN)
    return bool(await site.node.admin.items("/search/contents", package="flask"))


async def scan_externally(site: Site) -> bool:
    requests = []

    async def handle(request: web.BaseRequest) -> web.Response:
        requests.append(request.path)
        return web.Response(status=503)

    scanner = await site.stack.enter_async_context(test_utils.RawTestServer(handle))
    spec = {"url": str(scanner.make_url("/")), "registry_url": "https://registry.example", "repositories": [APP]}
    await site.node.admin.apply(document("ExternalScanner", "test", spec | {"region": "us"}))
    await _run_job(site, JobKind.EXTERNAL, "test")
    return bool(requests)


async def webhook(site: Site) -> bool:
    receiver = site.stack.enter_context(running_receiver())
    if not await site.configure("Webhook", url=receiver.url, events=["tag.set"], secret=SECRET):
        return False
    await site.push(APP, IMAGE)
    await site.restrict()
    _start(site, "webhooks", deliver_webhooks)
    await until(lambda: bool(receiver.requests))
    return PLATFORM.encode() in receiver.requests[0].body


async def describe_image(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    description = await site.call("GET", f"/images/{APP}/manifests/v1")
    report = await site.call("GET", f"/image-reports/{APP}", reference="v1")
    assert (PLATFORM in report.text) == (PLATFORM in description.text)
    return PLATFORM in description.text


async def read_readme(site: Site) -> bool:
    archive = layer({"app/README.md": b"The text of the README"})
    await site.push(APP, labeled(b"{}", [archive], CHART_LAYER, CHART_CONFIG))
    await site.restrict()
    return "The text of the README" in (await site.call("GET", f"/images/{APP}/documents/v1")).text


async def compare_images(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    return PLATFORM in (await site.call("GET", f"/comparisons/{APP}", reference="v1", old_reference="v1")).text


async def list_images(site: Site) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    return PLATFORM in (await site.call("GET", f"/repositories/{APP}/images")).text


async def console(site: Site) -> bool:
    await site.push(APP, IMAGE)
    browser = await Browser(site.node).log_in(site.robot)
    await site.restrict()
    return PLATFORM in (await browser.get(f"/ui/images/{APP}:v1")).text


async def _pull(site: Site, method: str, url: str) -> bool:
    await site.push(APP, IMAGE)
    await site.restrict()
    return (await site.node.client.request(method, url, auth=site.robot)).is_success


async def _fast_pull(site: Site, url: str) -> bool:
    await site.push(APP, IMAGE)
    reader = await site.node.robot("reader", "reader", "**")
    (await site.server.send_on_both_paths(url, reader)).raise_for_status()  # The fast path has now cached its lookup.
    await site.restrict()
    await site.send("GET", "/v2/")  # The fast path needs credentials that were verified before.
    slow_requests = site.server.app_requests
    response = await site.send("GET", url)
    assert response.is_error or site.server.app_requests == slow_requests, "the fast path was not used"
    await until(lambda: any(record.principal != "robot:reader" and record.repository for record in site.node.audited))
    return response.is_success


async def _mount(site: Site, source: str, target: str) -> bool:
    await site.push(source, IMAGE)
    await site.restrict()
    response = await site.send("POST", f"/v2/{target}/blobs/uploads/?mount={digest_of(LAYER)}&from={source}")
    return response.status_code == 201


async def _promote(site: Site, source: str, target: str) -> bool:
    await site.push(source, IMAGE)
    await site.restrict()
    await site.call("POST", "/promotions", images=[{"source": f"{source}:v1", "target": target}])
    return await site.has_tag(target)


async def _registry_with_image(site: Site) -> str:
    other, url = await site.other_registry()
    await ScanningNode(other).push(APP, IMAGE, "v1")
    return url


async def _back_up(site: Site, region: str) -> tuple[BackupArchive, CreatedBackup]:
    services = site.node.services
    source = BackupSource(
        services.config, services.state, site.node.admin.node.blobs, services.cluster, audit=services.audit
    )
    archive = await site.stack.enter_async_context(open_archive(str(site.directory / "backup"), "", create=True))
    return archive, await create_backup(
        source, archive, lambda *_: None, kinds=KIND_CATALOG, scope=BackupScope((region,))
    )


async def _run_job(site: Site, kind: JobKind, scanner: str = "") -> None:
    """Queue a job, and run it after the restrictions have been applied."""
    await site.push(APP, IMAGE)
    if (await site.call("POST", f"/scans/{APP}", reference="v1")).is_success:
        await site.restrict()
        job = Job(kind, RepositoryName(APP), Digest.parse(IMAGE.digest), scanner)
        await JobRun(site.context("scanner"), job).run(is_last_attempt=True)


def _start(site: Site, name: str, run: Any) -> None:
    """Run a controller, as a standalone node does, until the site is closed."""
    task = asyncio.create_task(run(site.context(name)))
    site.stack.push_async_callback(asyncio.wait, [task])
    site.stack.callback(task.cancel)
