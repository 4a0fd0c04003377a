"""The detection of a lack of CPU time."""

from consensus.system.overload import CALM_SECONDS, OverloadDetector


def test_overload_lasts_while_the_process_waits_for_the_cpu_and_a_few_seconds_more() -> None:
    waited_seconds = 100.0
    detector = OverloadDetector(0.0, lambda: waited_seconds)
    overloaded = []
    for now in range(1, 30):
        waited_seconds += 0.6 if 5 <= now <= 10 else 0.05
        if detector.is_overloaded(now):
            overloaded.append(now)
    assert overloaded == list(range(5, 10 + int(CALM_SECONDS)))
