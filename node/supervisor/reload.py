"""Decides what a reload (SIGHUP) does about each changed configuration key.

Every reload replaces the gateways and the maintenance process. The metadata server and the replicator are restarted
only for the keys that they read, because gateways have to wait for them, and because the replicator loses its SLO burn
rates and the uploads that it follows.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from node.config.schema import Config

NODE = frozenset({"node"})  # The key keeps its value until the whole node is restarted.
METADATA = frozenset({"metadata"})
REPLICATOR = frozenset({"replicator"})
NO_EXTRA = frozenset[str]()  # Only the supervisor, the gateways and the maintenance process read the key.

# What must be restarted when a key changes, in addition to the gateways and the maintenance process. Every key is
# listed, and a test fails if one is missing.
RESTARTS: Mapping[str, Mapping[str, frozenset[str]]] = {
    "node": {"region": NODE, "name": NODE, "data_dir": NODE, "runtime_dir": NODE, "gateways": NO_EXTRA},
    "listen": {
        "address": NODE,
        "admin": NODE,
        "raft": NODE,
        "peer_api": NODE,
        "allow_unauthenticated": NO_EXTRA,
        "allow_plaintext": NO_EXTRA,
        "allow_remote_admin": NO_EXTRA,
        "tls_certificate": NO_EXTRA,
        "tls_key": NO_EXTRA,
    },
    "http": {
        "external_url": NO_EXTRA,
        "trusted_proxies": NO_EXTRA,
        "forwarded_headers": NO_EXTRA,
        "proxy_protocol": NO_EXTRA,
        "cors_origins": NO_EXTRA,
        "console": NO_EXTRA,
    },
    "registry": {
        "delete_tags": NO_EXTRA,
        "delete_manifests": NO_EXTRA,
        "delete_blobs": NO_EXTRA,
        "sparse_indexes": NO_EXTRA,
        "max_staleness_seconds": NO_EXTRA,
    },
    "auth": {
        "mode": NODE,
        "token_seconds": NO_EXTRA,
        "session_seconds": NO_EXTRA,
        "initial_admin_password_file": NO_EXTRA,
    },
    "audit": {"enabled": NO_EXTRA, "max_bytes": NO_EXTRA, "max_age_seconds": NO_EXTRA, "otlp_endpoint": NO_EXTRA},
    "outbound": {
        "allowed_networks": NO_EXTRA,
        "allowed_networks_for_projects": NO_EXTRA,
        "allowed_hosts": NO_EXTRA,
        "allowed_hosts_for_projects": NO_EXTRA,
        "proxy": REPLICATOR,
        "no_proxy": REPLICATOR,
        "ca_file": REPLICATOR,
    },
    "limits": {
        "manifest_bytes": NO_EXTRA,
        "blob_bytes": NO_EXTRA,
        "url_bytes": NO_EXTRA,
        "header_bytes": NO_EXTRA,
        "header_count": NO_EXTRA,
        "connections": NO_EXTRA,
        "connections_per_client": NO_EXTRA,
        "uploads": NO_EXTRA,
        "uploads_per_client": NO_EXTRA,
        "upload_idle_seconds": NO_EXTRA,
        "header_seconds": NO_EXTRA,
        "idle_seconds": NO_EXTRA,
        "body_stall_seconds": NO_EXTRA,
        "page_size": NO_EXTRA,
        "manifest_cache_bytes": NO_EXTRA,
    },
    "storage": {
        "min_free_bytes": METADATA | REPLICATOR,
        "scrub_bytes_per_second": NO_EXTRA,
        "cache_max_bytes": REPLICATOR,
        "backup_destinations": NODE,
    },
    "s3": {
        "bucket": NODE,
        "endpoint": NODE,
        "region": REPLICATOR,
        "prefix": NODE,
        "credentials": REPLICATOR,
        "path_style": REPLICATOR,
        "part_bytes": REPLICATOR,
        "encryption": REPLICATOR,
        "kms_key": REPLICATOR,
        "redirects": NO_EXTRA,
        "public_endpoint": REPLICATOR,
        "cloudfront_key_id": REPLICATOR,
        "cloudfront_key": REPLICATOR,
    },
    "azure": {
        **dict.fromkeys(("container", "account", "endpoint", "prefix"), NODE),
        **dict.fromkeys(("credentials", "part_bytes"), REPLICATOR),
        "redirects": NO_EXTRA,
    },
    "gcs": {
        **dict.fromkeys(("bucket", "endpoint", "prefix"), NODE),
        **dict.fromkeys(("credentials", "part_bytes"), REPLICATOR),
        "redirects": NO_EXTRA,
    },
    "wal": {"segment_bytes": METADATA, "retain_bytes": METADATA},
    "cluster": dict.fromkeys(("address", "join", "token_file", "role", "congestion_control"), NODE),
    "etcd": dict.fromkeys(("endpoints", "prefix", "ca", "certificate", "key", "username", "password_file"), METADATA),
    "supervisor": {
        "drain_seconds": NO_EXTRA,
        "start_timeout_seconds": NO_EXTRA,
        "create_wait_seconds": NODE,
        "restart_backoff_min_seconds": NO_EXTRA,
        "restart_backoff_max_seconds": NO_EXTRA,
    },
    "telemetry": {
        "log_level": METADATA | REPLICATOR,
        "access_log": NO_EXTRA,
        "otlp_endpoint": REPLICATOR,
        "trace_ratio": NO_EXTRA,
    },
}


class ReloadPlan(msgspec.Struct, frozen=True):
    """The effect of one reload.

    `config` is the new configuration, except that the keys in `needs_node_restart` ("section.key") keep their current
    values. `restarts` names the processes to restart in addition to the gateways.
    """

    config: Config
    needs_node_restart: tuple[str, ...]
    restarts: frozenset[str]


def plan_reload(current: Config, new: Config) -> ReloadPlan:
    """Compare the running configuration with a newly loaded one, and return what the reload must do."""
    needs_node_restart = []
    learned = msgspec.structs.replace(new.cluster, id=current.cluster.id, members=current.cluster.members)
    new = msgspec.structs.replace(new, cluster=learned)
    restarts = {"maintenance"}
    if current.bucket:
        restarts |= REPLICATOR  # It reads the bucket's credentials only at start-up, and their file may have changed.
    for section, keys in RESTARTS.items():
        for key, affected in keys.items():
            value = getattr(getattr(current, section), key)
            if value == getattr(getattr(new, section), key):
                continue
            if affected == NODE:
                needs_node_restart.append(f"{section}.{key}")
                reverted = msgspec.structs.replace(getattr(new, section), **{key: value})
                new = msgspec.structs.replace(new, **{section: reverted})
            else:
                restarts |= affected
    return ReloadPlan(new, tuple(needs_node_restart), frozenset(restarts))
