"""Pure functions that compare the layers, configurations, packages and findings of two images."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from node.features.security.inspection.model import Severity
from node.features.security.scanning.coverage import unlisted_packages_gap
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.report import ScanReport
from node.features.security.scanning.suppression.products import normalize_name, parse_package
from node.registry.images.description import JsonValue
from node.registry.images.manifests import ManifestInfo
from node.schemas.base import Schema
from node.units import format_count

MAX_CHANGES = 2000  # In each part of a comparison.

Change = Literal["added", "removed", "changed"]
FindingOutcome = Literal["added", "fixed", "suppressed", "unconfirmed"]

_PACKAGE_GAPS = ("not_scanned", "scan_failed", "unknown_content")  # The other reasons concern only advisories.
_EXPANDED_FIELDS = ("config", "config.Labels")
_LAYER_FIELDS = ("rootfs", "history")
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Differences[T](Schema, frozen=True):
    """One part of a comparison.

    Attributes:
        state: "complete", "incomplete" if there may be other differences, or "unknown". `notes` has the reasons.
        changes: Up to 2,000 differences, or null if they are unknown.
        unchanged: The number of items that both images have.
    """

    state: Literal["complete", "incomplete", "unknown"]
    notes: tuple[str, ...]
    changes: tuple[T, ...] | None = None
    unchanged: int = 0

    @property
    def summary(self) -> str:
        """The state and the counts in a few words."""
        if self.changes is None:
            return "unknown"
        if self.state == "incomplete":
            return f"incomplete; {format_count(len(self.changes), 'known change')}, {self.unchanged} unchanged"
        return f"{format_count(len(self.changes), 'change')}, {self.unchanged} unchanged"


class LayerChange(Schema, frozen=True):
    """A layer that only one image has, or that has another position. `command` is its build step or its file name."""

    change: Literal["added", "removed", "moved"]
    digest: str
    size_bytes: int
    command: str


class ValueChange(Schema, frozen=True):
    """A setting with its values, a package with its versions, or a platform with its digests. Null means absent."""

    change: Change
    name: str
    old: str | None
    new: str | None


class FindingChange(Schema, frozen=True):
    """A finding that counts for only one image.

    Attributes:
        change: "suppressed" if the new image has it under an exception or a VEX statement. "unconfirmed" if it is not
            reported for the new image, whose scan could have missed it.
    """

    change: FindingOutcome
    id: str
    severity: Severity
    package: str
    version: str
    fixed_in: str


class ImageScan(NamedTuple):
    """The report on one image, and the URLs of the packages that its own scan has found."""

    report: ScanReport
    packages: set[str]


def differences[T](changes: Sequence[T], unchanged: int, notes: Sequence[str] = ()) -> Differences[T]:
    """Return a part of a comparison, which is incomplete if it has notes or too many changes."""
    if len(changes) > MAX_CHANGES:
        notes = [*notes, f"only {MAX_CHANGES} of {len(changes)} differences are listed"]
    return Differences("incomplete" if notes else "complete", tuple(notes), tuple(changes[:MAX_CHANGES]), unchanged)


def compare_values(
    old: Mapping[str, str], new: Mapping[str, str], notes: Sequence[str] = ()
) -> Differences[ValueChange]:
    """Compare whole values by name. Only the result shortens long texts."""
    names = sorted(old.keys() | new.keys())
    changes = []
    for name in names:
        if old.get(name) == new.get(name):
            continue
        change: Change = "changed" if name in new else "removed"
        old_text = JsonValue(old[name]).text if name in old else None
        new_text = JsonValue(new[name]).text if name in new else None
        changes.append(ValueChange(change if name in old else "added", JsonValue(name).text, old_text, new_text))
    return differences(changes, len(names) - len(changes), notes)


def compare_layers(old: ManifestInfo, new: ManifestInfo, commands: Mapping[str, str]) -> Differences[LayerChange]:
    """Compare the layers and their order. `commands` has the known build steps by digest."""
    if not (old.config and new.config):
        return Differences("unknown", ("one of the manifests is not an image manifest",))

    sizes = {layer.digest: layer.size for layer in (*old.layers, *new.layers)}
    old_shared, removed = _split_layers(old, new)
    new_shared, added = _split_layers(new, old)
    moved = [digest for digest, before in zip(new_shared, old_shared, strict=True) if digest != before]

    def describe(change: Literal["added", "removed", "moved"], digests: list[str]) -> list[LayerChange]:
        return [LayerChange(change, digest, sizes[digest], commands.get(digest, "")) for digest in digests]

    changes = [*describe("removed", removed), *describe("added", added), *describe("moved", moved)]
    return differences(changes, len(new_shared) - len(moved))


def _split_layers(image: ManifestInfo, other: ManifestInfo) -> tuple[list[str], list[str]]:
    """Return the digests of the layers that the other image also has, and those of the rest. A layer can repeat."""
    available = Counter(layer.digest for layer in other.layers)
    shared = []
    own = []
    for layer in image.layers:
        available[layer.digest] -= 1
        if available[layer.digest] >= 0:
            shared.append(layer.digest)
        else:
            own.append(layer.digest)
    return shared, own


def settings_of(config: bytes) -> dict[str, str] | None:
    """Return the values of a configuration by paths such as `config.Env.PATH`, or None if it is malformed."""
    try:
        return _flatten(config, "")
    except DECODE_ERRORS:
        return None


def _flatten(document: bytes, prefix: str) -> dict[str, str]:
    settings: dict[str, str] = {}
    for key, raw in _decode_object(document).items():
        # A key such as "config.User" must not hide the real setting.
        path = prefix + (repr(key) if "." in key and prefix != "config.Labels." else key)
        value = bytes(raw)
        if path in _LAYER_FIELDS or value == b"null":
            continue

        if path in _EXPANDED_FIELDS and value.startswith(b"{"):
            settings |= _flatten(value, f"{path}.")
        elif path == "config.Env":
            settings |= _environment(msgspec.json.decode(value, type=list[str]))
        elif value.startswith(b'"'):
            settings[path] = msgspec.json.decode(value, type=str)
        else:
            settings[path] = msgspec.json.format(value, indent=0).decode()
    return settings


def _environment(variables: list[str]) -> dict[str, str]:
    values = defaultdict[str, list[str]](list)
    for variable in variables:
        name, _, value = variable.partition("=")
        values[f"config.Env.{name}"].append(value)
    return {path: "\n".join(repeated) for path, repeated in values.items()}


def compare_packages(old: ImageScan, new: ImageScan) -> Differences[ValueChange]:
    """Compare the versions of each package, which is named as `TYPE/NAME`."""
    if reasons := _why_not_scanned(old, new):
        return Differences("unknown", reasons)
    scanner = old.report.external_scanner or new.report.external_scanner
    if scanner:
        return Differences("unknown", (unlisted_packages_gap(scanner).detail,))

    notes = []
    for side, scan in (("old", old), ("new", new)):
        notes += [f"{side} image: {gap.detail}" for gap in scan.report.gaps if gap.reason in _PACKAGE_GAPS]
    return compare_values(_versions(old.packages), _versions(new.packages), notes)


def compare_findings(old: ImageScan, new: ImageScan) -> Differences[FindingChange]:
    """Compare the findings by package name and id, so that an upgrade that does not fix one leaves it unchanged."""
    if reasons := _why_not_scanned(old, new):
        return Differences("unknown", reasons)
    if not (old.report.can_have_findings and new.report.can_have_findings):
        return Differences("unknown", ("the cluster has no advisories; an administrator can set them up",))

    before = _by_package_and_id(old.report.findings)
    after = _by_package_and_id(new.report.findings)
    suppressed = _by_package_and_id(new.report.suppressed)
    covered = _covered_packages(old, new)

    changes = [_finding_change("added", finding) for key, finding in after.items() if key not in before]
    for key, finding in before.items():
        if key in after:
            continue
        has_same_scanner = old.report.external_scanner == new.report.external_scanner
        is_covered = not new.report.gaps or normalize_name(finding.package) in covered
        outcome: FindingOutcome = "fixed" if has_same_scanner and is_covered else "unconfirmed"
        changes.append(_finding_change("suppressed" if key in suppressed else outcome, finding))

    notes = [f"old image: {gap.detail}" for gap in old.report.gaps]
    notes += [f"new image: {gap.detail}" for gap in new.report.gaps]
    if any(change.change == "unconfirmed" for change in changes):
        notes.append("the scan of the new image could have missed the unconfirmed findings")
    return differences(changes, len(before.keys() & after.keys()), notes)


def _covered_packages(old: ImageScan, new: ImageScan) -> set[str]:
    """Return the names of the new image's packages, unless it has a gap that could explain a missing finding."""
    if any(gap.reason == "not_matched" or gap not in old.report.gaps for gap in new.report.gaps):
        return set()
    return {normalize_name(parse_package(url).name) for url in new.packages}


def _why_not_scanned(old: ImageScan, new: ImageScan) -> tuple[str, ...]:
    reasons = []
    for side, report in (("old", old.report), ("new", new.report)):
        if report.status == "failed":
            reasons.append(f"the scan of the {side} image failed: {report.reason}")
        elif report.status == "pending":
            reasons.append(f"the {side} image has not been scanned yet; a writer can request a scan")
        elif report.scanned is None:
            reasons.append(f"the {side} manifest is not a container image, so it is not scanned")
    return tuple(reasons)


def _versions(urls: Iterable[str]) -> dict[str, str]:
    versions = defaultdict[str, set[str]](set)
    for package in map(parse_package, urls):
        versions[f"{package.type}/{package.name}"].add(package.version)
    return {name: ", ".join(sorted(found)) for name, found in versions.items()}


def _by_package_and_id(findings: Iterable[ScanFinding]) -> dict[tuple[str, str], ScanFinding]:
    return {(normalize_name(finding.package), finding.id): finding for finding in findings}


def _finding_change(change: FindingOutcome, finding: ScanFinding) -> FindingChange:
    return FindingChange(change, finding.id, finding.severity, finding.package, finding.version, finding.fixed_in)
