"""The images that a change would let an external scanner read."""

from __future__ import annotations

from consensus.model.policy import RESIDENCY_KIND
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.features.security.scanning.settings import ScanSettings
from node.resources.comparison import Comparison, Effect, ImpactCheck

_EXPOSED = Effect("expose", "external scanners would read {}")


def _compare(comparison: Comparison) -> None:
    before = ScanSettings(comparison.before)
    after = ScanSettings(comparison.after)
    for repository in comparison.repositories():
        known_urls = {scanner.url for scanner in before.scanners(repository.name).values()}
        names = [name for name, scanner in after.scanners(repository.name).items() if scanner.url not in known_urls]
        comparison.add_repository(_EXPOSED, repository, [f"ExternalScanner {name} selects it" for name in names])


CHECK = ImpactCheck("external scanners", (EXTERNAL_SCANNER.name, RESIDENCY_KIND), _compare)
