"""A log that has every command with every field, and that leaves rows in every table."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from chaos.harness.images import CONFIG, LAYER, build_index, build_manifest, descriptor, descriptor_of
from consensus.log.port import Entry
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST, parse_manifest
from consensus.model.members import EtcdTarget, Member, Membership, TermStart
from consensus.model.merges import ResourceMerge
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.model.parts import PART_DIGEST_BYTES, part_count
from consensus.model.policy import POLICY_KINDS
from consensus.state.commands.base import MAX_TIME_MS, Actor, Command, CommandResult, Envelope, ResultStatus, SourceTime
from consensus.state.commands.blobs import (
    BlobCopy,
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    RecordCopies,
    SweepBlobs,
)
from consensus.state.commands.cluster import (
    AddLeaseHolder,
    CheckState,
    RaiseClusterVersion,
    RegisterProposer,
    RemoveLeaseHolder,
)
from consensus.state.commands.codec import encode, encode_command
from consensus.state.commands.drills import DrillEventItem, RecordDrill
from consensus.state.commands.events import DeliveryAttempt, MoveWebhookCursor, RecordDeliveries, SaveCursor, TrimEvents
from consensus.state.commands.images import (
    DeleteImage,
    LastPull,
    PromoteImages,
    Promotion,
    PurgeImages,
    RecordPulls,
    RecordReplicated,
    RemovalStep,
    RemoveImages,
    RestoreImages,
    TaggedImage,
)
from consensus.state.commands.intents import EndIntents, OpenIntent, PendingBlob, RecordFirstBlob, RecordPendingBlobs
from consensus.state.commands.manifests import (
    ABSENT,
    BlockImage,
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    MoveTags,
    PutCopiedManifest,
    PutManifest,
    StageContent,
    StoredCopies,
    TagMove,
)
from consensus.state.commands.repositories import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.scans import (
    AssignJobs,
    FinishJob,
    Job,
    JobKind,
    JobPriority,
    Notice,
    RecordMatches,
    RecordNotices,
)
from consensus.state.commands.usage import RecordUsage, TrimUsage, UsageCount, UsageKind
from consensus.state.machine import StateMachine
from consensus.state.read.events import latest_cursor
from consensus.state.read.view import StateReader
from consensus.version import MAX_CLUSTER_VERSION
from tests.support.consensus.commands import staged_put
from tests.support.content import MIB, typed_digest

START_MS = 1_800_000_000_000
APP, BASE, NESTED = (RepositoryName(f"demo/{name}") for name in ("app", "base", "nested"))
PROD = RepositoryName("prod/app")
CI = RepositoryName("demo/ci")
EU, US = StoreId("e" * 32), StoreId("f" * 32)
STABLE, LATEST = Tag("stable"), Tag("latest")


class LogWriter:
    """Applies commands to a state in one client session, and records the entries and their results."""

    def __init__(self, state: StateMachine, reader: StateReader) -> None:
        self.entries: list[Entry] = []
        self.results: list[CommandResult] = []
        self.actor = Actor("zoë", "192.0.2.1")
        self._state = state
        self._reader = reader
        self._sequence = 0
        self._append(Entry(self.last_index + 1, b"", is_noop=True))
        self._proposer = self.append(Envelope(0, 0, 0, self.now_ms, RegisterProposer("test"))).index

    @property
    def last_index(self) -> int:
        return self._state.applied

    @property
    def now_ms(self) -> int:
        return START_MS + 1000 * self.last_index

    def propose(
        self, command: Command, status: ResultStatus = ResultStatus.DONE, source_time: SourceTime | None = None
    ) -> int:
        """Append a command that must have this status, and return its index. The last three results stay stored."""
        self._sequence += 1
        session = (self._proposer, self._sequence, max(0, self._sequence - 3))
        actor = replace(self.actor, source_time=source_time)
        result = self.append(Envelope(*session, self.now_ms, command, actor, "eu"))
        assert result.status is status, (command, result)
        return result.index

    def refuse(self, command: Command, violation: str) -> None:
        """Append a command that must cause a violation of this kind."""
        self.propose(command, ResultStatus.REJECTED)
        result = self.results[-1]
        assert result.violation is not None
        assert result.violation.kind == violation, result

    def version_of(self, *kinds: str) -> int:
        """Return the index of the last change to any resource of these kinds."""
        return self._reader.read_blocking(lambda txn: txn.kind_mod_index(*kinds))

    def id_of(self, repository: RepositoryName) -> int:
        return self._reader.read_blocking(lambda txn: txn.repository_id(repository)) or 0

    def next_cursor(self) -> int:
        return self._reader.read_blocking(latest_cursor) + 1

    def append(self, envelope: Envelope[Command]) -> CommandResult:
        return self._append(Entry(self.last_index + 1, encode(envelope)))

    def change_members(self, membership: Membership) -> None:
        payload = replace(membership, time_ms=self.now_ms, actor="test").encode()
        self._append(Entry(self.last_index + 1, payload, is_membership=True))

    def repeat_last_entry(self) -> None:
        self._append(Entry(self.last_index + 1, self.entries[-1].payload))

    def _append(self, entry: Entry) -> CommandResult:
        (result,) = self._state.apply([entry])
        self.entries.append(entry)
        self.results.append(result)
        return result


def blob(name: str, size_bytes: int = 100, algorithm: str = "sha256") -> BlobDescriptor:
    parts = bytes(PART_DIGEST_BYTES * part_count(size_bytes)) if size_bytes > MIB else b""
    return BlobDescriptor(typed_digest(f"{APP}/{name}".encode(), algorithm), size_bytes, parts)


def put(content: bytes, *tags: Tag, media_type: str = OCI_MANIFEST) -> PutManifest:
    facts = parse_manifest(content, media_type).facts
    return PutManifest(APP, typed_digest(content), len(content), content, facts, tags)


def image(layer: BlobDescriptor, **fields: Any) -> bytes:
    config = descriptor(str(blob("config").digest), 100, CONFIG)
    return build_manifest(config, [descriptor(str(layer.digest), layer.size_bytes, LAYER)], **fields)


def write_commands(log: LogWriter) -> None:
    """Append every command with every field, and leave rows in every table."""
    log.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
    for member in ("eu-1", "us-1"):
        log.propose(AddLeaseHolder(member))
    log.propose(RemoveLeaseHolder("us-1"))
    _write_members(log)
    log.propose(CheckState())
    _write_images(log)
    _write_nested_indexes(log)
    _write_mounts(log)
    _write_garbage_collection(log)
    _write_rules(log)
    _write_removals(log)
    _write_imports(log)
    _write_webhooks(log)
    _write_scans(log)
    _write_usage(log)
    _write_drills(log)
    _write_intents(log)
    _write_repositories(log)
    _write_project(log)
    _write_shares(log)
    _write_merges(log)
    _write_resources(log)
    log.propose(SaveCursor("test", 5))
    log.propose(TrimEvents(upto=2, policy_version=0))
    log.append(Envelope(10**6, 1, 0, log.now_ms, AddLeaseHolder("unknown-session")))


def _write_repositories(log: LogWriter) -> None:
    old = RepositoryName(f"old/{APP}")
    new = RepositoryName(f"new/{APP}")
    for name in (old, new):
        content = build_index([], annotations={"name": name.value})
        log.propose(replace(put(content, Tag("v1"), media_type=OCI_INDEX), repository=name))
        log.propose(DescribeRepository(name, "Zoë's app", "# App"))

    deletion = log.next_cursor()
    log.propose(DeleteRepository(old, log.id_of(old)))
    log.propose(RestoreRepository(old, deletion, sparse=True))
    log.propose(DeleteRepository(new, log.id_of(new)))
    checks = (log.last_index, ("Quota",), log.version_of("Quota"))
    rename = RenameRepository(old, log.id_of(old), new, *checks, rescanned_kinds=("ReplicationRule",))
    log.propose(rename, ResultStatus.CONFLICT)
    log.propose(replace(rename, target=RepositoryName("new/unused")))


def _write_project(log: LogWriter) -> None:
    """Append a project, a rule that belongs to it, and a violation of each of its limits."""

    def write(kind: str, name: str, **spec: object) -> None:
        log.propose(WriteResources((ResourceWrite(kind, name, msgspec.json.encode(spec)),)))

    project = "team"
    first = replace(put(build_index([]), STABLE, media_type=OCI_INDEX), repository=RepositoryName(f"{project}/first"))
    second = replace(first, repository=RepositoryName(f"{project}/second"))
    write("ClusterSettings", "default", require_project=True, default_quota={"max_repositories": 1})
    log.refuse(first, "project")
    write("Project", project)
    log.propose(first)
    log.refuse(second, "repositories")

    write("Quota", project, max_repositories=2, max_metadata_bytes=1)
    log.refuse(second, "metadata")
    write("TagRule", f"{project}/releases", repositories=[f"{project}/**"], immutable=["*"])
    log.refuse(DeleteManifest(first.repository, first.digest), "delete")
    write("ClusterSettings", "default")


def _write_shares(log: LogWriter) -> None:
    """Append a Helm chart that a mirror pushes within a project's share, and a deletion that is not cheap."""
    charts = RepositoryName(f"charts/{APP}")
    config = descriptor(str(blob("chart").digest), 100, "application/vnd.cncf.helm.config.v1+json")
    chart = replace(put(build_manifest(config, [])), repository=charts)
    tags = tuple(Tag(f"1.0.{patch}") for patch in range(11))

    usual_actor = log.actor
    log.actor = replace(usual_actor, is_mirror=True, share="project:charts", cheap_only=True, key="0a1b2c3d")
    log.propose(RecordBlobs(charts, EU, (blob("chart"),)))
    log.propose(replace(chart, tags=tags))
    log.propose(chart)
    log.propose(DeleteManifest(charts, chart.digest), ResultStatus.REJECTED)
    log.actor = usual_actor


