"""Tests for the command `api`."""

from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal  # noqa: PLC0414


async def test_api_sends_requests_only_to_the_selected_server(terminal: Terminal) -> None:
    await terminal.log_in(await terminal.node.user("root", "admin"))
    for path in ("auth/identity", "/auth/identity", "/api/v1/auth/identity"):
        assert '"user:root"' in await terminal.run(f"api {path}")
    assert '"allowed": true' in await terminal.run("api -X get auth/permission?action=push -f repositories=a")

    await terminal.run("api -X PUT resources/Robot/ci -F spec={} -f owner=1")
    await terminal.run("api -X PUT resources/Robot/cd --input -", '{"spec": {}}')
    await terminal.run("api -X DELETE resources/Robot/ci")
    assert "not found" in await terminal.run("api resources/Robot/ci", code=1)

    for arguments in ("https://example.com/", "//example.com/", "apply -f x", "apply --input -"):
        await terminal.run(f"api {arguments}", "{", code=2)
