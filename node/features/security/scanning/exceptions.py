"""The decision whether an exception or a trusted OpenVEX statement covers a finding (https://openvex.dev)."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

from packageurl import PackageURL

from consensus.model.names import Digest
from consensus.state.scans.commands import Job
from node.features.security.inspection.model import VexStatement
from node.features.security.scanning.kinds import VulnerabilityException
from node.features.security.scanning.manifests import ManifestReader
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import read_claims


class PackageName(NamedTuple):
    """The parts of a package URL. `name` is written as in its ecosystem, such as `@scope/name` or `group:artifact`."""

    type: str
    name: str
    version: str


@lru_cache(maxsize=8192)
def parse_package(url: str) -> PackageName:
    """Parse a package URL. For any other text, the type is empty and the name is that text."""
    try:
        parsed = PackageURL.from_string(url)
    except ValueError:
        return PackageName("", url, "")
    name = parsed.name
    if parsed.namespace and parsed.type not in ("deb", "rpm", "apk", "alpm"):
        name = f"{parsed.namespace}{':' if parsed.type == 'maven' else '/'}{name}"
    return PackageName(parsed.type, name, parsed.version or "")


def normalize_name(name: str) -> str:
    """Return the form in which people's and scanners' spellings of a package's name are compared (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


class Suppressions:
    """The exceptions and VEX statements that apply to one image, directly or through an index that contains it.

    They are those of the repository `scope`, which differs from the reader's in a promotion.

    Attributes:
        pending: The verifications that may add statements.
        expires_ms: The time at which the first of the exceptions or attestations ends, or None.
    """

    def __init__(self, reader: ManifestReader, digest: Digest, settings: ScanSettings, now_ms: int, scope: str) -> None:
        self._repository = scope
        self._digests = {*map(str, reader.with_ancestors(digest))}
        self._exceptions = defaultdict[str, list[tuple[str, VulnerabilityException]]](list)
        self._statements = defaultdict[str, list[tuple[str, VexStatement]]](list)
        self.pending = list[Job]()
        ends = list[int]()
        for name, exception in settings.exceptions.of(self._repository).items():
            ends_ms = int(1000 * exception.expires.timestamp())
            if ends_ms > now_ms and (not exception.digests or self._digests & {*exception.digests}):
                ends.append(ends_ms)
                for each in exception.vulnerabilities:
                    self._exceptions[each.upper()].append((name, exception))
        for name, source in settings.vex.of(self._repository).items():
            self._add(name, (each for each in settings.statements(name) if each.products))
            if source.signers:
                found = read_claims(reader, digest, settings.trust.fingerprint, now_ms)
                self.pending += found.pending
                for claim in found.by(source.signers):
                    ends.append(claim.expires_ms)
                    self._add(name, claim.statements)
        self.expires_ms = min(filter(None, ends), default=None)

    def reason(self, ids: Sequence[str], package: str, package_url: str) -> str:
        """Return why a finding with the given id and aliases does not count, or ""."""
        keys = [each.upper() for each in ids] if self._exceptions or self._statements else []
        for name, each in (item for key in keys for item in self._exceptions.get(key, ())):
            if not each.packages or normalize_name(package) in map(normalize_name, each.packages):
                return f"VulnerabilityException {name} of {each.owner}, until {each.expires:%Y-%m-%d}: {each.reason}"
        candidates = (item for key in keys for item in self._statements.get(key, ()))
        if matching := [item for item in candidates if self._applies(item[1], package_url)]:
            name, latest = max(matching, key=lambda item: (item[1].time_ms, not _clears(item[1])))
            if _clears(latest):
                return f"VexSource {name}: {latest.status} {latest.justification}".strip()
        return ""

    def _add(self, source: str, statements: Iterable[VexStatement]) -> None:
        for statement in statements:
            for each in statement.vulnerabilities:
                self._statements[each.upper()].append((source, statement))

    def _applies(self, statement: VexStatement, package_url: str) -> bool:
        """An attestation's statement without products is about its subject."""
        if not statement.products or any(map(self._is_this_image, statement.products)):
            parts = statement.subcomponents
            return not parts or any(_is_same_package(each, package_url) for each in parts)
        return any(_is_same_package(each, package_url) for each in statement.products)

    def _is_this_image(self, product: str) -> bool:
        type_, name, version = parse_package(product)
        if type_ not in ("oci", "docker"):
            return not type_ and product.rpartition("@")[2] in self._digests
        return version in self._digests if version else f"/{self._repository}".endswith(f"/{name}")


def _clears(statement: VexStatement) -> bool:
    return statement.status in ("not_affected", "fixed")


def _is_same_package(pattern: str, package_url: str) -> bool:
    wanted = parse_package(pattern)
    actual = parse_package(package_url)
    return bool(wanted.type) and wanted[:2] == actual[:2] and wanted.version in ("", actual.version)