def _write_imports(log: LogWriter) -> None:
    content = build_index([], annotations={"imported": "1"})
    manifest = replace(put(content, Tag("imported"), media_type=OCI_INDEX), repository=CI)
    log.propose(manifest, source_time=SourceTime(MAX_TIME_MS, "created"))
    log.propose(manifest, source_time=SourceTime(START_MS - 2, "all"))
    log.propose(manifest, source_time=SourceTime(START_MS - 1, "changed"))


def _write_intents(log: LogWriter) -> None:
    members = (Member("eu-1", "1" * 16, "eu", voter=True), Member("ap-1", "3" * 16, "ap"))
    membership = Membership("c" * 32, 1, members)
    log.change_members(membership)
    ended, removed, kept = (digit * 32 for digit in "123")
    for intent, member in ((ended, "eu-1"), (removed, "ap-1"), (kept, "eu-1")):
        log.propose(OpenIntent(intent, CI, member, EU))

    upload = PendingBlob(ended, log.last_index, CI, EU, blob("pending"))
    log.propose(RecordPendingBlobs((upload,)))
    log.propose(RecordCopies((BlobCopy(upload.blob.digest, US, log.last_index),)))
    index = replace(put(build_index([]), media_type=OCI_INDEX), repository=CI, pending=(upload,))
    log.propose(index)
    tagged = replace(index, tags=(Tag("copied"),), sparse=True, create_only=True)
    copies = (StoredCopies(US, (upload.blob.digest,)),)
    copied = PutCopiedManifest(**asdict(tagged), copies=copies, regions=("eu", "us"))
    log.propose(copied)
    log.propose(copied.expecting(index.digest))
    log.propose(DeleteBlob(CI, upload.blob.digest))
    log.propose(RecordPendingBlobs((upload,)), ResultStatus.REJECTED)
    mount = replace(upload, blob=blob("unknown"), source=CI)
    log.propose(RecordPendingBlobs((mount,)), ResultStatus.NOT_FOUND)
    resident = RepositoryName(f"resident/{APP}")
    log.propose(_rule("ResidencyRule", repositories=[resident.value], allowed_regions=["us"]))
    log.propose(OpenIntent("4" * 32, resident, "ap-1", EU))
    denied = PendingBlob("4" * 32, log.last_index, resident, EU, blob("resident"))
    log.refuse(RecordPendingBlobs((denied,)), "residency")
    log.propose(RecordFirstBlob(RecordBlobs(CI, EU, (blob("first"),)), "5" * 32, "eu-1", EU))
    log.propose(EndIntents((ended, "5" * 32)))
    log.change_members(membership.without("ap-1"))


