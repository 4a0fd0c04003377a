"""The detector, which compares each principal with its own past. It does no I/O, and its memory is bounded."""

import re
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from consensus.model.shares import account_group
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.events import Event
from consensus.system.turns import in_turns, may_take_more
from node.features.identity.anomalies.summary import ActivitySummary

SIGNALS = ("mass-pull", "mass-delete", "denials", "new-network", "new-region", "release-moved")
HOUR_MS = 3_600_000
WEEK_MS = 604_800_000
MAX_PRINCIPALS = 5000
MAX_NETWORKS = 32
WEEKS = 5
MAX_REPORTS_PER_HOUR = 20  # Per signal, so that a flood of denials cannot hide a mass delete.
FACTOR = 3  # A count is unusual if it exceeds the principal's maximum by this factor, and reaches the rule's minimum.
NEWCOMER_FACTOR = 4  # This multiplies the minimum for a principal that is still in its learning period.
FAILOVER_PRINCIPALS = 3  # If this many principals have just moved to a region, clients are being routed there.
TAG_EVENTS = 8  # The number of a tag's earlier events that `observe_tag` needs.
RELEASE_TAG = re.compile(r"v?\d+\.\d+\.\d+([-_].*)?")  # Tags such as 1.2 and latest are expected to move.


class ActivityAlarm(NamedTuple):
    """A report of unusual activity. `signal` is one of SIGNALS, and `reason` is a sentence for people."""

    signal: str
    principal: str
    reason: str
    repository: str | None = None  # The repository that the reason names.


class _Report(NamedTuple):
    group: str  # See `account_group`.
    time_ms: int


class _Rule(NamedTuple):
    signal: str
    window_ms: int
    text: str
    minimum: int


_RULES = (
    _Rule("mass-pull", 600_000, "pulled {} repositories in 10 minutes", 40),
    _Rule("mass-pull", DAY_MS, "pulled {} repositories in a day", 50),
    _Rule("mass-delete", 600_000, "deleted {} tags and manifests in 10 minutes", 60),
    _Rule("mass-delete", DAY_MS, "deleted {} tags and manifests in a day", 100),
    _Rule("denials", 600_000, "was denied {} times in 10 minutes", 40),
    _Rule("denials", DAY_MS, "was denied {} times in a day", 50),
)


