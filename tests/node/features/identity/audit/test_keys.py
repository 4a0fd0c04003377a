"""The key that made a change, in the events, the audit records and the history of a tag."""

from __future__ import annotations

from pathlib import Path

from consensus.state.commands.events import TrimEvents
from tests.support.access import headers_of, secured_node
from tests.support.gateway.audit import run_audit
from tests.support.management import document


async def test_changes_name_their_key_only_to_auditors_and_until_they_are_trimmed(data_dir: Path) -> None:
    async with secured_node(data_dir) as node:
        admin = node.admin
        await admin.node.push_image("team/app", "v1")
        manifest = await admin.node.client.get("/v2/team/app/manifests/v1")
        first = await node.robot("ci", "admin")
        second_key = await admin.post("/robots/ci/keys")
        second = (second_key["username"], second_key["secret"])
        (first_id,) = {key["id"] for key in await admin.items("/robots/ci/keys")} - {second_key["id"]}

        token = await node.bearer(second, "repository:team/app:pull,push")
        for tag, sender in (("basic", first), ("token", token)):
            headers = headers_of(sender) | {"content-type": manifest.headers["content-type"]}
            response = await node.client.put(f"/v2/team/app/manifests/{tag}", content=manifest.content, headers=headers)
            assert response.status_code == 201
        (await node.call(first, "POST", "/apply", resources=[document("Project", "shop")])).raise_for_status()

        records = await admin.items("/audit/records")
        keys = [(record.get("tag") or record["resource"], record["key"]) for record in records if "key" in record]
        assert keys == [("basic", first_id), ("token", second_key["id"]), ("Project/shop", first_id)]
        events = await admin.items("/events", types="tag.set")
        assert [event["key"] for event in events] == ["", first_id, second_key["id"]]
        assert f"key {first_id}  team/app:basic" in (await run_audit(admin, "list")).stdout
        assert (await run_audit(admin, "verify")).exit_code == 0

        reader = await node.robot("reader", "reader")
        for sender, expected in ((first, first_id), (reader, "")):
            history = await node.call(sender, "GET", "/repositories/team/app/tags/basic/history")
            assert [change["key"] for change in history.json()["items"]] == [expected]

        await admin.services.proposer.propose(TrimEvents(int(events[-1]["cursor"]), 0))
        stored = await admin.services.read(lambda txn: txn.query("SELECT key FROM event_keys"))
        assert stored == [(first_id,)]
