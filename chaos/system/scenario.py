"""The members, projects and rules of a run. The time limits are short, so that the stored data stays bounded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

Json = dict[str, Any]

MEMBERS = ("eu-1", "eu-2", "us-1", "us-2", "ap-1")
BUCKET_MEMBERS = ("us-1", "us-2")  # These share a bucket. The others store their blobs on disk.
LONG_LIVED_MEMBERS = ("eu-1", "us-1")  # No fault restarts their processes, so a leak in them accumulates.
USUAL_LEADER = "eu-1"
DENIED_REGION = "ap"  # The residency rule of VAULT denies it, and the backups count as stored in it.
REGULAR_BACKUPS = "regular"  # The name of a schedule, and of its directory.
DENIED_BACKUPS = "denied"
BACKUP_PASSPHRASE = "the passphrase of a test run"  # noqa: S105

# Each project has a robot of the same name. GUEST is a robot whose access to BASE is granted and revoked.
PROJECTS = ("shop", "tools", "vault", "batch")
ADMIN = "operator"
GUEST = "guest"

APP = "shop/app"  # Clients contend for its tags, and it is mirrored.
STAGING = "shop/staging"
PRODUCTION = "shop/production"  # It admits only signed images, and is mirrored.
BASE = "shop/base"
HELD = "shop/held"  # Its image is blocked and unblocked.
RENAMED = ("tools/app", "tools/a", "tools/b", "tools/c")  # The first is renamed to each of the others in turn.
WEIGHTS = "tools/weights"  # Its layers are large and similar, and every region copies them.
VAULT = "vault/data"
BATCH = "batch/jobs"  # Its project sends bursts, exceeds its quota, and has a webhook that always fails.
CACHE = "cache/library"
REPOSITORIES = (APP, STAGING, PRODUCTION, BASE, HELD, *RENAMED, WEIGHTS, VAULT, BATCH, CACHE)
CANARY = "meridian-drill/canary"  # A drill checks its own pushes, so the model leaves them out.

FIXED_TAG = "v1"  # This tag never moves. Retention keeps it for a week, which is less than a clock jump.
BUILD_PREFIX = "ci-"
KEEP_LAST = 3
ROLLBACK_SECONDS = 5
GC_GRACE_SECONDS = 10
MAX_STALE_SECONDS = 25

# The rules that change during a run, with their two values.
GUEST_RULE = "RoleBinding/guest"
HOLD_RULE = "AdmissionPolicy/hold"
QUOTA_RULE = "Quota/batch"
RULE_VALUES = {GUEST_RULE: ("allow", "deny"), HOLD_RULE: ("allow", "deny"), QUOTA_RULE: ("3", "2")}


def region_of(member: str) -> str:
    """Return the region of a member."""
    return member.partition("-")[0]


def project_of(repository: str) -> str:
    """Return the project of a repository."""
    return repository.partition("/")[0]


def resource(kind: str, name: str, **spec: Any) -> Json:
    """Return the document of a resource."""
    return {"kind": kind, "name": name, "spec": spec}


def changing_rule(rule: str, value: str, held_digest: str) -> Json:
    """Return the document that gives a rule one of its RULE_VALUES."""
    kind, _, name = rule.partition("/")
    if rule == QUOTA_RULE:
        return resource(kind, name, max_tags=int(value))
    if rule == GUEST_RULE:
        repository = BASE if value == "allow" else "shop/unused"
        return resource(kind, name, subjects=[f"robot:{GUEST}"], role="reader", repositories=[repository])
    digest = held_digest if value == "deny" else "sha256:" + 64 * "0"
    return resource(kind, name, repositories=[HELD], blocked_digests=[digest])


def lifecycle_rules(public_key: str, *, durable: bool) -> list[Json]:
    """Return the rules that stay the same. A durability rule delays garbage collection by more than a minute."""
    every_repository = {"repositories": ["**"], "interval": "5s", "max_removed_percent": 100}
    builds = {"tags": [f"{BUILD_PREFIX}*"], "keep_last": KEEP_LAST, "remove_untagged_after": f"{ROLLBACK_SECONDS}s"}
    rules = [
        resource(
            "ClusterSettings",
            "default",
            default_copies=2,
            gc_grace=f"{GC_GRACE_SECONDS}s",
            history={"rollback_window": f"{ROLLBACK_SECONDS}s", "event_retention": "5m"},
        ),
        resource("RetentionPolicy", "builds", **builds, **every_repository),
        resource("RetentionPolicy", "age", tags=[FIXED_TAG], keep_younger_than="7d", **every_repository),
        resource("ResidencyRule", "vault", repositories=["vault/**"], denied_regions=[DENIED_REGION]),
        resource("ReplicationRule", "base", repositories=[BASE, WEIGHTS], regions=["eu", "us", "ap"]),
        resource(
            "AdmissionPolicy", "signed", repositories=[PRODUCTION], require_signature={"public_keys": [public_key]}
        ),
    ]
    if durable:
        rules.append(resource("DurabilityRule", "app", repositories=[APP], copies=2, wait_on_push=True, deadline="5s"))
    return rules


def integrations(url: str) -> list[Json]:
    """Return the resources that connect the cluster to the `ExternalSystems` at `url`."""
    mirrored = [APP, PRODUCTION, VAULT]
    return [
        resource("Upstream", "cache", url=url, prefix="cache", tag_ttl="2s", regions=["us"]),
        resource("Mirror", "copy", url=url, repositories=mirrored, delete_tags=True),
        resource("Webhook", "all", url=f"{url}/hooks/all", events=["tag.*"], max_backoff="1s"),
        resource("Webhook", "own", url=f"{url}/hooks/vault", events=["tag.*"]) | {"project": "vault"},
        resource("Webhook", "own", url=f"{url}/broken", events=["tag.*"]) | {"project": "batch"},
    ]


def backup_schedule(backups: Path, interval_seconds: int = 60) -> Json:
    """Return the schedule whose backups must succeed. Any change to it starts a backup."""
    spec = {"interval": f"{interval_seconds}s", "passphrase": BACKUP_PASSPHRASE, "except_repositories": [VAULT, CANARY]}
    return _schedule(backups, REGULAR_BACKUPS, spec)


def denied_backup_schedule(backups: Path) -> Json:
    """Return a schedule from which only the residency rule keeps VAULT. Its files are named after their blobs."""
    return _schedule(
        backups, DENIED_BACKUPS, {"interval": "60s", "without_secrets": True, "except_repositories": [CANARY]}
    )


def _schedule(backups: Path, name: str, spec: Json) -> Json:
    return resource("BackupSchedule", name, destination=str(backups / name), keep=2, region=DENIED_REGION, **spec)
