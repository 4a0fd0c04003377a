"""The metrics of the `admission` feature."""

from node.telemetry.metric_types import Counter

VIOLATIONS = Counter(
    "meridian_admission_violations_total",
    "Pulls and promotions of images that break an admission policy, by what happened: denied, warned or bypassed with"
    " the permission pull-unverified.",
    outcome=("denied", "warned", "bypassed"),
)

METRICS = (VIOLATIONS,)
