"""Fails for a new route, operation, controller or use of the store until it has been classified.

If the new code reads or adds manifests or blobs, make it call `node.registry.checks`, and give it a row in
`tests.support.content_paths.table`. See docs/contributing/add-a-feature.md.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from node.features.loaded import CONTROLLERS, OPERATIONS
from tests.support.content_paths.table import WAYS
from tests.support.project.sources import python_files, short_lived_syntax_trees

pytestmark = pytest.mark.e2e

# The entry points that neither return nor add a manifest or a blob. They handle names, results, settings or deletions.
WITHOUT_CONTENT = """
    abort_migration anomalies apply_resources audit-checkpoints audit-event-export audit-expiry
    audit-file-export audit_chain audit_requests blob-report
    store-gc residency scrub get_cluster_settings configured_settings get_choices
    address call_back locate rejoin unblock_image
    check_outbound member-removal contacts blob_presence ca-rotation cancel_removal
    change_fault check_permission clear_fault create_checkpoint create_personal_token create_robot_key
    create_tokens delete_blob delete_image delete_manifest delete_personal_token delete_resource
    delete_robot_key delete_upload delete_user drain_region explain_replication_policy
    drill-timeout forwarded_drill_request get_drill_options get_drill_run list_drill_runs listener_certificate
    put_drill_progress start_drill stop_drill
    drill-report drill-schedule list_drill_schedules start_scheduled_drill
    external-users fault-expiry fault_state fetch_key first-admin gc get_admission get_advisory_status
    get_cluster_summary get_new_name get_project_totals get_traffic member_traffic
    get_base get_blob get_blob_safety get_ca get_catalog get_check get_cluster_replication get_cluster_status
    get_cluster_version get_drain get_gc_status get_health get_identity get_identity get_image get_inventory
    get_leases get_migration get_referrers get_removal get_replication get_replication_policy
    get_repository_rules get_resource get_root get_scan get_status get_tags get_token get_upload hashes
    history image-replicated inject_fault inspect leases list_all_resources list_anomalies
    list_audit_chain list_audit_records list_backup_schedules list_checkpoints list_drill_reports list_events
    get_drill_evidence record_backup_verifications
    list_faults list_kinds list_manifests list_mirrors list_personal_tokens list_pins list_providers
    list_quotas list_recent_events list_regions list_repositories list_resources list_retention_runs
    list_robot_keys list_tag_history list_tags list_upstreams list_users list_webhook_deliveries list_webhooks
    locate_images log_out member_health member_trust mirror_report move_leader pending_pulls pin_images
    plan_replication_policy plans post preview_admission preview_admission_draft preview_retention pull_stats
    pulls purge_digest put_resource quotas readiness recent_activity remove_feed remove_member
    remove_pin replace_member replication retention rotate_ca rotate_signing_key run_retention save_profiles
    scan-planner scan-summaries search_contents search_repositories search_tags set_password signing-key
    list_tag_details list_verdicts get_security_totals count_pulls recent_pulls list_packages check_pull check_member
    member-signing-key key-replacement removal-proof get_exposed_keys search_digests list_consumers member_consumers
    certificate-renewal hash-comparison key-uses key_uses list_external_scanners relay_inspection
    delete_join_token expiring-keys list_join_tokens list_key_warnings update_user
    delete_repository delete_tags list_deletions get_repository_description set_repository_description
    create_project delete_project get_project list_projects remove_project_member set_project_member update_project
    usage usage-history usage-metrics flush_usage list_usage get_project_usage list_project_pulls
    get_project_transfers list_blob_reads list_deleted_repositories
    start_authorization start_check start_device_login start_migration state-check store_key undrain_region
    update_member upgrade version delete_unknown_blobs get_unknown_blobs purge_blobs scan_store
    backup-report backup_destination check_backup_archive run_backup_schedule resume_outbound list_mirror_conflicts
    list_warmings preview_warming start_warming get_warming cancel_warming pulled_images store_room warming_progress
    list_files read_part write_part
    store-publisher write-intents commit_pending set_up_advisories get_scanners import_pull_times member_scanner
"""
# Members copy blobs to each other by digest. tests/node/multiregion crosses these entry points with residency rules.
BETWEEN_MEMBERS = """
    get_local_blob get_blob_batch get_upload_tail post_batch upload_mirrors fetches fetch_image blob-safety drain
    keep post_keep store-outages warming get_chunk_list
