"""Converted rules never delete or grant more than a model of Harbor does, by the real planner and access decisions."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from chaos.harness.access import binding
from consensus.model import globs
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.auth.kinds import CLUSTER_ACTIONS
from node.auth.state import StateCache
from node.features.external.imports.harbor import model
from node.features.external.imports.harbor.conversion import convert_projects, convert_rules
from node.features.external.imports.harbor.draft import Draft, owner_for, valid_name
from node.features.external.imports.harbor.patterns import InexactPattern, repository_globs, tag_globs
from node.features.external.imports.harbor.settings import HarborExport, ProjectExport
from node.features.lifecycle.retention.planner import PlanInputs, make_plan
from node.features.loaded import KIND_CATALOG
from node.management.services import Services
from node.schemas.resources import ResourceDocument
from tests.support.access import secured_node
from tests.support.harbor import semantics
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.commands import step
from tests.support.harbor.semantics import Artifact
from tests.support.harbor.server import FakeHarbor, FakeProject, member, robot, rule
from tests.support.management import Json, ManagedNode, document
from tests.support.seeds import SEED
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

SEEDS = [1000 * SEED + number for number in range(10 if SEED else 1)]
DAY_MS = 86_400_000
NEVER_PULLED = 10**6

REPOSITORIES = ["app", "app/web", "apps", "lib/a/app"]
NEW_REPOSITORY = "later"  # It is created after the conversion.
TAGS = ["v1", "v2", "v10", "v1-rc", "latest", "dev-1", "dev-2", "dev-a", "pr-7", "pr-8", "1.0", "x"]
OWNER = "harbor"
TAG_PATTERNS = ["**", "**", "*", "", "v*", "v?", "v**", "{v*,latest}", "dev-[0-9]", "[^v]*", "*-*", "v1,v2", "{v1, x}"]
SCOPES = ["**", "**", "**", "*", "app", "app**", "app/**", "**/app", "{app,apps}", "a*/*", "[^a]*", "App"]
EXTRAS = ['{"untagged":false}', '{"untagged":false}', '{"untagged":true}', "", "{}"]
TEMPLATES = ["always", "latestPushedK", "latestPushedK", "latestPulledN", "nDaysSinceLastPush", "nDaysSinceLastPull"]


def export_of(project: FakeProject) -> ProjectExport:
    return ProjectExport(
        project=msgspec.convert(project.listed(), model.HarborProject),
        repositories=[model.NamedObject(name=f"{project.name}/{name}") for name in REPOSITORIES],
        immutability=msgspec.convert(project.immutability, list[model.HarborRule]),
        retention=msgspec.convert(project.policy(), model.HarborRetention),
        members=msgspec.convert(project.members, list[model.HarborMember]),
        robots=msgspec.convert(project.robots, list[model.HarborRobot]),
    )


async def convert_and_apply(node: ManagedNode, projects: list[FakeProject], owner: str = OWNER, **fields: Any) -> Draft:
    existing = msgspec.convert(await node.items("/resources"), list[ResourceDocument])
    draft = Draft(KIND_CATALOG, [document for document in existing if document.kind != "RetentionPolicy"], owner)
    export = HarborExport([export_of(project) for project in projects], auth_mode="db_auth", **fields)
    export.project_ids = {project.name: project.id for project in projects}
    targets = {project.name: project.name for project in projects}
    assert not convert_projects(draft, export, targets, "")
    convert_rules(draft, export, targets)
    await node.apply(*msgspec.to_builtins(draft.documents), owner=owner, prune=True)
    return draft


def random_rule(rng: Random, template: str) -> Json:
    amount = None if template in ("always", "immutable_template") else rng.choice([0, 1, 2, 2, 3, 5, 12, 5000])
    tags = rng.choice(["", "", "!"]) + rng.choice(TAG_PATTERNS)
    scope = rng.choice(["", "", "", "!"]) + rng.choice(SCOPES)
    return rule(template, amount, tags, scope, extras=rng.choice(EXTRAS), disabled=rng.random() < 0.1)


def exact_rule(rng: Random) -> Json:
    template = rng.choice(["latestPushedK", "nDaysSinceLastPush", "nDaysSinceLastPull"])
    tags = rng.choice(["**", "v*", "dev-*"])
    return rule(template, rng.randint(1, 3), tags, rng.choice(["**", "app*"]), extras=EXTRAS[0])


def fill(harbor: FakeHarbor, rng: Random, repository: str) -> list[Artifact]:
    """Push images with up to three tags each, some of which were set much later."""
    unused = rng.sample(TAGS, len(TAGS))
    artifacts = []
    for _ in range(9):
        age = rng.uniform(0.1, 20)
        image = harbor.push(repository, days=age)
        names = [unused.pop() for _ in range(rng.choice([0, 1, 1, 2, 3])) if unused]
        tags = {name: rng.choice([age, rng.uniform(0.1, age)]) for name in names}
        for name, tag_age in tags.items():
            harbor.push(repository, name, days=tag_age, image=image)
        pull_age = rng.choice([rng.uniform(0, age), NEVER_PULLED])
        if pull_age != NEVER_PULLED:
            harbor.pull(repository, str(image.digest), days=pull_age)
        artifacts.append(Artifact(str(image.digest), age, tags, pull_age))
    return artifacts


def aged(artifact: Artifact, days: float) -> Artifact:
    tags = {name: age + days for name, age in artifact.tags.items()}
    return replace(artifact, age=artifact.age + days, pull_age=artifact.pull_age + days, tags=tags)


def removals(days: float, txn: ReadTxn) -> list[Json]:
    names = [f"team/{name}" for name in (*REPOSITORIES, NEW_REPOSITORY)]
    now_ms = clock.wall_ms() + int(days * DAY_MS)
    plan = make_plan(PlanInputs(repositories=names, index=2**60, now_ms=now_ms, show="remove", limit=1000), txn)
    rows: list[Json] = msgspec.json.decode(plan.rows)
    return rows


def protected_tags(txn: ReadTxn) -> set[tuple[str, str]]:
    pairs = product((*REPOSITORIES, NEW_REPOSITORY), TAGS)
    return {
        (name, tag)
        for name, tag in pairs
        if txn.check_tag(f"team/{name}", tag, "move") and txn.check_tag(f"team/{name}", tag, "delete")
    }


@pytest.mark.e2e
@pytest.mark.parametrize("seed", SEEDS)
async def test_retention_and_immutability(terminal: Terminal, harbor: FakeHarbor, seed: int) -> None:
    rng = Random(seed)
    node = terminal.node.admin
    project = harbor.project("team")
    contents = {name: fill(harbor, rng, f"team/{name}") for name in (*REPOSITORIES, NEW_REPOSITORY)}
    await step(terminal, harbor, "projects images")

    exact_cases = 0
    for number in range(80):
        project.retention = [random_rule(rng, rng.choice(TEMPLATES)) for _ in range(rng.randint(1, 4))]
        project.immutability = [random_rule(rng, "immutable_template") for _ in range(rng.choice([0, 0, 1, 2]))]
        if number % 5 == 0:  # Few of the random policies can be converted exactly.
            project.retention = [exact_rule(rng) for _ in range(rng.randint(1, 3))]
            project.immutability = []
        draft = await convert_and_apply(node, [project], owner_for(harbor.url))
        rules = (project.retention, project.immutability)

        immutable = {pair for pair in product(contents, TAGS) if semantics.is_immutable(project.immutability, *pair)}
        assert immutable <= await node.services.read(protected_tags), rules

        for days in (0, 2.5, 30):
            rows = await node.services.read(partial(removals, days))
            deleted = set[str]()
            for name, artifacts in contents.items():
                deleted |= semantics.deleted(*rules, name, [aged(artifact, days) for artifact in artifacts])
            assert [row for row in rows if row["digest"] not in deleted] == [], (days, rules)

        # Unless the report says otherwise, a month later the same tagged images are gone.
        reasons = [remark.text for remark in draft.notes | draft.decisions if remark.project]
        is_exact = all(reason == "it is disabled" for reason in reasons)
        if is_exact and not any(one["template"] == "latestPushedK" for one in project.retention if _untagged(one)):
            tagged = {artifact.digest for artifacts in contents.values() for artifact in artifacts if artifact.tags}
            assert {row["digest"] for row in rows if row["tag"]} == deleted & tagged, rules
            exact_cases += bool(deleted & tagged)
    assert exact_cases >= 5


def _untagged(retention_rule: Json) -> bool:
    return semantics.selects(retention_rule["tag_selectors"][0], [])


PROJECTS = ["team", "team-b", "cache"]
USERS = ["ann", "Ann", "bob", "taken", "bound", "anonymous", "authenticated", "corp/ann", "robot+ci"]
ACCESS = ["repository:pull", "repository:push", "repository:list", "repository:delete", "artifact:delete"]
ACCESS += ["tag:delete", "member:create", "artifact:list"]
ACTIONS = ["list", "pull", "push", "delete", "grant", "audit", "pull-unverified"]


def random_robot(rng: Random, name: str, namespaces: list[str], description: str) -> Json:
    permissions = {namespace: rng.sample(ACCESS, rng.randint(1, 4)) for namespace in namespaces}
    if rng.random() < 0.15:
        permissions[namespaces[0]].append(f"{rng.choice(ACCESS)}:deny")
    expires_at = rng.choice([-1, -1, -1, 0, 1_000_000_000, 2**33, 2**62])
    return robot(name, permissions, disable=rng.random() < 0.15, expires_at=expires_at, description=description)


@pytest.mark.parametrize("seed", SEEDS)
async def test_access_despite_names_that_meridian_already_uses(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    async with secured_node(tmp_path) as secured:
        node = secured.admin
        imported = {"origin": f"{OWNER}/{PROJECTS.index('team')}", "imported_members": {}}
        await node.apply(
            document("Project", "team", imported, owner=OWNER),
            document("User", "taken"),
            document("Robot", "ci"),
            document("Robot", "ci", project="team"),
            document("Group", "devs", {"members": ["user:taken"]}),
            document("Role", "harbor-list-pull-push-delete", {"actions": ["grant", "pull-unverified"]}),
            document("Role", "harbor-pull", {"actions": ["pull", "push", "delete"]}),
        )
        for name, subject in (("left-behind", "user:bound"), ("left-behind-robot", "robot:deploy")):
            spec = msgspec.json.encode(binding(name, subject, "admin")["spec"])  # Only 1.0.0rc2 accepted it.
            await secured.services.proposer.propose(WriteResources((ResourceWrite("RoleBinding", name, spec),)))

        for _ in range(12):
            projects = [FakeProject(name, {"public": rng.choice(["true", "false", "false"])}) for name in PROJECTS]
            projects[-1].registry = {"url": "https://example.com"}
            for project in projects:
                project.id = PROJECTS.index(project.name)  # Every round imports the same projects again.
                project.members = [member(name, rng.randint(1, 6)) for name in rng.sample(USERS, 4)]
                project.members.append(member("devs", 1, "g"))
                names = [f"robot${project.name}+{name}" for name in ("ci", "ci-2")]
                project.robots = [random_robot(rng, name, [project.name], name) for name in names]
            system = [
                random_robot(rng, f"robot${name}", rng.sample([*PROJECTS, "*", "/", "gone"], 2), name)
                for name in ("ci", "deploy")
            ]
            draft = await convert_and_apply(node, projects, robots=msgspec.convert(system, list[model.HarborRobot]))

            robots = {one["description"]: one for one in (*system, *(one for p in projects for one in p.robots))}
            await check_access(secured.services, draft, projects, robots)


async def check_access(services: Services, draft: Draft, projects: list[FakeProject], robots: dict[str, Json]) -> None:
    state = await services.read(StateCache().load)
    now_ms = clock.wall_ms()
    descriptions = {f"robot:{one.qualified_name}": one.spec.get("description", "") for one in draft.documents}
    kept_private = {remark.project for remark in draft.decisions if remark.subject == "public access"}
    assert {"user:taken", "robot:ci", "robot:team/ci"} < set(state.accounts)

    for name, account in [*state.accounts.items(), ("anonymous", None)]:
        is_refused = account is not None and (account.spec.get("disabled") or 0 < account.expires_ms <= now_ms)
        permissions = state.grants(None if is_refused else account).permissions
        assert not any(permissions.allows(action, "**") for action in CLUSTER_ACTIONS), name

        for project in (*projects, FakeProject("other")):
            is_public = project.metadata["public"] == "true" and project.name not in kept_private
            expected = {"list", "pull"} if is_public else set()
            for one in project.members:
                if name == f"user:{valid_name(one['entity_name'])}" and name != "user:taken":
                    expected |= semantics.ROLE_ACTIONS.get(one["role_id"], set())
            original = robots.get(descriptions.get(name, ""))
            if original:
                expected |= semantics.robot_actions(original, project.name, now_ms // 1000)
            expected -= {"push"} if project.registry else set()

            granted = {action for action in ACTIONS if permissions.allows(Action(action), f"{project.name}/a/b")}
            assert granted <= expected, (name, project)
            is_complete = not (original and ("deny" in str(original) or project.name == "other"))
            assert granted == expected or not is_complete, (name, project)


@pytest.mark.parametrize("pattern", [*TAG_PATTERNS, *SCOPES, "**/**/app", "a**/web", "v[0-9a].*", "{a,l}*/{web,a}/**"])
def test_globs_match_the_same_names(pattern: str) -> None:
    for translate, names in ((tag_globs, TAGS), (repository_globs, REPOSITORIES)):
        if "^" in pattern or ("/" in pattern and translate is tag_globs):
            with pytest.raises(InexactPattern):
                translate(pattern)
            continue
        matched = [name for name in names if globs.matches(translate(pattern), name)]
        assert matched == [name for name in names if semantics.matches(pattern, name)]


@pytest.mark.parametrize(
    "pattern",
    [
        "{app,app/**}",
        "*{,-rc}",
        "{a,{b,c}}",
        "{**,a}",
        "a{/b}",
        "{a*}**",
        "a\\*",
        "[a",
        "{a",
        "[z-a]",
        "[a-z]" * 40,
        "a" * 9999,
    ],
)
def test_patterns_that_harbor_matches_irregularly_or_that_are_too_large_are_refused(pattern: str) -> None:
    with pytest.raises(InexactPattern):
        repository_globs(pattern)