def _write_drills(log: LogWriter) -> None:
    run = ResourceWrite("DrillRun", "1", b'{"state":"failed","started_by":"schedule:weekly"}', owner="weekly")
    digest = blob("report").digest
    event = DrillEventItem("drill.finished", "schedule:weekly", "DrillRun/1", "failed", digest, {"state": "failed"})
    unchanged = WriteResources((), {"DrillRun": 0})
    log.propose(RecordDrill(run, (event,), unchanged))
    log.propose(RecordDrill(run, (event,), unchanged), ResultStatus.CONFLICT)


def _write_usage(log: LogWriter) -> None:
    counts = tuple(UsageCount(day, kind, "demo", "a", "b", 3) for day in (1, 2) for kind in UsageKind)
    batch = RecordUsage("file", 1, "eu-1", "eu", "store", START_MS, log.now_ms, counts)
    log.propose(batch)
    log.propose(batch)
    log.propose(replace(batch, sequence=2))
    log.propose(TrimUsage(2, ("file",)))


def _write_webhooks(log: LogWriter) -> None:
    log.propose(WriteResources((ResourceWrite("Webhook", "deploy", b'{"url":"https://ci.example.com/hook"}'),)))
    log.propose(MoveWebhookCursor("deploy", 3))
    delivered = DeliveryAttempt(log.now_ms, 4, "tag.set", "team/app:stable", 204, "", 12, "eu-1")
    failed = replace(delivered, cursor=5, status=503, error="the receiver returned 503")
    log.propose(RecordDeliveries("deploy", log.last_index, 4, (delivered, failed)))
    manifest = replace(put(build_index([]), Tag("replicated"), media_type=OCI_INDEX), repository=CI)
    log.propose(manifest)
    log.propose(RecordReplicated((TaggedImage(CI, Tag("replicated"), manifest.digest),)))