"""

# The code that reaches content, with the number of its uses by module, and the authorization that precedes them.
CONTENT_USES: dict[str, tuple[int, str]] = {
    "api/oci/blobs.py": (2, "Purpose.PULL, and Registry.open_local for members"),
    "api/peer/batches.py": (1, "Registry.open_local for members"),
    "api/peer/chunk_lists.py": (1, "Registry.open_local for members"),
    "api/oci/fast_path.py": (1, "ContentChecks.pullable_until"),
    "api/oci/manifests.py": (2, "Purpose.PULL, RESOLVE and PUSH_MANIFEST"),
    "api/oci/uploads.py": (5, "Purpose.PUSH_BLOB and MOUNT"),
    "features/operations/divergence/cli.py": (1, "opens the store for a salvage"),
    "cluster/this_member.py": (2, "needs a ReadGrant, or the residency check of a request to keep a blob"),
    "registry/durability/members.py": (1, "sends an upload to a member whose region may have it"),
    "features/security/advisories/api.py": (1, "Purpose.OWN_ARTIFACT"),
    "features/security/advisories/feeds.py": (2, "Purpose.OWN_ARTIFACT and SCAN"),
    "features/security/advisories/sync.py": (1, "Purpose.OWN_ARTIFACT"),
    "features/operations/backup/images.py": (1, "reads the files of a backup, which a client then pushes"),
    "features/operations/enrollment/new_node.py": (1, "opens the bucket to check its owner"),
    "features/operations/backup/restore.py": (2, "Purpose.RESTORE"),
    "features/operations/backup/source.py": (3, "Purpose.BACKUP"),
    "features/operations/backup/queries.py": (1, "verifies the files of a backup"),
    "features/operations/backup/verify.py": (1, "verifies the files of a backup"),
    "features/content/catalog/documents.py": (1, "Purpose.DESCRIPTION"),
    "features/content/catalog/images.py": (1, "Purpose.DESCRIPTION"),
    "features/content/catalog/queries.py": (1, "Purpose.DESCRIPTION"),
    "features/reports/diff.py": (1, "Purpose.DESCRIPTION"),
    "features/operations/divergence/salvage.py": (1, "exports from the files of a halted member"),
    "features/content/history/rollback.py": (1, "Purpose.ROLLBACK"),
    "features/security/admission/blocks/api.py": (1, "Purpose.ROLLBACK"),
    "features/external/mirrors/transfer.py": (2, "Purpose.MIRROR"),
    "features/lifecycle/promotion/plan.py": (1, "Purpose.PROMOTION"),
    "features/lifecycle/repositories/deletion.py": (1, "Purpose.ROLLBACK"),
    "features/lifecycle/repositories/rename.py": (1, "Purpose.RENAME"),
    "features/lifecycle/repositories/tags.py": (1, "only deletes tags"),
    "features/lifecycle/retention/api.py": (1, "Purpose.ROLLBACK"),
    "features/security/scanning/jobs.py": (6, "Purpose.SCAN and OWN_ARTIFACT"),
    "features/security/scanning/search/ids.py": (1, "Purpose.SCAN"),
    "registry/images/queries.py": (1, "reads manifests for verdicts and reports"),
    "features/external/upstreams/images.py": (2, "Purpose.CACHE_IMAGE"),
    "features/external/upstreams/transfer.py": (2, "Purpose.CACHE_IMAGE, CACHE_BLOB and MOUNT"),
    "features/external/upstreams/unstored.py": (2, "continues a pull"),
    "features/lifecycle/webhooks/payload.py": (1, "Purpose.WEBHOOK"),
    "features/lifecycle/webhooks/queries.py": (1, "Purpose.WEBHOOK"),
    "gateway/cluster_wiring.py": (1, "opens the stores at start-up"),
    "gateway/process.py": (2, "opens the stores at start-up"),
    "maintenance/process.py": (1, "opens the stores at start-up"),
    "features/placement/scrub/scrub.py": (2, "verifies files within the store"),
    "registry/artifacts.py": (4, "Purpose.OWN_ARTIFACT"),
    "registry/blob_access.py": (2, "continues Registry.open_blob and redirect_url"),
    "registry/integrity/verifier.py": (1, "verifies files within the store"),
    "registry/checks.py": (1, "creates the ReadGrant"),
    "registry/fast_pull.py": (1, "ContentChecks.pullable_until"),
    "registry/intents/holder.py": (1, "continues an upload or a mount"),
    "registry/intents/pending.py": (1, "continues an upload or a mount"),
    "registry/manifest_push.py": (1, "continues a push"),
    "registry/mounts.py": (2, "Purpose.MOUNT"),
    "registry/remote/reader.py": (1, "continues Registry.open_blob"),
    "registry/service.py": (6, "needs a ReadGrant, or its callers are listed here"),
    "registry/uploads.py": (1, "continues a push"),
}
# These packages implement the stores, or move blobs between members, or are clients of the OCI API.
BELOW_THE_CHECKS = ("storage/", "replicator/", "features/external/client/")

_ADDING_COMMANDS = (
    "RecordBlobs|PutManifest|RecordPendingBlobs|MountBlob\\w*|PromoteImages|MoveTags|RestoreImages"
    "|RenameRepository|RestoreRepository"
)
_CONTENT_CALL = re.compile(
    rf"(\w+\.)?({_ADDING_COMMANDS}|ReadGrant|open_store|open_uploads|UploadTails|FilesystemStore(\.at)?|BucketStore)"
    r"|.*(blobs|store)\.(open|path|adopt)|.*uploads\.(begin|push|append|finish)|.*(txn|registry)\.manifest"
    r"|.*_access\.open\w*"
)
_CONTENT_METHOD = re.compile(
    "read_blob|stream_blob|open_blob|open_local|open_if_cached|mount_blob|push_manifest|put_blob|put_artifact"
)
_MANIFEST_QUERY = re.compile(r"SELECT .*\bbytes\b.* contents\b", re.DOTALL)


@pytest.fixture(scope="module", autouse=True)
def syntax_trees() -> Iterator[None]:
    with short_lived_syntax_trees():
        yield


def modules() -> dict[str, ast.Module]:
    return {source.name.removeprefix("node/"): source.tree for source in python_files() if source.package == "node"}


def handlers(module: ast.Module) -> Iterator[str]:
    """Yield the names of the handlers of a module's HTTP routes and calls between members."""
    for item in ast.walk(module):
        if isinstance(item, ast.Call) and ast.unparse(item.func).rpartition(".")[2] == "Endpoint":
            yield re.findall(r"\w+", ast.unparse(item))[-1]
        elif isinstance(item, ast.AsyncFunctionDef) and "peer_call(" in "".join(map(ast.unparse, item.decorator_list)):
            yield item.name


