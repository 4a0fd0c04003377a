"""The detector, which compares each principal with its own past. It does no I/O, and its memory is bounded."""

import re
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence

import msgspec

from consensus.state.events import Event
from node.features.identity.anomalies.summary import ActivitySummary

Alarm = tuple[str, str, str]  # The signal, the principal, and the reason.
SIGNALS = ("mass-pull", "mass-delete", "denials", "new-network", "new-region", "release-moved")
HOUR_MS = 3_600_000
DAY_MS = 86_400_000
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
_RULES = (  # The signal, the window's length, the text, and the minimum.
    ("mass-pull", 600_000, "pulled {} repositories in 10 minutes", 40),
    ("mass-pull", DAY_MS, "pulled {} repositories in a day", 50),
    ("mass-delete", 600_000, "deleted {} tags and manifests in 10 minutes", 60),
    ("mass-delete", DAY_MS, "deleted {} tags and manifests in a day", 100),
    ("denials", 600_000, "was denied {} times in 10 minutes", 40),
    ("denials", DAY_MS, "was denied {} times in a day", 50),
)


class _Window(msgspec.Struct, array_like=True):
    """The count of one rule since `start_ms`, and the highest count of the earlier windows in each week."""

    start_ms: int = 0
    count: int = 0
    maximums: dict[int, int] = {}
    bits: bytes = b""  # A bitmap of the hashes of the repositories.

    def advance(self, now_ms: int, length_ms: int) -> None:
        if not 0 <= now_ms - self.start_ms < length_ms:
            week = self.start_ms // WEEK_MS
            self.maximums[week] = max(self.count, self.maximums.get(week, 0))
            self.maximums = dict(list(self.maximums.items())[-WEEKS:])  # These are in the order of their recording.
            self.start_ms = now_ms
            self.count = 0
            self.bits = b""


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
        self.profiles, self.learning_ms = profiles, learning_ms  # The profiles are ordered by last use.
        self.ignored: Sequence[str] = ()
        self._first_ms = min((each.first_ms for each in profiles.values()), default=None)
        self._reports = defaultdict[str, deque[int]](lambda: deque(maxlen=MAX_REPORTS_PER_HOUR))
        self._moves = defaultdict[str, deque[int]](lambda: deque(maxlen=FAILOVER_PRINCIPALS))

    def observe(self, summary: ActivitySummary, now_ms: int) -> list[Alarm]:
        """Return what is unusual about a principal's latest activity. All of it is learned, even what is reported."""
        profile = self._profile(summary.principal, now_ms)
        found = [*self._check_counts(profile, summary, now_ms), *self._check_place(profile, summary, now_ms)]
        return [alarm for signal, text in found for alarm in self._report(signal, summary.principal, text, now_ms)]

    def observe_tag(self, event: Event, earlier: Sequence[Event], trimmed_ms: int) -> list[Alarm]:
        """Check a release tag's `tag.set`, given its earlier events, newest first, and the time of the anchor event."""
        sets = [each for each in earlier if each.type == "tag.set"]
        previous = event.previous or (earlier[0].previous if earlier else "")  # The tag may have been deleted first.
        times = [each.time_ms for each in sets if each.digest == previous]
        days = (event.time_ms - min(times, default=trimmed_ms or event.time_ms)) // DAY_MS
        if previous in ("", event.digest) or days < 1 or sum(bool(each.previous) for each in sets) > 1:
            return []  # A tag that has moved twice before is expected to move.
        age = f"{'' if times else 'at least '}{days} day{'s' * (days > 1)}"
        text = f"moved the release tag {event.repository}:{event.tag}, which had pointed to {previous[:19]} for {age}"
        return self._report("release-moved", event.actor, text, event.time_ms)

    def _profile(self, principal: str, now_ms: int) -> PrincipalProfile:
        self._first_ms = min(self._first_ms or now_ms, now_ms)
        profile = self.profiles[principal] = self.profiles.pop(principal, PrincipalProfile(now_ms))
        profile.first_ms = min(profile.first_ms, now_ms)  # A fast clock must not extend the learning period.
        profile.new_network_ms = min(profile.new_network_ms, now_ms)
        if len(self.profiles) > MAX_PRINCIPALS:
            del self.profiles[next(iter(self.profiles))]
        return profile

    def _check_counts(self, profile: PrincipalProfile, new: ActivitySummary, now_ms: int) -> Iterator[tuple[str, str]]:
        counts = {"mass-pull": len(new.repositories), "mass-delete": new.deletes, "denials": new.denials}
        scale = NEWCOMER_FACTOR if now_ms - profile.first_ms < self.learning_ms else 1
        for signal, length_ms, text, minimum in (rule for rule in _RULES if counts[rule[0]]):
            window = profile.windows.setdefault(f"{signal}/{length_ms}", _Window())
            window.advance(now_ms, length_ms)
            window.count += counts[signal]
            if signal == "mass-pull":
                bits = int.from_bytes(window.bits) | sum(1 << each for each in new.repositories)
                window.count, window.bits = bits.bit_count(), bits.to_bytes(bits.bit_length() // 8 + 1)
            if window.count >= max(scale * minimum, FACTOR * (highest := max(window.maximums.values(), default=0))):
                yield signal, f"{text.format(window.count)}; its highest so far was {highest}"

    def _check_place(self, profile: PrincipalProfile, new: ActivitySummary, now_ms: int) -> Iterator[tuple[str, str]]:
        unknown = sorted(new.networks - profile.networks.keys())
        known = len(profile.networks)
        is_learned = known and now_ms - profile.first_ms >= self.learning_ms
        if is_learned and new.networks and new.region not in profile.regions:
            is_alone = _take_slot(self._moves[new.region], now_ms, 6 * HOUR_MS)
            if is_alone or unknown:
                source = min(unknown or new.networks)
                usual = ", ".join(sorted(profile.regions))
                yield "new-region", f"used the region {new.region} from {source}; so far it had used only {usual}"
        elif is_learned and unknown and now_ms - profile.new_network_ms >= self.learning_ms / 2:
            usual = f"{known} other network{'s' * (known > 1)}, most recently {next(reversed(profile.networks))}"
            yield "new-network", f"connected from {unknown[0]}; so far it had used {usual}"
        for network in sorted(new.networks):
            profile.networks[network] = profile.networks.pop(network, True)
            profile.regions.add(new.region)
        if unknown:
            profile.new_network_ms, profile.networks = now_ms, dict([*profile.networks.items()][-MAX_NETWORKS:])

    def _report(self, signal: str, principal: str, text: str, now_ms: int) -> list[Alarm]:
        """Return an alarm, but at most one per day for each signal and principal."""
        reported = self._profile(principal, now_ms).reported_ms
        if now_ms - (self._first_ms or now_ms) < self.learning_ms or abs(now_ms - reported.get(signal, 0)) < DAY_MS:
            return []
        if principal in self.ignored or not _take_slot(self._reports[signal], now_ms, HOUR_MS):
            return []
        reported[signal] = now_ms
        return [(signal, principal, f"{principal} {text}")]


def _take_slot(times: deque[int], now_ms: int, period_ms: int) -> bool:
    """Add a time, unless that would displace one that is less than a period old. Return whether it was added."""
    if is_free := len(times) != times.maxlen or abs(now_ms - times[0]) >= period_ms:
        times.append(now_ms)
    return is_free
