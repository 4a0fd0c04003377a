"""The images that a change would give more background copies."""

from consensus.model.policy import POLICY_KINDS
from consensus.state.read.view import ReadTxn
from node.cluster.members import members
from node.cluster.settings import SETTINGS_KIND, current_settings
from node.resources.comparison import Comparison, Effect, ImpactCheck
from replication.placement.planner import Layout
from replication.placement.rules import copies_of, denied_regions

_COPIED = Effect("copy", "more stores would keep a copy of {}")


def _compare(comparison: Comparison) -> None:
    staying = Layout(members(comparison.before)).staying

    def copies(txn: ReadTxn, repository: str) -> int:
        policy = txn.policy().policy
        wanted = copies_of(policy, repository, current_settings(txn).default_copies)
        excluded = denied_regions(policy, repository)
        return min(wanted, len({member.store or member.name for member in staying if member.region not in excluded}))

    for repository in comparison.repositories():
        before = max(1, copies(comparison.before, repository.name))
        after = copies(comparison.after, repository.name)
        if after > before:
            comparison.add_repository(_COPIED, repository, [f"the number of copies rises from {before} to {after}"])


CHECK = ImpactCheck("copies", (SETTINGS_KIND, *POLICY_KINDS), _compare)