def _write_scans(log: LogWriter) -> None:
    manifest, layer = (
        replace(put(build_index([], annotations={"scanned": "1"}), media_type=OCI_INDEX), repository=CI),
        blob("scanned"),
    )
    log.propose(manifest)
    log.propose(RecordBlobs(CI, EU, (layer,)))
    scan, external = Job(JobKind.SCAN, CI, manifest.digest), Job(JobKind.EXTERNAL, CI, manifest.digest, "trivy")
    log.propose(AssignJobs(((scan, "us-1"), (external, "us-1")), JobPriority.PUSH))
    log.propose(AssignJobs(((external, "eu-1"),), JobPriority.BACKLOG, replaces="us-1"))
    notice = Notice("scan.cataloged", "2 packages", CI, manifest.digest, "ExternalScanner/trivy")
    log.propose(FinishJob(scan, b"result", ("pkg:pypi/b@1", "pkg:pypi/a@1"), (notice,)))
    verification = Job(JobKind.SIGNATURE, CI, manifest.digest)
    log.propose(AssignJobs(((verification, "us-1"),), JobPriority.PUSH))
    log.propose(FinishJob(verification, b"verified", claims=((layer.digest, b"claim"),)))
    log.propose(RecordMatches((("pkg:pypi/a@1", b"matches"),), 0, is_last=True, feeds_digest="sha256:feeds"))
    log.propose(RecordNotices((Notice("activity.unusual", "a reason"),)))