class _Window(msgspec.Struct, array_like=True):
    """The count of one rule since `start_ms`, and the highest count of the earlier windows in each week."""

    start_ms: int = 0
    count: int = 0
    maximums: dict[int, int] = {}
    bits: bytes = b""  # A bitmap of the hashes of the repositories.

    def advance(self, now_ms: int, length_ms: int) -> None:
        """Record the count and start a new window, unless `now_ms` is within this one."""
        if 0 <= now_ms - self.start_ms < length_ms:
            return

        week = self.start_ms // WEEK_MS
        self.maximums[week] = max(self.count, self.maximums.get(week, 0))
        self.maximums = dict(list(self.maximums.items())[-WEEKS:])  # These are in the order of their recording.

        self.start_ms = now_ms
        self.count = 0
        self.bits = b""

    def count_distinct(self, hashes: set[int]) -> None:
        """Count the repositories with these hashes, unless the window has counted them already."""
        bitmap = int.from_bytes(self.bits) | sum(1 << position for position in hashes)
        self.count = bitmap.bit_count()
        self.bits = bitmap.to_bytes(bitmap.bit_length() // 8 + 1)


class PrincipalProfile(msgspec.Struct, array_like=True):
    """The learned behavior of one principal. `networks` is ordered by last use."""

    first_ms: int
    new_network_ms: int = 0
    networks: dict[str, bool] = {}
    regions: set[str] = set()
    windows: dict[str, _Window] = {}
    reported_ms: dict[str, int] = {}


class ActivityDetector:
    """A detector that reports nothing until the oldest of its `profiles` is `learning_ms` old."""

    def __init__(self, profiles: dict[str, PrincipalProfile], learning_ms: int = WEEK_MS) -> None:
        self.profiles = profiles  # Ordered by last use.
        self.learning_ms = learning_ms
        self.ignored: Sequence[str] = ()
        self._first_ms = min((profile.first_ms for profile in profiles.values()), default=None)
        self._reports = defaultdict[str, list[_Report]](list)  # By signal.
        self._moves = defaultdict[str, deque[int]](lambda: deque(maxlen=FAILOVER_PRINCIPALS))

    def observe(self, summary: ActivitySummary, now_ms: int) -> list[ActivityAlarm]:
        """Return what is unusual about a principal's latest activity. All of it is learned, even what is reported."""
        profile = self._profile(summary.principal, now_ms)
        found = [*self._check_counts(profile, summary, now_ms), *self._check_place(profile, summary, now_ms)]
        _learn_place(profile, summary, now_ms)

        alarms = []
        for signal, text in found:
            alarms += self._report(signal, summary.principal, text, now_ms)
        return alarms

    def observe_tag(self, event: Event, earlier: Sequence[Event], trimmed_ms: int) -> list[ActivityAlarm]:
        """Check a release tag's `tag.set`, given its earlier events, newest first, and the time of the anchor event."""
        previous = event.previous
        if not previous and earlier:  # The tag may have been deleted first.
            previous = earlier[0].previous
        if previous in ("", event.digest):
            return []

        set_events = [change for change in earlier if change.type == "tag.set"]
        moves = [change for change in set_events if change.previous]
        if len(moves) > 1:  # A tag that has moved twice before is expected to move.
            return []

        set_times_ms = [change.time_ms for change in set_events if change.digest == previous]
        since_ms = min(set_times_ms, default=trimmed_ms or event.time_ms)
        days = (event.time_ms - since_ms) // DAY_MS
        if days < 1:
            return []

        age = "1 day" if days == 1 else f"{days} days"
        if not set_times_ms:
            age = f"at least {age}"
        text = f"moved the release tag {event.repository}:{event.tag}, which had pointed to {previous[:19]} for {age}"
        alarms = self._report("release-moved", event.actor, text, event.time_ms)
        return [alarm._replace(repository=event.repository) for alarm in alarms]

    def _profile(self, principal: str, now_ms: int) -> PrincipalProfile:
        """Return the profile of a principal, which becomes the most recently used one."""
        self._first_ms = min(self._first_ms or now_ms, now_ms)
        profile = self.profiles.pop(principal, PrincipalProfile(now_ms))
        self.profiles[principal] = profile

        profile.first_ms = min(profile.first_ms, now_ms)  # A fast clock must not extend the learning period.
        profile.new_network_ms = min(profile.new_network_ms, now_ms)
        if len(self.profiles) > MAX_PRINCIPALS:
            del self.profiles[in_turns(reversed(self.profiles), account_group)[-1]]  # The largest group's oldest.
        return profile

    def _check_counts(self, profile: PrincipalProfile, new: ActivitySummary, now_ms: int) -> Iterator[tuple[str, str]]:
        """Count new activity, and yield the signal and the text of each rule whose count is unusual."""
        counts = {"mass-pull": len(new.repositories), "mass-delete": new.deletes, "denials": new.denials}
        scale = NEWCOMER_FACTOR if now_ms - profile.first_ms < self.learning_ms else 1
        for rule in _RULES:
            if not counts[rule.signal]:
                continue

            window = profile.windows.setdefault(f"{rule.signal}/{rule.window_ms}", _Window())
            window.advance(now_ms, rule.window_ms)
            if rule.signal == "mass-pull":
                window.count_distinct(new.repositories)
            else:
                window.count += counts[rule.signal]

            highest = max(window.maximums.values(), default=0)
            if window.count >= max(scale * rule.minimum, FACTOR * highest):
                yield rule.signal, f"{rule.text.format(window.count)}; its highest so far was {highest}"

    def _check_place(self, profile: PrincipalProfile, new: ActivitySummary, now_ms: int) -> Iterator[tuple[str, str]]:
        """Yield a signal and its text if the activity comes from an unusual region or network."""
        is_learning = now_ms - profile.first_ms < self.learning_ms
        if is_learning or not profile.networks:
            return

        unknown = sorted(new.networks - profile.networks.keys())
        has_stable_networks = now_ms - profile.new_network_ms >= self.learning_ms / 2
        if new.networks and new.region not in profile.regions:
            is_alone = _take_slot(self._moves[new.region], now_ms, 6 * HOUR_MS)
            if is_alone or unknown:
                source = min(unknown or new.networks)
                usual = ", ".join(sorted(profile.regions))
                yield "new-region", f"used the region {new.region} from {source}; so far it had used only {usual}"
        elif unknown and has_stable_networks:
            count = len(profile.networks)
            usual = "1 other network" if count == 1 else f"{count} other networks"
            latest = next(reversed(profile.networks))
            yield "new-network", f"connected from {unknown[0]}; so far it had used {usual}, most recently {latest}"

    def _report(self, signal: str, principal: str, text: str, now_ms: int) -> list[ActivityAlarm]:
        """Return an alarm, but at most one per day for each signal and principal."""
        reported_ms = self._profile(principal, now_ms).reported_ms
        is_learning = now_ms - (self._first_ms or now_ms) < self.learning_ms
        is_repeated = abs(now_ms - reported_ms.get(signal, 0)) < DAY_MS
        if is_learning or is_repeated or principal in self.ignored:
            return []
        recent = [report for report in self._reports[signal] if abs(now_ms - report.time_ms) < HOUR_MS]
        group = account_group(principal)
        if not may_take_more(sum(report.group == group for report in recent), len(recent), MAX_REPORTS_PER_HOUR):
            return []

        self._reports[signal] = [*recent, _Report(group, now_ms)]
        reported_ms[signal] = now_ms
        return [ActivityAlarm(signal, principal, f"{principal} {text}")]


def _learn_place(profile: PrincipalProfile, new: ActivitySummary, now_ms: int) -> None:
    """Add the networks and the region of new activity to a profile."""
    unknown = new.networks - profile.networks.keys()
    for network in sorted(new.networks):
        profile.networks[network] = profile.networks.pop(network, True)  # This moves the network to the end.
        profile.regions.add(new.region)

    if unknown:
        profile.new_network_ms = now_ms
        profile.networks = dict(list(profile.networks.items())[-MAX_NETWORKS:])


def _take_slot(times: deque[int], now_ms: int, period_ms: int) -> bool:
    """Add a time, unless that would displace one that is less than a period old. Return whether it was added."""
    is_free = len(times) != times.maxlen or abs(now_ms - times[0]) >= period_ms
    if is_free:
        times.append(now_ms)
    return is_free
