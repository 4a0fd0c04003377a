"""Project rules that ruff and mypy do not check: sizes, vocabulary and side effects.

Each check is a function that takes one source file and yields findings of the form "file:line: problem".
`test_check_reports_bad_example` gives every check a bad example, which proves that the check can fail.
"""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

import pytest

from node.supervisor.supervisor import BUCKET_MODULES, MEMBER_MODULES, MODULES
from tests.support.project.sources import (
    PRODUCT,
    ROOT,
    Check,
    Source,
    project_files,
    python_files,
    short_lived_syntax_trees,
    text_files,
)

MAX_FILE_LINES = 600
MAX_FUNCTION_LINES = 60
MAX_POSITIONAL_PARAMETERS = 5
MAX_MODULES_PER_PACKAGE = 20
VAGUE_NAMES = {"utils", "util", "common", "helpers", "helper", "misc"}

# Words that the project once used in place of the standard terms. docs/glossary.md has the standard terms.
RETIRED_WORD = re.compile(
    r"stewards?|stewardship|keepers?|housekeep\w+|nursery|premises|depots?|wardens?|hearsay|pledge[sd]?|onward|"
    r"foresee\w*|reckon\w*|rationed|chronicles?|tally|rotten|befall\w*|mishaps?|whims?|tales?|patrons?|troupes?|"
    r"passages?|custody|expel\w*|condemn\w*|pardon\w*|habits|upkeep|arrivals|timekeeping|surroundings|disbelieved|"
    r"folders?|sieges?|somebody|whoever"
)
MAY_NAME_RETIRED_WORDS = {"CHANGELOG.md", "LICENSE", "tests/test_tidy.py"}
WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")  # Splits snake_case and CamelCase as well as sentences.
ORDINARY_PHRASE = re.compile(r"on[- ]premises|zookeeper", re.IGNORECASE)

UNFINISHED = re.compile(r"\b(TO" r"DO|FIX" r"ME|XX" r"X)\b")
DELAY_NAME = re.compile(r"backoff|delay|pause|interval|retry|wait|seconds", re.IGNORECASE)
LOG_LEVELS = {"debug", "info", "warning", "error", "critical", "exception"}
EVENT_NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)+")
PRIVATE_PATH = re.compile(r"(?<![\w.])/(home|root|Users|work)/[\w.]+")


@dataclass(frozen=True, slots=True)
class Boundary:
    """A set of calls with side effects, and the only product files that may make them."""

    calls: frozenset[str]
    allowed: tuple[str, ...]


BOUNDARIES = (
    Boundary(
        frozenset(f"time.{name}{suffix}" for name in ("time", "monotonic", "perf_counter") for suffix in ("", "_ns"))
        | {"time.clock_gettime", "time.clock_gettime_ns", "datetime.datetime.now", "datetime.datetime.utcnow"}
        | {"datetime.datetime.today", "datetime.date.today"},
        ("consensus/system/clock.py",),
    ),
    Boundary(
        frozenset({"random", "secrets", "os.urandom", "os.getrandom", "uuid.uuid1", "uuid.uuid4", "ssl.RAND_bytes"}),
        ("consensus/system/entropy.py",),
    ),
    Boundary(
        frozenset({"os.environ", "os.environb", "os.getenv", "os.putenv", "os.unsetenv"}),
        ("node/config/loader.py", "node/cli/*.py", "node/features/security/inspection/sandbox.py"),
    ),
    Boundary(frozenset({"os.fsync", "os.fdatasync", "os.sync"}), ("consensus/system/disk.py",)),
    Boundary(frozenset({"ssl.create_default_context"}), ("consensus/system/tls.py", "node/pki/tls.py")),
)
# Portable builds of Python lack these, because they are compiled against old headers.
OPTIONAL_CALL = re.compile(
    r"(os|signal|fcntl)\.(memfd_create|pidfd_\w+|copy_file_range|getrandom|P_PIDFD|(MFD|RWF|F_SEAL|F_OFD)_\w+)"
)
BANNED = frozenset({"pickle", "marshal", "shelve", "eval", "exec", "os.system", "os.popen", "subprocess.getoutput"})


@pytest.fixture(scope="module", autouse=True)
def syntax_trees() -> Iterator[None]:
    with short_lived_syntax_trees():
        yield


