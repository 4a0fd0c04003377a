"""Names that look right, but would not do what the user meant."""

from __future__ import annotations

from chaos.harness.access import binding
from consensus.state.commands.resources import ResourceWrite, WriteResources
from tests.support.access import SecuredNode
from tests.support.management import document, problems


async def test_a_new_name_must_differ_in_more_than_case(secured: SecuredNode) -> None:
    api = secured.admin
    for kind, spec in {"User": {}, "Robot": {}, "Group": {"members": []}, "Role": {"actions": ["pull"]}}.items():
        await api.apply(document(kind, "lena", spec))
        assert problems(await api.try_apply(document(kind, "Lena", spec))) == {
            "resources[0].name": f"{kind} Lena: the name differs from that of lena only in case; choose another name"
        }
    assert "resources[1].name" in problems(await api.try_apply(document("User", "bob"), document("User", "Bob")))

    await api.services.proposer.propose(WriteResources((ResourceWrite("User", "LENA", b"{}"),)))
    await api.apply(*(document("User", name, {"description": "A stored pair"}) for name in ("lena", "LENA")))


async def test_a_project_is_not_taken_for_a_repository(secured: SecuredNode) -> None:
    await secured.admin.apply(document("Project", "payments"), document("Project", "hidden"))
    await secured.admin.node.push_image("web/shop/api", "v1")
    lena = await secured.user("lena", "reader", "payments/**", "web/**")

    for name in ("payments", "web/shop"):
        response = await secured.call(lena, "POST", "/tokens", name="laptop", repositories=[name])
        assert f"write {name}/** for" in problems(response)["repositories"]
    accepted = ["web/shop/api", "payments/new", "hidden"]
    (await secured.call(lena, "POST", "/tokens", name="laptop", repositories=accepted)).raise_for_status()

    result = await secured.admin.apply(binding("team", "user:lena", "reader", "payments"))
    assert result["warnings"] == ["RoleBinding team does not apply to the project payments; write payments/** for that"]
