"""Tests that applying commands counts the usage of projects, and enforces their limits."""

import pytest

from consensus.model import project_limits
from consensus.model.names import RepositoryName
from consensus.model.rules import SETTINGS_KIND, Violation
from consensus.state.apply import manifests
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import BlobDescriptor, DeleteBlob, MountBlob, RecordBlobs
from consensus.state.commands.images import PromoteImages, Promotion, RestoreImages
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests, MoveTags, StageContent, TagMove
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from consensus.state.read.rules import quotas
from tests.support.consensus.images import ImageNode, digest, manifest, resource, steps
from tests.support.consensus.state_node import STORES, V1

APP = RepositoryName("team/app")
NEW = RepositoryName("team/new")
ADDITIONS: dict[str, Command] = {
    "mount": MountBlob(NEW, digest("layer"), APP),
    "manifest": manifest("new", into=APP.value),
    "promotion": PromoteImages((Promotion(APP, digest("a"), NEW, ()),), 0),
    "rollback": MoveTags((TagMove(APP, V1, digest("a"), digest("old")),), "rollback"),
    "restore": RestoreImages(APP, steps("old"), "undo"),
}


def fill(images: ImageNode) -> None:
    images.run(manifest("a", "v1", into=APP.value, blobs=["layer"]), manifest("old", "v0", into=APP.value))
    images.run(manifest("index", into=APP.value, children=["a"]), manifest("signature", into=APP.value, subject="a"))
    images.run(DeleteManifest(APP, digest("old")))


@pytest.mark.parametrize("way", ADDITIONS)
def test_required_project_is_enforced_in_the_order_of_the_log(images: ImageNode, way: str) -> None:
    fill(images)
    images.run(resource(SETTINGS_KIND, "default", require_project=True))
    violation = images.refuse(ADDITIONS[way]).violation
    assert violation is not None
    assert (violation.kind, violation.rule) == ("project", "team")
    images.run(resource("Project", "team", public=False), ADDITIONS[way])


def test_advisories_need_no_project(images: ImageNode) -> None:
    images.run(resource(SETTINGS_KIND, "default", require_project=True, default_quota={"max_bytes": 0}))
    images.run(manifest("feed", "v1", into=project_limits.ADVISORY_REPOSITORY, blobs=["part"]))
    assert images.refuse(manifest("feed", into="meridian/other")).violation


def test_refused_blob_is_recorded_for_garbage_collection_but_in_no_repository(images: ImageNode) -> None:
    images.run(resource(SETTINGS_KIND, "default", default_quota={"max_repositories": 0}))
    result = images.propose(RecordBlobs(APP, STORES[0], (BlobDescriptor(digest("layer"), 5),)))
    assert result.violation == Violation("repositories", "team", usage=0, needed=1, limit=0)
    counts = "SELECT (SELECT count(*) FROM blob_locations), (SELECT count(*) FROM links), count(*) FROM repositories"
    assert images.connection.execute(counts).fetchone() == (1, 0, 0)


def test_scan_results_count_once_and_until_their_image_is_gone(images: ImageNode) -> None:
    images.run(manifest("a", into=APP.value, blobs=["layer"]))
    before = quotas.usage(images.connection, "team").metadata_bytes
    job = Job(JobKind.SCAN, APP, digest("a"))
    for _ in range(2):
        images.run(AssignJobs(((job, ""),), JobPriority.PUSH), FinishJob(job, bytes(1000), ("pkg:pypi/a@1",)))
    assert quotas.usage(images.connection, "team").metadata_bytes == before + 1064

    images.run(DeleteManifest(APP, digest("a")), ExpireManifests(10**6, 0), DeleteBlob(APP, digest("layer")))
    assert quotas.usage(images.connection, "team") == quotas.Usage(metadata_bytes=640, deleted_bytes=100)


def test_staged_parts_displace_only_those_of_the_largest_project(
    images: ImageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifests, "MAX_STAGED_PARTS", 4)
    images.run(StageContent(RepositoryName("quiet/app"), digest("a"), 0, 2, b"a"))
    images.run(*(StageContent(RepositoryName(f"team/{number}"), digest("b"), 0, 2, b"b") for number in range(9)))
    staged = [name for (name,) in images.connection.execute("SELECT repository FROM staged ORDER BY entry")]
    assert staged == ["quiet/app", "team/6", "team/7", "team/8"]
