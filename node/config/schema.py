"""The sections and keys of the configuration file.

The descriptions here are the reference documentation. `meridian config check` and `meridian config init` print them,
and the documentation site is generated from them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from consensus.model.members import MAX_MEMBERS, JoinRole
from node.config.addresses import HOST, MEMBER_ADDRESS, peer_api_addresses, raft_addresses
from node.config.buckets import AzureConfig, BucketConfig, GcsConfig
from node.config.buckets import S3Config as S3Config  # noqa: PLC0414
from node.config.capacity import usable_cpus
from node.config.etcd import EtcdConfig
from node.config.outbound import OutboundConfig as OutboundConfig  # noqa: PLC0414
from node.config.section import ConfigSection as ConfigSection  # noqa: PLC0414

HostPort = Annotated[str, Meta(pattern=r"^(\[[0-9a-fA-F:]+\]|[0-9A-Za-z.-]+):[0-9]{1,5}\Z")]
_URL = r"^(https?://[^\s]+)?\Z"
_ORIGIN = r"https?://(\[[0-9a-f:]+\]|[a-z0-9._-]+)(:[0-9]{1,5})?"
Positive = Annotated[int, Meta(ge=1)]
Seconds = Annotated[float, Meta(gt=0, le=31_536_000)]
MAX_SESSION_SECONDS = 90 * 86400
MIN_PASSWORD_CHARACTERS = 12
MAX_PASSWORD_CHARACTERS = 1024


class NodeConfig(ConfigSection, frozen=True):
    """The node's name, region and directories."""

    region: Annotated[
        str,
        Meta(pattern=r"^[a-z][a-z0-9-]{0,31}\Z"),
        Meta(description="The name of the region that this node belongs to."),
    ] = "local"
    name: Annotated[
        str,
        Meta(pattern=r"^[a-z0-9][a-z0-9.-]{0,62}\Z"),
        Meta(description="The name of this node, which must be unique in its cluster."),
    ] = "node-1"
    data_dir: Annotated[
        str,
        Meta(min_length=1),
        Meta(description="The directory in which this node stores its identity, log, metadata and local blobs."),
    ] = "./data"
    runtime_dir: Annotated[
        str,
        Meta(
            description="The directory for the node's Unix sockets and metric files. If empty, <data_dir>/run is "
            "used, or a directory under /tmp if that path is too long for a socket."
        ),
    ] = ""
    gateways: Annotated[
        int,
        Meta(ge=0, le=256),
        Meta(
            description="The number of gateway processes that serve HTTP requests. 0 starts one per CPU, within the "
            "CPU quota of the node's container or systemd unit."
        ),
    ] = 0

    @property
    def gateway_count(self) -> int:
        """The number of gateways that the node runs."""
        return self.gateways or usable_cpus()


class ListenConfig(ConfigSection, frozen=True):
    """The listen addresses (host:port), and TLS for the registry address."""

    address: Annotated[HostPort, Meta(description="The address on which clients reach the registry.")] = (
        "127.0.0.1:5000"
    )
    admin: Annotated[
        HostPort,
        Meta(description="The read-only address that serves /livez, /readyz, /status and /metrics."),
    ] = "127.0.0.1:5100"
    raft: Annotated[
        HostPort,
        Meta(
            description="The address on which a member accepts Raft connections. By default, it has the port of "
            "cluster.address."
        ),
    ] = "0.0.0.0:5200"
    peer_api: Annotated[
        HostPort,
        Meta(
            description="The address of the peer API, which carries blobs. By default, it has the port of "
            "cluster.address."
        ),
    ] = "0.0.0.0:5300"
    allow_unauthenticated: Annotated[
        bool,
        Meta(
            description="Whether the registry and admin listeners may use non-loopback addresses when auth.mode is "
            '"none". Any client that can reach the node can then push and delete images. The management API still '
            "serves only local clients."
        ),
    ] = False
    allow_plaintext: Annotated[
        bool,
        Meta(
            description='Whether listen.address may be a non-loopback address without TLS when auth.mode is "rbac". '
            "Set it only if a proxy terminates TLS, because passwords and tokens are otherwise sent in the clear."
        ),
    ] = False
    allow_remote_admin: Annotated[
        bool,
        Meta(description="Whether listen.admin, which has no authentication or TLS, may be a non-loopback address."),
    ] = False
    tls_certificate: Annotated[
        str,
        Meta(
            description="The path of a PEM file with the registry's TLS certificate, followed by its chain. If empty, "
            "the registry serves plain HTTP."
        ),
    ] = ""
    tls_key: Annotated[
        str, Meta(description="The path of a PEM file with the unencrypted private key for listen.tls_certificate.")
    ] = ""


