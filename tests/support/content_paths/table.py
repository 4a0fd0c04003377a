"""The table of all ways in and out, with the outcome of each check.

docs/contributing/internals/content-checks.md shows it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from tests.support.content_paths import paths
from tests.support.content_paths.site import Site

CHECKS = ("access", "admission", "region", "destination", "quota")

R = "refused"  # The content does not get through, and the audit files record the denial.
S = "skipped"  # The content is left out of a larger result, without a denial.
P = "passes"


class Way(NamedTuple):
    """A way in or out.

    Attributes:
        outcomes: The outcome when each of CHECKS forbids `team/app`.
        record: The type of the audit record or event that `team/app` gets when nothing forbids it, or "" for none.
        entry_points: The names of its route handlers, operations and controllers, separated by spaces.
    """

    name: str
    use: Callable[[Site], Awaitable[bool]]
    outcomes: tuple[str, str, str, str, str]
    record: str
    entry_points: str = ""


WAYS = (
    Way("Push a blob", paths.push_blob, (R, P, R, P, R), "blob.pushed", "post_upload"),
    Way("Continue an upload", paths.finish_upload, (R, P, R, P, R), "blob.pushed", "patch_upload put_upload"),
    Way("Push a manifest", paths.push_manifest, (R, P, P, P, R), "manifest.pushed", "put_manifest"),
    Way("Mount into", paths.mount_into, (R, P, P, P, R), "blob.pushed", "post_upload"),
    Way("Promote into", paths.promote_into, (R, R, P, P, R), "tag.set", "promote_images"),
    Way("Roll back", paths.roll_back, (R, P, P, P, R), "manifest.restored", "roll_back_tags block_image"),
    Way("Undo retention", paths.undo_retention, (S, P, P, P, P), "manifest.restored", "undo_retention_run"),
    Way("Rename into", paths.rename_into, (R, P, P, P, R), "repository.renamed", "rename_repository"),
    Way("Restore a repository", paths.restore_repository, (R, P, P, P, P), "manifest.restored", "restore_repository"),
    Way("Restore tags", paths.restore_tags, (R, P, P, P, P), "manifest.restored", "restore_tags"),
    Way("Restore an image", paths.restore_image, (R, P, P, P, P), "manifest.restored", "restore_image"),
    Way("Import", paths.import_images, (R, P, R, P, R), "manifest.pushed"),
    Way("Restore", paths.restore, (P, P, S, S, P), ""),
    Way("Cache an image", paths.cache_image, (R, R, R, P, R), "manifest.pushed", "upstream_job"),
    Way("Cache a blob", paths.cache_blob, (R, P, R, P, R), "blob.pushed", "upstream_job upstream_job_batch"),
    Way(
        "Store advisories",
        paths.store_advisories,
        (R, P, R, P, R),
        "",
        "upload_feed_part publish_feeds advisory-sources",
    ),
    Way("Pull a manifest", paths.pull_manifest, (R, R, R, P, P), "manifest.pulled", "get_manifest"),
    Way("Pull a manifest, fast path", paths.fast_pull_manifest, (R, R, R, P, P), "manifest.pulled"),
    Way("Resolve a tag", paths.resolve_tag, (R, R, P, P, P), "manifest.pulled", "get_manifest"),
    Way("Pull a blob", paths.pull_blob, (R, P, R, P, P), "blob.pulled", "get_blob"),
    Way("Pull a blob, fast path", paths.fast_pull_blob, (R, P, R, P, P), "blob.pulled"),
    Way("Mount from", paths.mount_from, (R, P, R, R, P), "blob.mounted", "post_upload"),
    Way("Mount without a source", paths.mount_without_source, (R, P, S, S, P), "blob.mounted", "post_upload"),
    Way("Promote from", paths.promote_from, (R, R, R, R, P), "manifest.pulled", "promote_images"),
    Way("Rename from", paths.rename_from, (R, P, R, R, P), "repository.renamed", "rename_repository"),
    Way("Mirror", paths.mirror, (R, R, R, R, P), "content.read", "mirrors"),
    Way("Export", paths.export, (R, R, R, P, P), "blob.pulled"),
    Way("Back up", paths.back_up, (P, P, R, R, P), "content.read", "backup"),
    Way("Scan", paths.scan, (R, P, S, P, P), "scan.cataloged", "request_scan scanner advisory-matching"),
    Way("Scan externally", paths.scan_externally, (R, P, S, R, P), "content.read", "request_scan scanner"),
    Way("Webhook", paths.webhook, (R, P, S, P, P), "content.read", "webhooks send_webhook_test replay_webhook"),
    Way("Describe an image", paths.describe_image, (R, P, S, P, P), "content.read", "describe_image get_image_report"),
    Way("Read a README", paths.read_readme, (R, P, S, P, P), "content.read", "get_image_documents"),
    Way("Compare images", paths.compare_images, (R, P, S, P, P), "content.read", "compare_images"),
    Way("List images", paths.list_images, (R, P, S, P, P), "content.read", "list_images"),
    Way("Console", paths.console, (R, P, S, P, P), "content.read"),
)
