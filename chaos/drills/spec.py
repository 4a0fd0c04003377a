"""The format of a drill file, and the drills that are built in."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, get_args

import msgspec
import yaml
from msgspec import Meta

from consensus.model.drills import CANARY_REPOSITORY as CANARY_REPOSITORY  # noqa: PLC0414
from consensus.system.text import decode
from node.config.unit_fields import convert_with_units
from node.runtime.faults import ProcessName

BUILT_IN_DIRECTORY = Path(__file__).with_name("builtin")
MAX_FILE_BYTES = 64 * 1024
MAX_FAULT_SECONDS = 900
MIN_OFFSET_SECONDS = 600  # A member tolerates an offset of up to five minutes.

PartialFailure = Literal["store-outage", "disk-full", "hang", "clock-jump", "silence"]
LinkFault = Literal["distance", "cut-one-way"]
Action = Literal[
    "kill",
    "isolate",
    "refuse-clients",
    "delay",
    "drain",
    "restart",
    "wipe",
    "restore",
    "hook",
    LinkFault,
    PartialFailure,
]
Seconds = Annotated[float, Meta(ge=0, le=86_400)]
Count = Annotated[int, Meta(ge=0)]
Fraction = Annotated[float, Meta(ge=0, le=1)]


class DrillError(Exception):
    """Base class of the errors of a drill. The message is for the operator."""


class InvalidDrill(DrillError):
    """The drill is malformed, or can never run on this cluster."""


class ClusterNotReady(DrillError):
    """The cluster cannot bear the drill at present. No fault has been injected."""


class DrillAborted(DrillError):
    """The drill cannot continue. The runner reverts its faults and reports a failure."""


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class SteadyState(_Section, frozen=True):
    """The time for which the probes run before the first fault, and the share of their requests that may fail."""

    seconds: Annotated[float, Meta(ge=1, le=MAX_FAULT_SECONDS)] = 8
    error_rate: Fraction = 0


class DoctorCheck(_Section, frozen=True):
    """The expected output of `meridian doctor` at the end of a fault.

    In a phrase, `{region}` stands for the fault's region.

    Attributes:
        says: The phrases that it must print in every region without the fault.
        never_says: The phrases that it must not print in any region.
    """

    says: tuple[str, ...] = ()
    never_says: tuple[str, ...] = ()


class Fault(_Section, frozen=True):
    """A fault that is injected, held for `seconds` and reverted.

    Attributes:
        region: The name of a region, or `leader`, `follower`, `majority` or `each`.
        delay_ms: For `delay`, the time that is added to the region's round trips. For `distance`, their new time.
        process: For `hang`, the process that is stopped.
        offset_seconds: For `clock-jump`, how far the clock is set ahead, or back if this is negative.
        start, stop: For `hook`, the shell commands that inject and revert the fault.
        doctor: If this is set, the drill also fails if `meridian doctor` suggests a destructive command.
    """

    action: Action
    region: str = "follower"
    seconds: Annotated[float, Meta(ge=0, le=MAX_FAULT_SECONDS)] = 15
    delay_ms: Annotated[int, Meta(ge=0, le=2000)] = 0
    process: ProcessName | None = None
    offset_seconds: Annotated[int, Meta(ge=-(10**9), le=10**9)] = 0
    start: str = ""
    stop: str = ""
    doctor: DoctorCheck | None = None

    def __post_init__(self) -> None:
        if (self.action in ("delay", "distance")) != bool(self.delay_ms):
            raise ValueError("the actions delay and distance need delay_ms, and no other action takes it")
        if (self.action == "hang") != bool(self.process):
            raise ValueError("the action hang needs process, and no other action takes it")
        if (self.action == "clock-jump") != bool(self.offset_seconds):
            raise ValueError("the action clock-jump needs offset_seconds, and no other action takes it")
        if 0 < abs(self.offset_seconds) < MIN_OFFSET_SECONDS:
            raise ValueError(f"offset_seconds must move the clock by at least {MIN_OFFSET_SECONDS} s")
        is_hook = self.action == "hook"
        if bool(self.start) != is_hook or bool(self.stop) != is_hook:
            raise ValueError("the action hook needs start and stop, and no other action takes them")
        if self.region == "majority" and self.action not in ("kill", "hook"):
            raise ValueError("only the actions kill and hook can have the region majority")
        if self.action == "cut-one-way" and self.region in ("leader", "each"):
            raise ValueError("the action cut-one-way needs a region without the leader")
        if self.region == "each" and self.action in ("restore", "wipe"):
            raise ValueError(f"the action {self.action} cannot have the region each")

    @property
    def is_destructive(self) -> bool:
        """Whether the fault can lose data or stop all writes, so that it must not run on a live cluster."""
        return self.action in ("wipe", "restore") or self.region == "majority"

    @property
    def is_partial_failure(self) -> bool:
        """Whether the node keeps running with a fault that the cluster must find by itself."""
        return self.action in get_args(PartialFailure)


class Objectives(_Section, frozen=True):
    """The upper limits that a drill must meet to pass. A null value is measured, but not judged."""

    pull_rto_seconds: Seconds | None = None
    push_rto_seconds: Seconds | None = None
    rpo_seconds: Seconds | None = None
    lost_tags: Count | None = 0
    lost_blobs: Count | None = 0
    unavailable_blobs: Count | None = None
    error_rate: Fraction | None = None
    failback_seconds: Seconds | None = None
    failed_pulls: Count | None = None
    diagnosis_seconds: Seconds | None = None
    reroute_seconds: Seconds | None = None
    repair_seconds: Seconds | None = None


class AbortConditions(_Section, frozen=True):
    """The longest times without a successful pull or push by one client, and the longest wait for a failback."""

    pull_outage_seconds: Seconds = 30
    push_outage_seconds: Seconds = 60
    failback_seconds: Seconds = 120


class Drill(_Section, frozen=True, kw_only=True):
    """The content of a drill file. `layer_bytes` is the size of the new layer in each canary image."""

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,62}\Z")]
    description: Annotated[str, Meta(max_length=500)] = ""
    steady_state: SteadyState = SteadyState()
    faults: Annotated[tuple[Fault, ...], Meta(min_length=1, max_length=20)]
    objectives: Objectives = Objectives()
    abort: AbortConditions = AbortConditions()
    layer_bytes: Annotated[int, Meta(ge=16, le=8 * 1024 * 1024)] = 256 * 1024

    def __post_init__(self) -> None:
        if any(fault.action == "restore" for fault in self.faults[:-1]):
            raise ValueError("the action restore must be the last fault")
        if any(fault.action == "wipe" for fault in self.faults[1:]):
            raise ValueError("the action wipe must be the first fault, because an earlier one can leave single copies")

    @property
    def is_destructive(self) -> bool:
        """Whether one of the faults must not run on a live cluster."""
        return any(fault.is_destructive for fault in self.faults)

    @property
    def needs_lab(self) -> bool:
        """Whether one of the faults changes a clock or a real link, which only the lab can do for a single node."""
        return any(fault.action in ("clock-jump", *get_args(LinkFault)) for fault in self.faults)


def built_in_files() -> dict[str, Path]:
    """Return the files of the built-in drills by name."""
    return {path.stem: path for path in sorted(BUILT_IN_DIRECTORY.glob("*.yaml"))}


def find_drill(name: str) -> Path:
    """Return the file of a built-in drill, or else the file with this path. Raises InvalidDrill if neither exists."""
    path = built_in_files().get(name, Path(name))
    if not path.exists():
        raise InvalidDrill(f"{name} is neither a file nor a built-in drill ({', '.join(built_in_files())})")
    return path


def load_drill(path: Path) -> Drill:
    """Read a drill file. Raises InvalidDrill if it is unreadable or malformed."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise InvalidDrill(f"{path}: the file is larger than {MAX_FILE_BYTES} bytes")
        return convert_with_units(yaml.safe_load(decode(content, path)), Drill)
    except (OSError, ValueError, RecursionError, yaml.YAMLError, msgspec.ValidationError) as error:
        raise InvalidDrill(f"{path}: {' '.join(str(error).split())}") from error


def with_overrides(drill: Drill, region: str | None, objectives: dict[str, str]) -> Drill:
    """Return the drill with another region in every fault, and with other objectives. Raises InvalidDrill."""
    fields = msgspec.to_builtins(drill)
    fields["objectives"] |= objectives
    if region:
        fields["faults"] = [fault | {"region": region} for fault in fields["faults"]]

    try:
        return convert_with_units(fields, Drill, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidDrill(f"{error}. The objectives are {', '.join(Objectives.__struct_fields__)}.") from error
