"""The properties of every page: what a reader sees, escaping, security headers, and the response to odd input."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from chaos.harness.access import binding
from node.console.submission import MAX_FORM_FIELDS
from node.local.artifacts import build_config, build_index, build_layer, build_manifest, json_blob
from tests.support.access import SecuredNode
from tests.support.console.client import LIVE, Browser, Document, console_node, paths
from tests.support.console.images import push_built
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.management import document, drill_progress, drill_summary

pytestmark = pytest.mark.usefixtures("quick_usage_reports")

SCRIPT = "\"'></title></textarea><xss onx=1>`<xss>`"
LIST_PARAMETERS = {  # Each is sent alone, because a refused parameter would hide the effect of the others.
    "repositories": "q tags_after sort order view",
    "activity": "repositories types actor period until",
    "images": "platform summary",
    "security": "vulnerability package preview",
}
FORM = {"name": "ci", "repository": "team/app", "reference": "v1", "region": "eu", "days": "1", "version": "1"}
FORM |= {"role": "admin", "repositories": "**", "password": "a new long password", "digest": "", "member": ""}
FORM |= {"run": "1", "id": "1", "password_again": FORM["password"]}
FORM |= {"target": "team/other", "change": "describe", "tag:v1": "sha256:" + "0" * 64}


def check(response: httpx.Response) -> None:
    """Check that a response is no server error, has the security headers, and contains no injected markup."""
    assert response.status_code < 500, (response.url, Document(response).text)
    policy = response.headers["content-security-policy"]
    assert ("default-src 'none'" in policy, "frame-ancestors 'none'" in policy, "unsafe" in policy) == (
        True,
        True,
        False,
    )
    assert response.headers["x-content-type-options"] == "nosniff"
    assert response.headers["cache-control"] == "no-store"
    for tag, attributes in Document(response).elements:
        assert tag != "xss", response.url
        assert not [name for name in attributes if name.startswith("on") or name == "style"], response.url
        assert tag != "script" or f"script-src 'nonce-{attributes['nonce']}';" in policy
        assert not attributes.get("href", "").startswith(("javascript:", "//")), response.url


RANDOM_VALUES = r'nonce="\w+"|name="console:render" value="\w+"'


async def create_reader(node: SecuredNode) -> Browser:
    """Log in a user who may pull team/** except for team/secret*, and may list everything."""
    credentials = await node.user("alice", "reader", "team/**")
    deny = binding("deny", "user:alice", "reader", "team/secret*", effect="deny")
    await node.admin.apply(
        document("Role", "lister", {"actions": ["list"]}), binding("l", "user:alice", "lister"), deny
    )
    return await Browser(node).log_in(credentials)


@pytest.mark.e2e
async def test_hidden_repositories_change_no_page_of_a_reader(secured: SecuredNode) -> None:
    push, hidden = secured.admin.node.push_image, ["secret/app", "team/secret"]
    digest = await push("team/app", "v1")
    browser = await create_reader(secured)
    names = [f"{each}{reference}" for each in (*hidden, "team/app") for reference in (":v1", f"@{digest}")]
    targets = paths("GET", repository=[*hidden, "team/app"], name=names)
    searches = ["q=secret", "q=:", "q=v1", "q=secret:v", "after=1", "q=v&tags_after=1", "sort=size", "view=all"]
    searches += ["repositories=**", "repositories=team/secret", "types=tag.*", "after=9999"]
    lists = [each for each in paths("GET", repository=hidden[1:]) if re.search("repositories|activity", each)]
    targets += [f"{path}?{search}" for path in lists for search in searches]

    async def crawl() -> dict[tuple[str, bool], tuple[int, str]]:
        pages = {(each, bool(live)): await browser.get(each, headers=live) for each in targets for live in ({}, LIVE)}
        return {key: (each.status_code, re.sub(RANDOM_VALUES, "", each.text)) for key, each in pages.items()}

    before = await crawl()
    for repository in hidden:
        await push(repository, "v1")  # The reader knows this digest from team/app.
        await push(repository, "v2-secret", "other")
    await secured.robot("secret", "reader", "secret/**")
    for key, page in (await crawl()).items():
        assert page == before[key], key
    assert all("team/app" in before[each, True][1] for each in ("/ui/repositories?q=v1", "/ui/activity"))
    assert {before[f"/ui/repositories/{each}", False][0] for each in hidden} == {403}


async def test_a_reader_can_change_nothing(secured: SecuredNode) -> None:
    old, _ = [await secured.admin.node.push_image("team/app", "v1", seed) for seed in "ab"]
    await secured.robot("ci")
    await secured.user("ci")
    await secured.admin.post("/projects", name="team")
    browser, applied = await create_reader(secured), secured.services.state.applied()
    own = ("/ui/login", "/ui/logout", "/ui/access", "/ui/access/revoke")  # These concern the reader's own account.
    for path in (each for each in paths("POST", name=["ci"]) if each not in own):
        for extra in ({}, {"existing": "yes", "change": "rename"}, {"change": "delete", "deletion": "1"}):
            response = await browser.send_form(path, FORM | extra | {"digest": old, "confirmed": "1", "apply": "1"})
            assert response.status_code == 403, path
    assert secured.services.state.applied() == applied


@pytest.mark.e2e
@pytest.mark.usefixtures("cheap_passwords")
async def test_stored_script_is_shown_as_text(data_dir: Path) -> None:
    pairs, layer = {SCRIPT: SCRIPT}, build_layer({"a": b"a"})
    settings = {"Labels": pairs, "Env": [SCRIPT], "Cmd": [SCRIPT]}
    config = build_config([layer], os=SCRIPT, author=SCRIPT, config=settings, history=[{"created_by": SCRIPT}])
    image = build_manifest(config, [layer], annotations=pairs)
    chart = json_blob("application/vnd.cncf.helm.config.v1+json", {"name": SCRIPT, "home": "javascript:alert(1)"})
    file = json_blob("text/plain", "", {"org.opencontainers.image.title": SCRIPT})
    documents = dict.fromkeys(("chart/README.md", "chart/values.yaml", "chart/LICENSE"), SCRIPT.encode())
    archive = build_layer(documents, "application/vnd.cncf.helm.chart.content.v1.tar+gzip")
    index = build_index([(image, {"platform": {"os": SCRIPT, "architecture": SCRIPT}})])
    async with console_node(data_dir) as node:
        for tag, each in {"v1": image, "index": index, "chart": build_manifest(chart, [file, archive])}.items():
            await push_built(node.admin.node, "team/app", each, tag)
        await node.robot("ci", description=SCRIPT)
        texts = {"description": SCRIPT, "readme": f"{SCRIPT}\n\n[a](javascript:alert(1)) [b](//example.com)"}
        (await node.admin.client.put("/repository-descriptions/team/app", json=texts)).raise_for_status()
        report = drill_summary(errors=[SCRIPT], faults=[{"title": SCRIPT, "phases": {"<xss>": 1}}])
        recorded = await node.admin.client.put("/drill-runs/1", json={"progress": drill_progress(report=report)})
        drill = recorded.raise_for_status().json()
        await node.client.get("/token", auth=(SCRIPT, SCRIPT))
        with running_issuer() as issuer:
            provider = document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID})
            await node.admin.apply(provider, binding("all", "authenticated", "admin"))
            issuer.claims |= {"preferred_username": "\"'><xss>", "groups": ["\"'><xss>"]}
            browser = Browser(node)
            url = (await browser.get("/ui/login/sso?provider=corp")).headers["location"]
            reply = {"code": issuer.sign_in(url), "state": httpx.URL(url).params["state"]}
            assert (await browser.get("/ui/login/callback", params=reply)).status_code == 303
        names, shown = ["team/app:v1", "team/app:index", "team/app:chart", "ci"], set()
        for path in paths("GET", name=names, id=[drill["id"]]):
            check(response := await browser.get(path))
            shown |= (
                {path} if SCRIPT in Document(response).text or SCRIPT in str(Document(response).elements) else set()
            )
        assert shown >= {"/ui/access/robots", f"/ui/operations/drills/{drill['id']}", "/ui/images/team/app:chart"}
        assert Document(await browser.get("/ui/images/team/app:v1?tab=contents")).text.count(SCRIPT) >= 8
        users = await browser.get("/ui/access/users")
        assert Document(users).text.count("\"'><xss>") >= 3
        check(question := await browser.submit(users, "Delete"))
        assert (await browser.submit(question, "Delete")).status_code == 303
        assert not await node.admin.items("/users")


@pytest.mark.e2e
@pytest.mark.parametrize("odd", [SCRIPT, "\0\r\n\u202e😀%ff../{kind}*[", "9" * 18], ids=["script", "control", "number"])
async def test_odd_parameters_are_refused_or_escaped(secured: SecuredNode, admin: Browser, odd: str) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    await secured.robot("ci")
    segment = [quote(odd, safe="")]
    names = [*segment, f"team/app:{segment[0]}", f"team/app@{segment[0]}"]
    for path in {
        *paths("GET", name=names, repository=segment, kind=[*segment, "Robot"], id=segment),
        f"/ui/{names[0]}",
    }:
        check(await admin.get(path))
    for path in paths("GET", name=["team/app:v1"]):
        singly = next((text.split() for part, text in LIST_PARAMETERS.items() if part in path), [])
        for names in (*([each] for each in singly), ["after", "next", "provider", "name", "username", "state"]):
            check(await admin.get(path, params=dict.fromkeys(names, odd)))
    for path in (each for each in paths("POST", name=["ci"]) if each != "/ui/logout"):
        for name in ("name", "repository", "reference", "digest", "days", "repositories"):
            check(await admin.send_form(path, FORM | {name: odd, "region": odd, "member": odd, "confirmed": "1"}))
        check(await admin.send_form(path, dict.fromkeys([*FORM, odd, "username", "spec.description"], odd)))
    assert (await admin.get("/ui/access")).status_code == 200


@pytest.mark.e2e
async def test_odd_headers_cookies_and_bodies_cause_no_server_error(admin: Browser) -> None:
    token = admin.cookies["__Host-meridian_csrf"].encode()
    for path in paths("POST", name=["ci"]):
        for body in (b"\xff", b"a=%ff", b"a&" * MAX_FORM_FIELDS, b"a" * (2**20 + 1)):
            check(response := await admin.post(path, content=b"csrf=" + token + b"&" + body))
            assert response.status_code in (400, 413), path
    for method in ("HEAD", "PUT", "OPTIONS", "POST"):
        for path in ("/ui/", "/ui//", "/ui/%ff?%ff=%ff&&=", "/ui/static/..%2fapp.py", "/ui/images/", "/ui/images/@:"):
            check(await admin.request(method, path))
    for value in (b"", b"\xff", b"[:]", b"[1.2]:1", b"a:99999", SCRIPT.encode()):
        for name in (b"host", b"origin", b"x-forwarded-host", b"x-request-id", b"user-agent", b"authorization"):
            headers = httpx.Headers({b"origin": b"https://a", b"cookie": b"meridian_csrf=1"} | {name: value})
            check(await admin.post("/ui/login", data={"csrf": "1"}, headers=headers))
            check(await admin.get("/ui/repositories", headers={name: value}))
    for cookie in (b"%ff%00%0a", b"\xff", b'"', b"a.b.c", b"state%3D1", quote(SCRIPT).encode()):
        for names in (b"access csrf", b"refresh csrf", b"refresh2 sso message csrf"):
            headers = httpx.Headers(
                {b"cookie": b"; ".join(b"__Host-meridian_%s=%s" % (n, cookie) for n in names.split())}
            )
            for path in ("/ui/", "/ui/login", "/ui/login/callback?state=1&code=1"):
                check(await admin.get(path, headers=headers))
