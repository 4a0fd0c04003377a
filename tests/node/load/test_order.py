"""The order in which waiting uploads start."""

import asyncio

from node.load import order
from node.load.messages import PlaceKey
from node.load.order import UploadOrder
from tests.support.virtual_time import on_virtual_time

NO_BACKLOGS = frozenset()


def place(client, repository="a/app"):
    return PlaceKey(repository.partition("/")[0], repository, client)


async def arrive(queue, request, key, connection=0, backlogs=NO_BACKLOGS):
    queue.add(request, key, connection, backlogs)
    await asyncio.sleep(1)


def take(queue, full=NO_BACKLOGS):
    return queue.take_next(full, may_start_push=True)


async def drain(queue):
    """Return the requests in the order of their turns, which are a second apart."""
    requests = []
    while turn := take(queue):
        requests += turn
        await asyncio.sleep(1)
    return requests


@on_virtual_time
async def test_uploads_of_a_push_start_together_and_the_oldest_push_is_first():
    queue = UploadOrder()
    for layer in range(3):
        for client in ("old", "new"):
            queue.add((client, layer), place(client), layer, NO_BACKLOGS)
            await asyncio.sleep(0.01)

    assert take(queue) == [("old", 0), ("old", 1), ("old", 2)]
    assert take(queue) == [("new", 0), ("new", 1), ("new", 2)]
    assert (take(queue), len(queue)) == ([], 0)


@on_virtual_time
async def test_shares_take_turns_however_many_repositories_they_have():
    queue = UploadOrder()
    for number in range(3):
        await arrive(queue, f"a{number}", place("ci", f"a/app{number}"))
    for number in range(2):
        await arrive(queue, f"b{number}", place(f"ci{number}", "b/app"))

    assert await drain(queue) == ["a0", "b0", "a1", "b1", "a2"]


@on_virtual_time
async def test_matrix_does_not_starve_another_repository_of_its_project():
    queue = UploadOrder()
    for number in range(4):
        await arrive(queue, f"matrix{number}", place(f"runner{number}"))
    await arrive(queue, "other", place("ci", "a/other"))

    assert await drain(queue) == ["matrix0", "other", "matrix1", "matrix2", "matrix3"]


@on_virtual_time
async def test_retry_keeps_its_place_until_that_has_been_unused_for_two_minutes():
    queue = UploadOrder()
    for client in ("patient", "gone"):
        await arrive(queue, client, place(client))
        queue.withdraw(client)
    await arrive(queue, "later", place("later"))
    await asyncio.sleep(60)
    await arrive(queue, "patient again", place("patient"))
    await asyncio.sleep(order.PLACE_SECONDS - 60)
    await arrive(queue, "gone again", place("gone"))

    assert await drain(queue) == ["patient again", "later", "gone again"]


@on_virtual_time
async def test_started_push_goes_first_until_its_manifest():
    queue = UploadOrder()
    await arrive(queue, "layer", place("docker"))
    await arrive(queue, "other share", place("ci", "b/app"))
    await arrive(queue, "same share", place("ci"))
    assert take(queue) == ["layer"]

    await arrive(queue, "config", place("docker"))
    assert queue.take_next(NO_BACKLOGS, may_start_push=False) == ["config"]
    assert queue.take_next(NO_BACKLOGS, may_start_push=False) == []

    queue.end_place(place("docker"))
    await arrive(queue, "next image", place("docker"))
    assert await drain(queue) == ["other share", "same share", "next image"]


@on_virtual_time
async def test_push_whose_layer_outlasted_its_place_goes_on():
    queue = UploadOrder()
    await arrive(queue, "huge layer", place("docker"))
    assert take(queue) == ["huge layer"]
    await asyncio.sleep(10 * order.PLACE_SECONDS)
    await arrive(queue, "burst", place("ci", "b/app"))

    queue.record_progress(place("docker"), 0)
    await arrive(queue, "config", place("docker"))
    assert await drain(queue) == ["config", "burst"]


@on_virtual_time
async def test_share_with_many_started_pushes_passes_others_only_within_its_allowance():
    queue = UploadOrder()
    for number in range(10 * order.SHARE_ALLOWANCE):
        queue.record_progress(place(f"ci{number}"), 0)
        queue.add(number, place(f"ci{number}"), 0, NO_BACKLOGS)
    await arrive(queue, "other", place("ci", "b/app"))

    assert (await drain(queue)).index("other") <= 2 * order.SHARE_ALLOWANCE


@on_virtual_time
async def test_client_that_never_sends_a_manifest_goes_to_the_back_of_its_share():
    queue = UploadOrder()
    for number in range(2 * order.PLACE_ALLOWANCE):
        await arrive(queue, number, place("endless"))
        queue.record_progress(place("endless"), 1)
    await arrive(queue, "other", place("ci", "a/other"))

    assert (await drain(queue)).index("other") == order.PLACE_ALLOWANCE


@on_virtual_time
async def test_pushes_that_share_a_place_keep_their_order_through_retries():
    queue = UploadOrder()
    shared = place("one address without tokens")
    for connection, request in enumerate(["first", "second", "third"]):
        await arrive(queue, request, shared, connection)
    queue.withdraw("second")
    await arrive(queue, "second again", shared, 7)
    assert take(queue) == ["first"]

    queue.record_progress(shared, 0)
    await arrive(queue, "config of first", shared, 0)
    assert await drain(queue) == ["config of first", "second again", "third"]


@on_virtual_time
async def test_full_backlog_holds_only_the_uploads_that_would_add_to_it():
    queue = UploadOrder()
    await arrive(queue, "to us", place("ci"), backlogs=frozenset({"us"}))
    await arrive(queue, "to ap", place("ci", "a/other"), backlogs=frozenset({"ap"}))

    assert take(queue, frozenset({"us"})) == ["to ap"]
    assert take(queue, frozenset({"us"})) == []
    assert take(queue) == ["to us"]