def check_boundaries(source: Source) -> Iterator[str]:
    """The product reads the clock, randomness and the environment, and calls fsync, in one place each."""
    if source.package not in PRODUCT:
        return
    for boundary in BOUNDARIES:
        if any(PurePosixPath(source.name).match(pattern) for pattern in boundary.allowed):
            continue
        for node, use in source.uses:
            if use in boundary.calls or use.partition(".")[0] in boundary.calls:
                yield source.finding(node, f"{use} is allowed only in {' and '.join(boundary.allowed)}")


def check_banned_calls(source: Source) -> Iterator[str]:
    """No code runs a shell, evaluates text or unpickles data."""
    for node, use in source.uses:
        if use in BANNED or use.partition(".")[0] in BANNED:
            yield source.finding(node, f"{use} is banned")
    for node in source.nodes:
        if isinstance(node, ast.keyword) and node.arg == "shell" and getattr(node.value, "value", True) is not False:
            yield source.finding(node.value, "shell=True is banned")


def check_portability(source: Source) -> Iterator[str]:
    """The code works on every supported version and build of Python."""
    for node, use in source.uses:
        if OPTIONAL_CALL.fullmatch(use):
            yield source.finding(node, f"some builds of Python lack {use}; use consensus.system.linux")
    if "from __future__ import annotations" in source.text:
        return

    # Python 3.14 evaluates annotations late, when the attributes of the class hide the names of the module.
    for definition in source.nodes:
        if not isinstance(definition, ast.ClassDef):
            continue
        fields = [node for node in definition.body if isinstance(node, ast.AnnAssign)]
        attributes = {ast.unparse(field.target) for field in fields}
        attributes |= {node.name for node in definition.body if isinstance(node, ast.FunctionDef)}
        for field in fields:
            names = {node.id for node in ast.walk(field.annotation) if isinstance(node, ast.Name)}
            for hidden in sorted(names & attributes):
                yield source.finding(field, f"the attribute {hidden} hides a name in this annotation")


def check_size(source: Source) -> Iterator[str]:
    """Files, functions and parameter lists stay small."""
    lines = source.text.count("\n")
    if lines > MAX_FILE_LINES:
        yield f"{source.name}:1: {lines} lines, at most {MAX_FILE_LINES}"
    for node in source.nodes:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        length = (node.end_lineno or node.lineno) - node.lineno + 1
        if length > MAX_FUNCTION_LINES:
            yield source.finding(node, f"{node.name} has {length} lines, at most {MAX_FUNCTION_LINES}")
        count = sum(each.arg not in {"self", "cls"} for each in (*node.args.posonlyargs, *node.args.args))
        if count > MAX_POSITIONAL_PARAMETERS and source.package != "tests":
            problem = f"{node.name} has {count} positional parameters, at most {MAX_POSITIONAL_PARAMETERS}"
            yield source.finding(node, problem)


def check_module_name(source: Source) -> Iterator[str]:
    """A module is named after its subject."""
    path = PurePosixPath(source.name)
    for vague in VAGUE_NAMES.intersection((*path.parts[:-1], path.stem)):
        yield f"{source.name}:1: {vague!r} does not name a subject"


def check_log_events(source: Source) -> Iterator[str]:
    """A log message is a fixed event name. Variable data goes in the fields."""
    if source.package not in PRODUCT:
        return
    for node in source.nodes:
        match node:
            case ast.Call(ast.Attribute(ast.Name("log"), level), [name, *_]) if level in LOG_LEVELS:
                text = name.value if isinstance(name, ast.Constant) else ""
                if not EVENT_NAME.fullmatch(str(text)):
                    yield source.finding(node, "the first argument is not an event name")


def check_shared_mechanisms(source: Source) -> Iterator[str]:
    """Only `consensus.system` computes an exponential backoff or unwraps an exception group."""
    if source.package not in PRODUCT or source.name in ("consensus/system/backoff.py", "consensus/system/tasks.py"):
        return
    for node in source.nodes:
        match node:
            case ast.Subscript(ast.Attribute(attr="exceptions")):
                yield source.finding(node, "use consensus.system.tasks")
            case ast.Assign() | ast.AugAssign() | ast.BinOp() if _grows_a_delay(node):
                yield source.finding(node, "use consensus.system.backoff")


