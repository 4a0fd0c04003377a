"""Tests of the search for further sources of a blob."""

from replication.fetch.sources import AdvertisedSources


def test_long_transfer_looks_for_sources_less_often_unless_it_has_none() -> None:
    advertised = AdvertisedSources(lambda: ["store"], 0.0, lambda *_: None)
    times = [step / 4 for step in range(32)]
    assert [now for now in times if advertised.poll(now, exhausted=False)] == [0, 0.25, 0.75, 1.75, 3.75, 5.75, 7.75]
    assert advertised.poll(8, exhausted=True) == ["store"]