def _write_members(log: LogWriter) -> None:
    voter = Member("eu-1", "1" * 16, "eu", "192.0.2.1:5200", "192.0.2.1:5300", voter=True)
    learner = Member("us-1", "2" * 16, "us", "192.0.2.2:5200", "192.0.2.2:5300", promote=True)
    first = Membership("c" * 32, 1, (voter, learner), terms=(TermStart(log.last_index + 1, 1, 7),))
    second = first.with_member(replace(learner, lease=False, leaving=True, moved=True))
    for membership in (first, second, second.without("us-1", replaced=True, revoke_ms=log.now_ms)):
        log.change_members(membership)
    target = EtcdTarget("e" * 16, ("https://192.0.2.9:2379",), "/meridian", hold=True, is_initial=True)
    log.change_members(replace(second, etcd=target))
    log.change_members(replace(second, etcd=replace(target, index=log.last_index + 1, term=1)))


def _write_images(log: LogWriter) -> None:
    small, large = blob("small", algorithm="sha512"), blob("large", 5 * MIB)
    log.propose(RecordBlobs(BASE, EU, (large,)))
    log.propose(RecordBlobs(APP, EU, (blob("config"), small)))
    log.propose(put(image(large)), ResultStatus.NOT_FOUND)
    log.propose(MountBlob(APP, large.digest, BASE))
    log.propose(RecordBlobs(APP, US, (large, blob("unlinked")), create_links=False))
    first, second = put(image(small), STABLE, LATEST), put(image(large), STABLE)
    log.propose(first.expecting(ABSENT))
    log.repeat_last_entry()
    log.propose(second.expecting(ABSENT), ResultStatus.CONFLICT)
    log.propose(second.expecting(first.digest))
    log.propose(DeleteBlob(APP, large.digest), ResultStatus.REJECTED)

    child = descriptor_of(image(large), OCI_MANIFEST)
    index = build_index([child, descriptor_of(b"absent", OCI_MANIFEST)])
    log.propose(replace(put(index, Tag("multi"), media_type=OCI_INDEX), sparse=True))
    signature = image(small, subject=child, artifactType="application/vnd.example.signature", annotations={"by": "zoë"})
    for part, content in enumerate((signature[:100], signature[100:])):
        log.propose(StageContent(APP, typed_digest(signature), part, 2, content))
    log.propose(replace(put(signature), content=None))
    log.propose(StageContent(APP, typed_digest(b"unfinished"), 0, 2, b"unfin"))

    log.propose(DeleteTag(APP, LATEST, first.digest))
    log.propose(DeleteManifest(APP, first.digest))
    moves = (TagMove(APP, STABLE, second.digest, first.digest), TagMove(APP, LATEST, None, second.digest))
    log.propose(MoveTags(moves, "rollback", sparse=True))
    _write_block(log, TagMove(APP, STABLE, first.digest, second.digest))
    expired, restorable = (put(image(small, annotations={"name": name})) for name in ("expired", "restorable"))
    for manifest in (expired, restorable):
        log.propose(manifest)
    log.propose(DeleteManifest(APP, expired.digest))
    log.propose(ExpireManifests(before_ms=log.now_ms, policy_version=0))
    log.propose(DeleteManifest(APP, restorable.digest))


def _write_block(log: LogWriter, move: TagMove) -> None:
    """Append a block, its refusals, and the rollback that moves its tag forward again."""
    policies = WriteResources((ResourceWrite("AdmissionPolicy", "image-blocks", b"{}", expected=0),))
    block = BlockImage(policies, MoveTags((move,), "image block"))
    to_unknown = MoveTags((replace(move, target=blob("unknown").digest),), "image block")
    log.propose(replace(block, rollback=to_unknown), ResultStatus.NOT_FOUND)
    log.propose(block)
    log.propose(block, ResultStatus.CONFLICT)
    log.propose(MoveTags((replace(move, current=move.target, target=move.current),), "rollback"))
    log.propose(block, ResultStatus.CONFLICT)


