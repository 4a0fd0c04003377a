"""The editor keeps its input, reports every mistake at its field, and takes pasted YAML."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document, invalid_inputs, values_of
from tests.support.management import document

NEW_RULE = "/ui/settings/ReplicationRule/new"
RULE = "kind: ReplicationRule\nname: releases\nspec: {repositories: ['team/**'], regions: [eu], deadline: 90s}\n"


async def test_every_mistake_marks_its_field(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(document("Group", "devs", {"members": ["user:corp/ann"]}))
    team = {"spec.repositories": "team/**"}
    cases = [
        (
            "ReplicationRule",
            {"spec.repositories": "Team/**", "spec.regions": "eu", "spec.slo": "7"},
            "repositories slo",
        ),
        (
            "RetentionPolicy",
            team | {"spec.keep_last": "ten"},
            "keep_last",
        ),
        ("AdmissionPolicy", team | {"spec.expression": "image.size <"}, "expression"),
    ]
    for kind, values, fields in cases:
        refused = await admin.submit(f"/ui/settings/{kind}/new", "Preview", name="a", **values)
        assert invalid_inputs(refused) == [f"spec.{field}" for field in fields.split()], Document(refused).text

    refused = await admin.submit("/ui/settings/Group/new", "Preview", name="devs", **{"spec.members": "user:root"})
    assert (invalid_inputs(refused), "devs exists already" in refused.text) == (["name"], True)


async def test_spaces_around_a_pasted_value_are_removed(secured: SecuredNode, admin: Browser) -> None:
    values = {"name": " ci ", "spec.url": " https://ci.example/hook ", "spec.repositories": "**", "apply": "yes"}
    assert (await admin.submit("/ui/settings/Webhook/new", "Preview", **values)).status_code == 303
    assert (await secured.admin.get("/resources/Webhook/ci"))["spec"]["url"] == "https://ci.example/hook"


async def test_the_input_survives_a_change_by_someone_else(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(document("Group", "devs", {"members": ["user:corp/ann"]}))
    editor = await admin.get("/ui/settings/Group/resources/devs")
    await secured.admin.apply(document("Group", "devs", {"members": ["user:corp/bob"]}))

    refused = await admin.submit(editor, "Preview", apply="yes", **{"spec.members": "user:root"})
    assert (refused.status_code, 'name="apply"' in refused.text) == (409, False)
    preview = await admin.submit(refused, "Preview")
    assert "-  - user:corp/bob+  - user:root" in Document(preview).text
    assert (await admin.submit(preview, "Preview", apply="yes")).status_code == 303


async def test_a_confirmation_is_part_of_the_editor(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    values = {"name": "none", "spec.repositories": "team/**", "spec.expression": "false"}
    question = await admin.submit("/ui/settings/AdmissionPolicy/new", "Preview", apply="yes", **values)
    assert "Apply anyway" in question.text
    assert values.items() <= values_of(question, "Preview").items()
    assert not await secured.admin.items("/resources/AdmissionPolicy")
    assert (await admin.submit(question, "Preview", confirmed="yes")).status_code == 303


async def test_pasted_yaml_is_previewed_and_applied(secured: SecuredNode, admin: Browser) -> None:
    preview = await admin.submit(NEW_RULE, "Preview the YAML", yaml="\N{BYTE ORDER MARK}" + RULE.replace("\n", "\r\n"))
    assert 'form="pasted" name="apply"' in preview.text
    assert values_of(preview, "Preview the change")["name"] == "releases"
    assert (await admin.submit(preview, "Preview the YAML", apply="yes")).status_code == 303
    assert (await secured.admin.get("/resources/ReplicationRule/releases"))["spec"]["deadline"] == "90s"

    mistakes = {
        RULE.replace("releases", "other"): "describes other, and not releases",
        RULE.replace("ReplicationRule", "RoleBinding"): "aste one document with",
        f"{RULE}---\n{RULE}": "aste one document with",
        "kind: [": "YAML:1: invalid YAML",
        RULE.replace("deadline", "dedline"): "did you mean deadline?",
        RULE.replace("90s", "{from_file: /etc/hostname}"): "from_env and from_file are refused",
    }
    for text, message in mistakes.items():
        refused = await admin.submit("/ui/settings/ReplicationRule/resources/releases", "Preview the YAML", yaml=text)
        assert (refused.status_code, message in Document(refused).text) == (400, True), Document(refused).text
        assert values_of(refused, "Preview the YAML")["yaml"] == text.replace("\n", "\r\n")