class HttpConfig(ConfigSection, frozen=True):
    """Load balancers and reverse proxies in front of the registry address, and access from web pages."""

    external_url: Annotated[
        str,
        Meta(
            pattern=rf"^({_ORIGIN}/?)?\Z",
            title="an http or https URL in lower case and without a path, such as https://registry.example.com",
        ),
        Meta(
            description="The URL at which clients reach the registry. Upload URLs start with it. If empty, they use "
            "the scheme and host of each request."
        ),
    ] = ""
    trusted_proxies: Annotated[
        tuple[str, ...],
        Meta(max_length=256, title="IP addresses or networks, such as 10.0.0.0/8"),
        Meta(
            description="The proxies that may report the address, scheme and host of their clients. Such reports from "
            "any other address are ignored. Without authentication, the management API does not serve them."
        ),
    ] = ()
    forwarded_headers: Annotated[
        Literal["x-forwarded", "forwarded"],
        Meta(
            description="The headers that the trusted proxies set: X-Forwarded-For, -Proto, -Host and -Port, or "
            "Forwarded (RFC 7239). The others are ignored, because clients can set them."
        ),
    ] = "x-forwarded"
    proxy_protocol: Annotated[
        bool,
        Meta(description="Whether trusted proxies may start a connection with a PROXY protocol header (v1 or v2)."),
    ] = False
    cors_origins: Annotated[
        tuple[Annotated[str, Meta(pattern=rf"^(\*|{_ORIGIN})\Z")], ...],
        Meta(max_length=256, title="origins without a trailing slash, such as https://ui.example.com, or *"),
        Meta(
            description="The origins of the web pages that may use the OCI API from a browser (CORS). They can do "
            "everything that their visitors can. Pages from other origins cannot read responses."
        ),
    ] = ()
    console: Annotated[bool, Meta(description="Whether to serve the web console at /ui/.")] = True


class RegistryConfig(ConfigSection, frozen=True):
    """The operations that the registry allows."""

    delete_tags: Annotated[
        bool, Meta(description="Whether clients can delete tags. If false, such requests get HTTP 405.")
    ] = True
    delete_manifests: Annotated[
        bool, Meta(description="Whether clients can delete manifests. If false, such requests get HTTP 405.")
    ] = True
    delete_blobs: Annotated[
        bool, Meta(description="Whether clients can delete blobs. If false, such requests get HTTP 405.")
    ] = True
    sparse_indexes: Annotated[
        bool,
        Meta(description="Whether to accept an image index that refers to manifests that are not in the repository."),
    ] = False
    max_staleness_seconds: Annotated[
        float,
        Meta(ge=0),
        Meta(
            description="The maximum age, in seconds, of the data that a member may serve while it is partitioned from "
            "the cluster. Such responses have the Meridian-Stale header. 0 rejects these reads instead."
        ),
    ] = 86400.0