def _grows_a_delay(node: ast.AST) -> bool:
    """Return whether code multiplies a delay by a power, or replaces it with a multiple of itself."""
    match node:
        case ast.BinOp(right=ast.BinOp(ast.Constant(), ast.Pow(), ast.Constant())):  # A conversion of units.
            return False
        case ast.AugAssign(delay, ast.Mult()) | ast.BinOp(delay, ast.Mult(), ast.BinOp(op=ast.Pow())):
            return bool(DELAY_NAME.search(ast.unparse(delay)))
        case ast.Assign([ast.Name(name) | ast.Attribute(attr=name)], value) if DELAY_NAME.search(name):
            multiple = rf"(?<![\d.])[1-9][\d.]* \* (max\(|self\.)*{name}\b|\b{name} \* [1-9]"
            return bool(re.search(multiple, ast.unparse(value)))
    return False


def check_test_imports(source: Source) -> Iterator[str]:
    """Tests share code through tests/support and conftest.py files, and never import each other."""
    for node, full, _ in source.imports:
        if full.startswith(("tests.", ".")) and any(part.startswith("test_") for part in full.split(".")):
            yield source.finding(node, "imports a test module; move the shared code to tests/support")


def check_leftovers(source: Source) -> Iterator[str]:
    """No file has a marker of unfinished work or a path from a developer's machine."""
    for number, line in enumerate(source.text.splitlines(), 1):
        if UNFINISHED.search(line):
            yield f"{source.name}:{number}: unfinished: {line.strip()[:80]}"
        if PRIVATE_PATH.search(line):
            yield f"{source.name}:{number}: machine-specific path: {line.strip()[:80]}"


def check_vocabulary(source: Source) -> Iterator[str]:
    """No retired word appears in a path, an identifier or prose. Line 0 stands for the path."""
    if source.name in MAY_NAME_RETIRED_WORDS:
        return
    for number, line in enumerate([source.name, *ORDINARY_PHRASE.sub("", source.text).splitlines()]):
        for word in WORD.findall(line):
            if RETIRED_WORD.fullmatch(word.lower()):
                yield f"{source.name}:{number}: {word.lower()!r} is a retired word"


PYTHON_CHECKS = (
    check_boundaries,
    check_banned_calls,
    check_portability,
    check_size,
    check_module_name,
    check_log_events,
    check_shared_mechanisms,
    check_test_imports,
)
TEXT_CHECKS = (check_leftovers, check_vocabulary)


@pytest.mark.parametrize("check", [*PYTHON_CHECKS, *TEXT_CHECKS], ids=lambda check: check.__name__)
def test_sources(check: Check) -> None:
    sources = text_files() if check in TEXT_CHECKS else python_files()
    findings = [finding for source in sources for finding in check(source)]
    assert not findings, "\n" + "\n".join(findings)


def test_no_package_has_too_many_modules() -> None:
    paths = [PurePosixPath(source.name) for source in python_files()]
    counts = Counter(str(path.parent) for path in paths if path.name != "__init__.py")
    assert not {package: count for package, count in counts.items() if count > MAX_MODULES_PER_PACKAGE}


def test_public_class_names_are_unique_in_the_product() -> None:
    files = defaultdict(list)
    for source in python_files():
        for node in source.tree.body if source.package in PRODUCT else ():
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                files[node.name].append(source.name)
    assert not {name: paths for name, paths in files.items() if len(paths) > 1}


def test_no_file_is_large() -> None:
    """A large file stays in the history of every clone forever."""
    assert not [file.name for file in project_files() if file.stat().st_size > 1_000_000]


