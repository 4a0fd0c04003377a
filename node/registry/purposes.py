"""The purposes for which content is read or added, and the checks from which each purpose is exempt.

`node.registry.checks` makes every check that no exemption names.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, Flag, auto

from node.access import UNRESTRICTED, Caller
from node.telemetry.audit import Auditor, no_audit


class ContentCheck(Flag):
    """A check that an exemption can skip. Access and quotas have no exemptions."""

    OWNERSHIP = auto()  # The repository has the blob.
    ADMISSION = auto()
    REGION = auto()  # The residency rules allow the repository in this member's region and in the destination's.
    AUDIT = auto()
    PROJECT = auto()  # The repository's project exists, if the settings require that.


class Exemption(Enum):
    """A reason to skip checks."""

    INSPECTS_BLOCKED_IMAGES = ContentCheck.ADMISSION, "Scanners and people must examine an image that is blocked."
    KEEPS_BLOCKED_IMAGES = ContentCheck.ADMISSION, "A backup has the policies too, so they apply after a restore."
    MOVES_NO_BLOB_DATA = ContentCheck.REGION, "Tags, manifests and links are in the log, which reaches every region."
    NOT_RECORDED_YET = ContentCheck.OWNERSHIP, "The repository's pending record of the blob is on its way to the log."
    NOT_STORED_YET = (
        ContentCheck.OWNERSHIP | ContentCheck.ADMISSION,
        "The repository's upstream is delivering the content. Under an enforcing policy, a manifest is stored first.",
    )
    CONFIRMS_A_BLOB = ContentCheck.ADMISSION, "The push of a fixed image asks for the layers of the blocked one."
    RETURNS_OWN_PUSH = ContentCheck.ADMISSION, "Helm reads the manifest that it has just sent, in order to tag it."
    READS_A_SNAPSHOT = ContentCheck.OWNERSHIP, "The repository had the blob in the state that is being backed up."
    RESTORES_A_SNAPSHOT = ContentCheck.PROJECT, "The state that is being restored already has the content."
    RECORDED_BY_REQUEST = ContentCheck.AUDIT, "The request that this step belongs to has its own record."
    STAYS_IN_CLUSTER = ContentCheck.AUDIT, "The content goes to no client and to no other system."
    NODE_IS_STOPPED = ContentCheck.AUDIT, "The node has no audit files yet. The events are restored with the state."

    def __init__(self, skipped: ContentCheck, reason: str) -> None:
        self.skipped = skipped
        self.reason = reason


class Purpose(Enum):
    """A way in which content enters or leaves. `label` appears in audit records."""

    PULL = ("pull",)
    RESOLVE = "HEAD", Exemption.MOVES_NO_BLOB_DATA
    PUSH_BLOB = ("push",)
    PUSH_MANIFEST = "push", Exemption.MOVES_NO_BLOB_DATA
    CONTINUATION = "continuation", Exemption.RECORDED_BY_REQUEST
    MOUNT = "mount", Exemption.MOVES_NO_BLOB_DATA
    PROMOTION = "promotion", Exemption.MOVES_NO_BLOB_DATA
    ROLLBACK = "rollback", Exemption.MOVES_NO_BLOB_DATA
    RENAME = "rename", Exemption.MOVES_NO_BLOB_DATA
    DELETION = "deletion", Exemption.MOVES_NO_BLOB_DATA
    CACHE_IMAGE = ("caching an image",)
    CACHE_BLOB = ("caching a blob",)  # A client asked for the blob, and no manifest that is being fetched names it.
    RESTORE = "restore", Exemption.NODE_IS_STOPPED, Exemption.RESTORES_A_SNAPSHOT
    OWN_ARTIFACT = "storing an artifact", Exemption.STAYS_IN_CLUSTER
    DESCRIPTION = "description", Exemption.INSPECTS_BLOCKED_IMAGES
    WEBHOOK = "webhook", Exemption.INSPECTS_BLOCKED_IMAGES
    IMPORT_CHECK = "import", Exemption.INSPECTS_BLOCKED_IMAGES, Exemption.MOVES_NO_BLOB_DATA
    MIRROR = ("mirror",)
    BACKUP = "backup", Exemption.KEEPS_BLOCKED_IMAGES, Exemption.READS_A_SNAPSHOT
    SCAN = "scan", Exemption.INSPECTS_BLOCKED_IMAGES, Exemption.STAYS_IN_CLUSTER
    EXTERNAL_SCAN = "external scan", Exemption.INSPECTS_BLOCKED_IMAGES
    REPLICATION = "replication", Exemption.STAYS_IN_CLUSTER

    def __init__(self, label: str, *exemptions: Exemption) -> None:
        self.label = label
        self.exemptions = exemptions


@dataclass(frozen=True, slots=True)
class Requester:
    """A client or a controller that reads or adds content, with its purpose.

    Attributes:
        audit: The destination of its audit records.
        address: The IP address of a client.
        exemptions: The exemptions of one step, in addition to those of the purpose.
    """

    purpose: Purpose
    caller: Caller
    audit: Auditor
    address: str = ""
    exemptions: tuple[Exemption, ...] = ()

    def needs(self, check: ContentCheck) -> bool:
        """Return whether no exemption skips the check."""
        return not any(check in exemption.skipped for exemption in self.purpose.exemptions + self.exemptions)

    def exempt(self, exemption: Exemption) -> Requester:
        """Return a requester that has one more exemption."""
        return replace(self, exemptions=(*self.exemptions, exemption))


# A later step of a request whose caller was authorized, such as the commit of an upload. The rules may have changed.
CONTINUATION = Requester(Purpose.CONTINUATION, UNRESTRICTED, no_audit)