class AuthConfig(ConfigSection, frozen=True):
    """Authentication and authorization."""

    mode: Annotated[
        Literal["none", "rbac"],
        Meta(
            description='With "rbac", clients authenticate, and role bindings decide what they may do. With "none", '
            "every client may pull, push and delete. Set the same value on every member."
        ),
    ] = "rbac"
    token_seconds: Annotated[
        int, Meta(ge=1, le=86400), Meta(description="The lifetime of an access token, in seconds.")
    ] = 900
    session_seconds: Annotated[
        int,
        Meta(ge=1, le=MAX_SESSION_SECONDS),
        Meta(description="The time, in seconds, after which a user who has a refresh token must log in again."),
    ] = 30 * 86400
    initial_admin_password_file: Annotated[
        str,
        Meta(
            description="The path of a file with a password. If the cluster has never had a user, its leader creates "
            "the administrator `admin` with this password. Changing the file later changes nothing."
        ),
    ] = ""


class AuditConfig(ConfigSection, frozen=True):
    """The audit files, which record pulls, logins and denials, and the export of all audit records."""

    enabled: Annotated[bool, Meta(description="Whether this node writes audit files under <data_dir>/audit.")] = True
    max_bytes: Annotated[
        int,
        Meta(ge=1024**2),
        Meta(
            description="The total size of the audit files above which the oldest are deleted. On a volume below "
            "8 GiB, the default shrinks in proportion."
        ),
    ] = 1024**3
    max_age_seconds: Annotated[
        Positive, Meta(description="The time, in seconds, after its last record at which an audit file is deleted.")
    ] = 90 * 86400
    otlp_endpoint: Annotated[
        str,
        Meta(pattern=_URL),
        Meta(
            description="The base URL to which audit records are sent as logs, with OTLP over HTTP. If empty, they "
            "are not sent. Set it on every member."
        ),
    ] = ""


class LimitsConfig(ConfigSection, frozen=True):
    """Limits on the resources that clients can use."""

    manifest_bytes: Annotated[
        int, Meta(ge=1024, le=4 * 1024 * 1024), Meta(description="The maximum size of a manifest, in bytes.")
    ] = 4 * 1024 * 1024
    blob_bytes: Annotated[Positive, Meta(description="The maximum size of a blob, in bytes.")] = 1024**4
    url_bytes: Annotated[
        Positive, Meta(description="The maximum length of a request's path and query string, in bytes.")
    ] = 8192
    header_bytes: Annotated[Positive, Meta(description="The maximum total size of a request's headers, in bytes.")] = (
        32768
    )
    header_count: Annotated[Positive, Meta(description="The maximum number of headers in a request.")] = 100
    connections: Annotated[
        Positive, Meta(description="The maximum number of open client connections per gateway process.")
    ] = 16384
    connections_per_client: Annotated[
        Positive,
        Meta(
            description="The maximum number of open connections per gateway process from one IPv4 address or IPv6 /64 "
            "network."
        ),
    ] = 12288
    uploads: Annotated[
        Positive,
        Meta(
            description="The maximum number of open uploads on this node. Further uploads wait, and then get HTTP 429."
        ),
    ] = 20000
    uploads_per_client: Annotated[
        Positive,
        Meta(description="The maximum number of open uploads of one project or account, or else of one address."),
    ] = 15000
    upload_idle_seconds: Annotated[
        Seconds, Meta(description="The time, in seconds, after which an upload without activity is deleted.")
    ] = 86400.0
    header_seconds: Annotated[
        Seconds, Meta(description="The time, in seconds, that a client has to send the request line and headers.")
    ] = 10.0
    idle_seconds: Annotated[
        Seconds, Meta(description="The time, in seconds, that a connection may stay idle between two requests.")
    ] = 75.0
    body_stall_seconds: Annotated[
        Seconds,
        Meta(description="The time, in seconds, that the transfer of a request or response body may stall."),
    ] = 30.0
    page_size: Annotated[
        int,
        Meta(ge=1, le=100000),
        Meta(
            description="The number of entries that a listing reads at a time. A longer list is streamed, and is not "
            "read as one snapshot."
        ),
    ] = 1000
    manifest_cache_bytes: Annotated[
        int, Meta(ge=0), Meta(description="The size of each gateway process's in-memory manifest cache, in bytes.")
    ] = 32 * 1024 * 1024


