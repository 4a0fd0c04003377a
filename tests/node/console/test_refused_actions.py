"""A refused button of the retention and webhook pages returns to its page with the reason."""

from __future__ import annotations

from pathlib import Path

from tests.support.console.client import Browser, Document
from tests.support.lifecycle.receiver import running_receiver
from tests.support.lifecycle.retention import Repo, policy
from tests.support.lifecycle.webhooks import webhook
from tests.support.management import document, managed_node


async def test_failed_webhook_test_and_refused_undo_return_to_their_pages(data_dir: Path) -> None:
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.1/32"]}) as api:
        browser = Browser(api, "http://localhost")
        with running_receiver() as receiver:
            receiver.status = 500
            await api.apply(webhook(receiver.url))
            failed = Document(await browser.submit("/ui/policies/webhooks/deploy", "Send test")).text
        assert "The test event failed: " in failed
        assert "Recent deliveries" in failed

        repo = Repo(api)
        await repo.images("old", "new")
        await api.apply(policy(keep_last=1))
        await repo.run()
        await api.apply(document("TagRule", "names", {"repositories": ["**"], "deny": ["old"]}))
        refused = Document(await browser.submit(await browser.submit("/ui/policies", "Undo"), "Undo")).text
        assert "team/app:old is not allowed" in refused
        assert "Last runs" in refused