def _write_nested_indexes(log: LogWriter) -> None:
    """Append each refusal that keeps a tag pullable, in a repository that ends up empty."""

    def nested(content: bytes, media_type: str, *tags: Tag) -> PutManifest:
        return replace(put(content, *tags, media_type=media_type), repository=NESTED)

    leaf = nested(build_index([]), OCI_INDEX)
    inner = nested(build_index([descriptor_of(leaf.content or b"", OCI_INDEX)]), OCI_INDEX)
    outer = nested(build_index([descriptor_of(inner.content or b"", OCI_INDEX)]), OCI_INDEX, STABLE)
    for command in (leaf, inner, DeleteManifest(NESTED, leaf.digest)):
        log.propose(command)
    log.propose(outer, ResultStatus.NOT_FOUND)
    log.propose(leaf)
    *parts, staged = staged_put(NESTED, encode_command(outer))
    log.propose(staged, ResultStatus.REJECTED)
    for step in (*parts, staged, inner):
        log.propose(step)
    *parts, malformed = staged_put(NESTED, b"not a command")
    for part in parts:
        log.propose(part)
    log.propose(malformed, ResultStatus.REJECTED)
    log.propose(replace(inner, facts=parse_manifest(b"", "text/x-opaque").facts), ResultStatus.REJECTED)
    for manifest in (outer, inner):
        log.propose(DeleteManifest(NESTED, manifest.digest))
    log.propose(MoveTags((TagMove(NESTED, STABLE, None, outer.digest),), "rollback"))
    log.propose(DeleteManifest(NESTED, leaf.digest), ResultStatus.REJECTED)
    log.repeat_last_entry()
    for manifest in (outer, inner, leaf):
        log.propose(DeleteManifest(NESTED, manifest.digest))


def _write_mounts(log: LogWriter) -> None:
    rule = ResourceWrite("ResidencyRule", "demo", b'{"repositories":["hr/*"],"denied_regions":["ap"]}')
    version, digest = log.propose(WriteResources((rule,))), blob("config").digest
    log.propose(MountBlob(NESTED, digest, APP, version - 1), ResultStatus.CONFLICT)
    log.propose(MountBlob(NESTED, digest, APP, version))


def _write_garbage_collection(log: LogWriter) -> None:
    deleted, swept, marked = blobs = (blob("deleted"), blob("swept"), blob("marked"))
    index = log.propose(RecordBlobs(APP, EU, blobs))
    log.propose(DeleteBlob(APP, deleted.digest))
    log.propose(MarkBlobs(APP, (swept.digest, marked.digest, blob("config").digest), index))
    log.propose(SweepBlobs(APP, (swept.digest,), log.now_ms))
    log.propose(DropBlobLocations(EU, (deleted.digest, swept.digest, marked.digest), denied=False))
    log.propose(DropBlobLocations(US, (blob("large").digest,), denied=True))


def _rule(kind: str, **spec: object) -> WriteResources:
    return WriteResources((ResourceWrite(kind, "prod", msgspec.json.encode(spec)),))


def _write_rules(log: LogWriter) -> None:
    """Append a promotion, every kind of rule, and every kind of violation."""
    scope, multi = [PROD.value], put(build_index([]), media_type=OCI_INDEX)
    large, small = (put(image(each)).digest for each in (blob("large", 5 * MIB), blob("small", algorithm="sha512")))
    log.propose(_rule("Quota", max_bytes=MIB, max_tags=2))
    names = {"allow": ["stable", "latest"], "allow_versions": True, "deny": ["0*"]}
    log.propose(_rule("TagRule", repositories=scope, immutable=["*"], except_tags=["latest"], **names))
    log.propose(_rule("Quota"), ResultStatus.REJECTED)
    version = log.version_of(*POLICY_KINDS)
    log.propose(PromoteImages((Promotion(APP, small, PROD, (STABLE, LATEST)),), version, withheld=((0, large),)))
    outdated = PromoteImages((Promotion(APP, small, PROD, (LATEST,)),), version, plan_digest=large)
    log.propose(outdated, ResultStatus.CONFLICT)
    log.propose(replace(outdated, plan_digest=None, unchanged={"Quota": 0}), ResultStatus.CONFLICT)
    log.propose(replace(outdated, plan_digest=None, scans_digest=large), ResultStatus.CONFLICT)
    too_large = PromoteImages((Promotion(APP, large, PROD, (LATEST,)),), version, sparse=True)
    log.refuse(too_large, "bytes")
    log.repeat_last_entry()
    for tag, violation in ((STABLE, "move"), (Tag("0.1.0"), "name"), (Tag("1.0.0"), "tags")):
        log.refuse(replace(multi, repository=PROD, tags=(tag,)), violation)
    log.refuse(DeleteManifest(PROD, small), "delete")
    log.propose(_rule("Quota", max_tags=100))
    log.propose(too_large)
    log.propose(PurgeImages(PROD, (RemovalStep(STABLE, small),), (), delete_only=True))
    log.propose(PurgeImages(PROD, (RemovalStep(STABLE, small), RemovalStep(None, small)), (), force=True))