class StorageConfig(ConfigSection, frozen=True):
    """Free space, the blob cache and scrubbing on this node's disk."""

    min_free_bytes: Annotated[
        int,
        Meta(ge=0),
        Meta(
            description="The free disk space, in bytes, below which uploads are rejected. Pulls and deletions keep "
            "working. On a volume below 8 GiB, the default is a quarter of the volume."
        ),
    ] = 2 * 1024**3
    scrub_bytes_per_second: Annotated[
        int,
        Meta(ge=0),
        Meta(
            description="The rate, in bytes per second, at which blobs on disk are re-read to detect corruption. "
            "0 disables scrubbing."
        ),
    ] = 16 * 1024 * 1024
    cache_max_bytes: Annotated[
        int,
        Meta(ge=0),
        Meta(
            description="The maximum total size, in bytes, of cached blobs: those that other nodes store and that the "
            "replication policy does not require here. The least recently read are evicted first. With 0, only the "
            "free space limits the cache."
        ),
    ] = 0
    backup_destinations: Annotated[
        tuple[str, ...],
        Meta(title="strings, each an absolute directory or an s3://, az:// or gs:// URL"),
        Meta(description="The destinations to which a BackupSchedule may write, exactly as the schedule names them."),
    ] = ()


class WalConfig(ConfigSection, frozen=True):
    """The write-ahead log (WAL) that stores metadata changes."""

    segment_bytes: Annotated[
        int,
        Meta(ge=65536),
        Meta(
            description="The size, in bytes, at which the log starts a new segment file. On a volume below "
            "8 GiB, the default shrinks in proportion."
        ),
    ] = 64 * 1024 * 1024
    retain_bytes: Annotated[
        int,
        Meta(ge=65536),
        Meta(
            description="The amount of recent log to retain, in bytes. Older entries are removed once a durable "
            "checkpoint covers them. On a volume below 8 GiB, the default shrinks in proportion."
        ),
    ] = 256 * 1024 * 1024


class ClusterConfig(ConfigSection, frozen=True):
    """The cluster that this node belongs to. Without this section, the node runs standalone.

    `id` and `members` are not keys of the file. They come from the data directory (see `node.config.contacts`), and are
    empty until the node has created or joined a cluster. `members` has this node and its contacts.
    """

    address: Annotated[
        str,
        Meta(pattern=rf"^({HOST}|{MEMBER_ADDRESS})?\Z", title="HOST or HOST:RAFTPORT/PEERPORT"),
        Meta(
            description="The address at which the other members reach this node. The ports default to those of "
            "listen.raft and listen.peer_api. Every node of a cluster needs this key."
        ),
    ] = ""
    join: Annotated[
        tuple[Annotated[str, Meta(pattern=rf"^{HOST}(:[0-9]{{1,5}})?\Z")], ...],
        Meta(max_length=MAX_MEMBERS, title="strings of the form HOST or HOST:PORT"),
        Meta(
            description="The peer API addresses of the nodes through which an empty node joins. The port defaults to "
            "5300. The list may include this node. Editing it adds or removes no members."
        ),
    ] = ()
    token_file: Annotated[
        str,
        Meta(
            description="The path of a file with the token with which an empty node joins: a secret of at least 128 "
            "random bits, or a token from `meridian cluster token create`. `meridian cluster create` registers it as "
            "a reusable token."
        ),
    ] = ""
    role: Annotated[
        JoinRole,
        Meta(
            description="The role that this node asks for when it joins. With auto, it becomes a voter if the cluster "
            "has fewer than three. A node that replaces a member takes over that member's role."
        ),
    ] = "auto"
    congestion_control: Annotated[
        str,
        Meta(pattern=r"^[a-z0-9_-]{0,15}\Z"),
        Meta(
            description="The kernel's TCP congestion control algorithm for blob transfers between nodes, such as bbr "
            "or cubic. If empty, the kernel's default is used."
        ),
    ] = ""
    id: str = ""
    members: tuple[str, ...] = ()

    @property
    def addresses(self) -> dict[str, str]:
        """The Raft `host:port` of each member, keyed by member name."""
        return raft_addresses(self.members)

    @property
    def peer_api_addresses(self) -> dict[str, str]:
        """The peer API `host:port` of each member, keyed by member name."""
        return peer_api_addresses(self.members)