BAD_EXAMPLES = {
    "node/a.py:2: time.monotonic is allowed only in consensus/system/clock.py": (
        check_boundaries,
        "import time as t\nt.monotonic()\n",
    ),
    "node/a.py:1: time.time is allowed only in consensus/system/clock.py": (
        check_boundaries,
        "from time import time\n",
    ),
    "node/a.py:1: secrets is allowed only in consensus/system/entropy.py": (check_boundaries, "import secrets\n"),
    "node/a.py:2: uuid.uuid4 is allowed only in consensus/system/entropy.py": (
        check_boundaries,
        "import uuid\nx = uuid.uuid4\n",
    ),
    "node/a.py:2: os.environ is allowed only in node/config/loader.py and node/cli/*.py and "
    "node/features/security/inspection/sandbox.py": (
        check_boundaries,
        "import os\nos.environ['A']\n",
    ),
    "node/storage/a.py:2: os.fsync is allowed only in consensus/system/disk.py": (
        check_boundaries,
        "import os\nos.fsync(1)\n",
    ),
    "chaos/a.py:1: eval is banned": (check_banned_calls, "eval('1')\n"),
    "bench/a.py:1: pickle.loads is banned": (check_banned_calls, "from pickle import loads\n"),
    "tests/a.py:1: shell=True is banned": (check_banned_calls, "run('ls', shell=True)\n"),
    "node/a.py:1: some builds of Python lack os.pidfd_open; use consensus.system.linux": (
        check_portability,
        "os.pidfd_open(1)\n",
    ),
    "node/a.py:2: the attribute a hides a name in this annotation": (check_portability, "class A:\n a: a.B\n"),
    "node/a.py:1: use consensus.system.tasks": (check_shared_mechanisms, "raise errors.exceptions[0]\n"),
    "node/a.py:1: use consensus.system.backoff": (check_shared_mechanisms, "delay = min(2 * delay, 9)\n"),
    "node/b.py:1: use consensus.system.backoff": (check_shared_mechanisms, "self.pause *= 1.5\n"),
    "node/c.py:1: use consensus.system.backoff": (check_shared_mechanisms, "sleep(MIN_SECONDS * 2**attempt)\n"),
    "node/a.py:1: 601 lines, at most 600": (check_size, "\n" * 601),
    "node/a.py:2: f has 61 lines, at most 60": (check_size, "\ndef f():\n" + " x\n" * 60),
    "node/a.py:1: f has 6 positional parameters, at most 5": (check_size, "def f(a, b, c, d, e, f): pass\n"),
    "node/utils/a.py:1: 'utils' does not name a subject": (check_module_name, ""),
    "node/a.py:1: the first argument is not an event name": (check_log_events, "log.info(f'went {well}')\n"),
    "tests/test_a.py:1: imports a test module; move the shared code to tests/support": (
        check_test_imports,
        "from tests.node.test_b import node\n",
    ),
    "tests/test_b.py:1: imports a test module; move the shared code to tests/support": (
        check_test_imports,
        "from tests.node import test_a\n",
    ),
    "docs/a.md:2: unfinished: FIX" + "ME later": (check_leftovers, "\nFIX" + "ME later\n"),
    "docs/a.md:1: machine-specific path: see /" + "home/me": (check_leftovers, "see /" + "home/me\n"),
    "node/a.py:1: 'keeper' is a retired word": (check_vocabulary, "class KeeperClient: ...\n"),
    "docs/steward.md:0: 'steward' is a retired word": (check_vocabulary, ""),
}


@pytest.mark.parametrize("finding", BAD_EXAMPLES)
def test_check_reports_bad_example(finding: str) -> None:
    check, text = BAD_EXAMPLES[finding]
    assert finding in list(check(Source(finding.partition(":")[0], text)))


def test_boundary_modules_may_make_their_calls() -> None:
    assert not list(check_boundaries(Source("node/cli/local.py", "import os\nos.environ\n")))
    assert not list(check_boundaries(Source("consensus/system/clock.py", "import time\ntime.time()\n")))
    assert not list(check_boundaries(Source("chaos/run.py", "import time\ntime.time()\n")))


def _packages_loaded_by(*modules: str) -> set[str]:
    script = f"import sys, json\nimport {', '.join(modules)}\nprint(json.dumps(sorted(sys.modules)))"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT)
    return {name.partition(".")[0] for name in json.loads(result.stdout.splitlines()[-1])}


def test_supervisor_and_config_do_not_load_grpc() -> None:
    loaded = _packages_loaded_by("node.config.loader", "node.supervisor.supervisor")
    assert not loaded & {"aiohttp", "grpc", "starlette", "opentelemetry", "chaos"}


def test_gateway_maintenance_and_replicator_do_not_load_grpc() -> None:
    modules = (*MODULES, *MEMBER_MODULES, *BUCKET_MODULES, "node.storage.bucket.s3", "node.storage.bucket.azure")
    own = [name for name in modules if not name.startswith(("node.metadata.", "consensus."))]
    assert {"node.gateway.process", "node.maintenance.process", "node.replicator.process"} <= {*own}
    assert "grpc" not in _packages_loaded_by(*own)


def test_server_processes_do_not_load_test_code_or_optional_packages() -> None:
    loaded = _packages_loaded_by("node.metadata.process", "node.gateway.process")
    assert not loaded & {"aiohttp", "chaos", "bench", "tests", "opentelemetry"}