def _write_removals(log: LogWriter) -> None:
    """Append the removal, restoration, expiry and purge of signed images."""
    layer = blob("ci")
    log.propose(RecordBlobs(CI, EU, (blob("config"), layer, blob("leaked"))))
    steps: dict[str, tuple[RemovalStep, ...]] = {}
    for name in ("expired", "pulled", "pinned", "restored", "removed"):
        content = image(layer, annotations={"name": name})
        pushes = (
            put(content, Tag(name)),
            put(image(layer, annotations={"signs": name}), Tag(f"sha256-{typed_digest(content).hex}.sig")),
            put(image(layer, subject=descriptor_of(content, OCI_MANIFEST))),
        )
        for push in (*pushes, pushes[-1]):
            log.propose(replace(push, repository=CI))
        steps[name] = tuple(RemovalStep(tag, push.digest) for push in pushes for tag in (*push.tags, None))
    log.propose(DeleteManifest(CI, steps["expired"][0].digest))
    log.propose(ExpireManifests(before_ms=log.now_ms, policy_version=0))
    pinned = str(steps["pinned"][0].digest)
    log.propose(_rule("Pin", repository=CI.value, digest=pinned, expires="2100-01-01T00:00:00Z", reason="in use"))
    every_step = tuple(step for each in steps.values() for step in each)
    removal = RemoveImages(CI, every_step, log.last_index, log.now_ms, log.version_of("RetentionPolicy"), "retention")
    log.propose(RecordPulls((LastPull(CI, steps["pulled"][0].digest, log.now_ms + 1),)))
    log.propose(replace(removal, policy_version=log.last_index), ResultStatus.CONFLICT)
    log.propose(removal)
    log.propose(RestoreImages(CI, (steps["expired"][0], steps["restored"][0]), "undo", sparse=True))
    log.propose(DeleteImage(CI, steps["pulled"][0].digest, (Tag("pulled"),)))
    log.propose(PurgeImages(CI, steps["expired"], (layer.digest, blob("leaked").digest)))


def _write_merges(log: LogWriter) -> None:
    current = b'{"description":"a","_credentials":[{"id":"1","type":"password"},{"id":"2","type":"key"}]}'
    log.propose(WriteResources((ResourceWrite("User", "merged", current),)))

    write = ResourceWrite("User", "merged", b'{"disabled":true,"_credentials":[{"id":"3","type":"password"}]}', 1)
    merge = ResourceMerge(0, "", b'{"origin":null}', "1", ("disabled",), ("password",))
    for status in (ResultStatus.DONE, ResultStatus.CONFLICT):
        log.propose(WriteResources((write,), changes_access=True, merges=(merge,)), status)


def _write_resources(log: LogWriter) -> None:
    spec = b'{"repositories":["**"],"regions":["eu"]}'
    kept, removed = (ResourceWrite("ReplicationRule", f"{name}-{log.last_index}", spec, 0, "ci") for name in "ab")
    index = log.propose(WriteResources((kept, removed)))
    log.propose(WriteResources((kept,)), ResultStatus.CONFLICT)
    log.propose(WriteResources((replace(removed, spec=None, expected=index),), {"ReplicationRule": index}))