class SupervisorConfig(ConfigSection, frozen=True):
    """Process restarts and graceful shutdown."""

    drain_seconds: Annotated[
        float,
        Meta(gt=0, lt=30),
        Meta(description="The time, in seconds, that requests in flight have to finish after SIGTERM."),
    ] = 20.0
    start_timeout_seconds: Annotated[
        Seconds,
        Meta(
            description="The time, in seconds, after which a node exits if its processes have not started. It does not "
            "limit replaying the log, installing a snapshot or waiting for a quorum."
        ),
    ] = 180.0
    create_wait_seconds: Annotated[
        float,
        Meta(ge=0, le=600),
        Meta(
            description="The time, in seconds, for which a node listens on its cluster ports before it creates a "
            "cluster. It refuses if a member of an existing cluster connects. Use 0 only where the cluster is known "
            "to be new, as in tests."
        ),
    ] = 10.0
    restart_backoff_min_seconds: Annotated[
        Seconds, Meta(description="The initial delay, in seconds, before a process that has died is restarted.")
    ] = 0.1
    restart_backoff_max_seconds: Annotated[
        Seconds,
        Meta(description="The maximum restart delay, in seconds. The delay doubles with each consecutive failure."),
    ] = 10.0


class TelemetryConfig(ConfigSection, frozen=True):
    """Settings for logs, metrics and traces."""

    log_level: Annotated[
        Literal["debug", "info", "warning", "error"],
        Meta(description="The minimum severity of the events that are logged."),
    ] = "info"
    access_log: Annotated[bool, Meta(description="Whether to write a log line for each request.")] = True
    otlp_endpoint: Annotated[
        str,
        Meta(pattern=_URL),
        Meta(
            description="The base URL to which traces are sent with OTLP over HTTP, for example "
            "http://127.0.0.1:4318. If empty, tracing is disabled."
        ),
    ] = ""
    trace_ratio: Annotated[
        float,
        Meta(ge=0, le=1),
        Meta(
            description="The fraction of requests to trace, from 0 to 1. A request with a traceparent header follows "
            "its caller's sampling decision instead."
        ),
    ] = 0.01


class Config(ConfigSection, frozen=True):
    """The complete configuration of a node."""

    node: NodeConfig = NodeConfig()
    listen: ListenConfig = ListenConfig()
    http: HttpConfig = HttpConfig()
    registry: RegistryConfig = RegistryConfig()
    auth: AuthConfig = AuthConfig()
    audit: AuditConfig = AuditConfig()
    outbound: OutboundConfig = OutboundConfig()
    limits: LimitsConfig = LimitsConfig()
    storage: StorageConfig = StorageConfig()
    s3: S3Config = S3Config()
    azure: AzureConfig = AzureConfig()
    gcs: GcsConfig = GcsConfig()
    wal: WalConfig = WalConfig()
    cluster: ClusterConfig = ClusterConfig()
    etcd: EtcdConfig = EtcdConfig()
    supervisor: SupervisorConfig = SupervisorConfig()
    telemetry: TelemetryConfig = TelemetryConfig()

    @property
    def is_member(self) -> bool:
        """Whether the node knows the members of its cluster. It is false for a standalone node, and before a join."""
        return bool(self.cluster.members)

    @property
    def bucket(self) -> BucketConfig | None:
        """The settings of the bucket that stores the blobs, or None if they are stored on disk."""
        if self.azure.container:
            return self.azure
        if self.gcs.bucket:
            return self.gcs
        return self.s3 if self.s3.bucket else None

    @property
    def data(self) -> Path:
        """The node's data directory."""
        return Path(self.node.data_dir)