def entry_points() -> list[str]:
    names = [name for module in modules().values() for name in set(handlers(module))]
    return names + [operation.name for operation in OPERATIONS] + [controller.name for controller in CONTROLLERS]


def uses_content(item: ast.AST) -> bool:
    match item:
        case ast.Call(func=function):
            return bool(_CONTENT_CALL.fullmatch(ast.unparse(function)))
        case ast.Attribute(attr=name, value=owner):
            is_private_store = name in ("_blobs", "_store") and ast.unparse(owner) != "self"
            return is_private_store or bool(_CONTENT_METHOD.fullmatch(name))
        case ast.Constant(value=str(text)):
            return bool(_MANIFEST_QUERY.search(text))
    return False


def content_uses() -> dict[str, int]:
    checked = {name: module for name, module in modules().items() if not name.startswith(BELOW_THE_CHECKS)}
    return dict(Counter(name for name, module in checked.items() for item in ast.walk(module) if uses_content(item)))


def test_every_entry_point_is_classified() -> None:
    in_table = {name for way in WAYS for name in way.entry_points.split()}
    classified = Counter([*in_table, *WITHOUT_CONTENT.split(), *BETWEEN_MEMBERS.split()])
    found = Counter(entry_points())
    assert not found - classified, __doc__
    assert not classified - found, "these entry points no longer exist"


def test_every_use_of_content_is_classified() -> None:
    assert content_uses() == {name: count for name, (count, _) in CONTENT_USES.items()}, __doc__


@pytest.mark.parametrize(
    "code",
    [
        "await services.this_member.read_blob(grant, 100)",
        "files = services.registry._blobs",
        "await open_store(config, identity, stack)",
        "await store.open(digest)",
        "ReadGrant(repository, digest, '')",
        "await context.propose_or_raise(commands.PutManifest(repository))",
        "txn.manifest(repository, digest)",
        "txn.query('SELECT c.bytes FROM contents c')",
    ],
)
def test_new_use_of_content_is_noticed(code: str) -> None:
    assert any(map(uses_content, ast.walk(ast.parse(code))))
