"""The resources on which scans and reports depend, compiled once for each change to them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from functools import cache, lru_cache, partial
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from consensus.model import globs
from consensus.model.drills import is_for_drills
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.projects import NO_PROJECT, project_of
from consensus.model.resource_index import ResourceIndex
from consensus.model.rules import SCAN_SETTINGS, RuleIndex
from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.view import ReadTxn
from node.cluster.settings import current_settings
from node.features.security.inspection.model import StatementIndex, index_statements
from node.features.security.scanning import kinds, queries
from node.features.security.scanning.kinds import ExternalScanner, VexSource, VulnerabilityException
from node.features.security.scanning.signatures import ADMISSION_KIND, SIGNER_KINDS, SignersByProject, SignerSet
from node.registry.checks import is_region_allowed

_UPSTREAM_KIND = "Upstream"
_OWN_KINDS = (SCAN_SETTINGS, kinds.EXTERNAL_SCANNER.name, kinds.EXCEPTION.name, kinds.VEX_SOURCE.name)
SETTINGS_KINDS = (*_OWN_KINDS, *SIGNER_KINDS, RESIDENCY_KIND, _UPSTREAM_KIND)  # Everything that a report depends on.
PROJECT_SETTINGS_KINDS = (ADMISSION_KIND, kinds.EXCEPTION.name)  # Those that can belong to a project.

_RECENT_REPOSITORIES = 2  # Each platform of an image asks for the rules of its repository, or of a promotion's target.

_SCANNERS = RuleIndex(kinds.EXTERNAL_SCANNER.name, ExternalScanner)
_EXCEPTIONS = RuleIndex(kinds.EXCEPTION.name, VulnerabilityException)
_VEX_SOURCES = RuleIndex(kinds.VEX_SOURCE.name, VexSource)
_VEX_STATEMENTS = ResourceIndex(kinds.VEX_SOURCE.name, lambda stored: cache(partial(_index_vex, stored.spec)))
_UPSTREAMS = ResourceIndex(_UPSTREAM_KIND, lambda stored: msgspec.json.decode(stored.spec, type=_UpstreamNames))


def _index_vex(spec: bytes) -> StatementIndex:
    return index_statements(msgspec.json.decode(spec, type=VexSource).statements())


class _UpstreamNames(msgspec.Struct, frozen=True):
    """The fields of an Upstream that name its images."""

    prefix: str
    url: str = ""
    hosts: tuple[str, ...] = ()

    def names_of(self, repository: str) -> list[str]:
        prefix = f"{self.prefix}/" if self.prefix else ""
        host = urlsplit(self.url).netloc.lower()
        aliases = ("docker.io", "index.docker.io") if f".{host}".endswith(".docker.io") else ()
        hosts = (host, *aliases, *self.hosts) if repository.startswith(prefix) else ()
        return [f"{name}/{repository.removeprefix(prefix)}" for name in hosts]


class NamedScanner(NamedTuple):
    """An ExternalScanner resource."""

    name: str
    spec: ExternalScanner


class ScanSettings:
    """The settings as of one transaction. The object can be used after it, and in any thread."""

    def __init__(self, txn: ReadTxn) -> None:
        self.policy = current_settings(txn).scan
        self._exceptions_of = lru_cache(_RECENT_REPOSITORIES)(txn.indexed(_EXCEPTIONS).of)
        self._omits_project_exceptions = False
        self.vex = txn.indexed(_VEX_SOURCES)
        statements = txn.indexed(_VEX_STATEMENTS).all
        self.statements: Callable[[str], StatementIndex] = lambda name: statements[name]()
        self._upstreams = txn.indexed(_UPSTREAMS).all
        self.policy_version = txn.kind_mod_index(SCAN_SETTINGS)
        self.signers = SignersByProject(txn)
        self.trust = self.signers.of(NO_PROJECT)
        self._scanners = txn.indexed(_SCANNERS)
        self._replication = txn.policy().policy
        self._has_feeds = queries.has_resources(txn, FEED_KIND)
        self._has_any_policy = queries.has_resources(txn, ADMISSION_KIND)

    @property
    def is_active(self) -> bool:
        """Whether any push can lead to a job."""
        return self._has_scans or self._has_any_policy or bool(self.trust.fingerprint)

    @property
    def has_built_in_scans(self) -> bool:
        """Whether the built-in scanner scans the images of any repository without being asked."""
        return self._has_feeds if self.policy.repositories is None else bool(self.policy.repositories)

    @property
    def _has_scans(self) -> bool:
        return self.has_built_in_scans or bool(self._scanners.all)

    def checks_content(self, repository: str, *, is_own_sbom: bool) -> bool:
        """Return whether a policy or a report may need the content of the repository's attachments to be checked."""
        has_cluster_policy = self._has_any_policy and self.signers.has_resources(NO_PROJECT)
        if has_cluster_policy or self.signers.has_resources(project_of(repository)):
            return True
        return not is_own_sbom and (self._has_scans or bool(self.trust.fingerprint))

    def signers_of(self, repository: str) -> list[SignerSet]:
        """Return the cluster-wide signers, followed by those of the repository's project if it has any."""
        own = self.signers.of(project_of(repository))
        return [self.trust, own] if own.ids else [self.trust]

    def exceptions_of(self, repository: str) -> Mapping[str, VulnerabilityException]:
        """Return the vulnerability exceptions that count in a repository, by qualified name."""
        exceptions = self._exceptions_of(repository)
        if not self._omits_project_exceptions:
            return exceptions
        return {name: exception for name, exception in exceptions.items() if "/" not in name}

    def upstream_names(self, repository: str) -> frozenset[str]:
        """Return the names, with their hosts, that a repository of the cache has at its upstream."""
        return frozenset(name for upstream in self._upstreams.values() for name in upstream.names_of(repository))

    def without_project_exceptions(self) -> ScanSettings:
        """Return the settings in which only cluster-wide vulnerability exceptions count."""
        settings = copy(self)
        settings._omits_project_exceptions = True
        return settings

    def scans_on_push(self, repository: str) -> bool:
        """Return whether the built-in scanner scans the repository's images without being asked."""
        selected = self.policy.repositories
        if selected is None:  # The layers of a drill's images are random bytes.
            return self._has_feeds and not is_for_drills(repository)
        return bool(selected) and globs.matches(selected, repository)

    def scanner_of(self, repository: str) -> NamedScanner | None:
        """Return the first external scanner by name that selects the repository and may read it.

        None means that the repository has the built-in scanner.
        """
        for name, scanner in self._scanners.of(repository).items():
            if self.may_read(scanner, repository):
                return NamedScanner(name, scanner)
        return None

    def may_read(self, scanner: ExternalScanner, repository: str) -> bool:
        """Return whether the repository's residency rules allow the scanner's region."""
        return is_region_allowed(self._replication, repository, scanner.region or "")
