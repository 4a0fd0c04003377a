"""The entry point of `make fuzz`, which runs coverage-guided fuzzing on each target for some minutes.

A run starts from the target's seeds and its saved corpus. It stops at the first input that raises an exception, takes
longer than a minute or exceeds the memory limit, and leaves that input in build/fuzz. Inputs that reached new code are
left there too. Copy any that are worth keeping to tests/fuzz/corpus.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from tests.fuzz.targets import CORPUS_DIR, TARGETS, FuzzTarget

OUTPUT_DIR = Path("build/fuzz")
FLAGS = {"timeout": 60, "rss_limit_mb": 512, "max_len": 16_384, "print_final_stats": 1}


def fuzz(name: str, minutes: float) -> bool:
    """Fuzz one target for `minutes`, print a summary, and return True if no failure was found."""
    flags = {
        **FLAGS,
        "max_total_time": round(minutes * 60),
        "dict": prepare(name, TARGETS[name]),
        "artifact_prefix": OUTPUT_DIR / f"{name}-found-",
    }
    command = [sys.executable, "-m", "tests.fuzz.atheris_run", name]
    command += [f"-{flag}={value}" for flag, value in flags.items()]
    log = OUTPUT_DIR / f"{name}.log"
    with tempfile.TemporaryDirectory(prefix="meridian-fuzz-") as temp_dir, log.open("wb") as output:
        # libFuzzer exits the process without letting it delete its temporary files.
        environment = {**os.environ, "TMPDIR": temp_dir}
        status = subprocess.call(
            [*command, OUTPUT_DIR / name, *CORPUS_DIR.glob(name)], stdout=output, stderr=output, env=environment
        )
    stats = dict(re.findall(r"stat::(\w+):\s+(\d+)", log.read_text(errors="replace")))
    verdict = f"FAILED, see {log}" if status else "no failures found"
    inputs, peak = stats.get("number_of_executed_units"), stats.get("peak_rss_mb")
    click.echo(f"{name}: {verdict}; {inputs} inputs, peak memory {peak} MB")
    return status == 0


def prepare(name: str, target: FuzzTarget) -> Path:
    """Write the target's seeds and its libFuzzer dictionary, and return the path of the dictionary."""
    directory, dictionary = OUTPUT_DIR / name, OUTPUT_DIR / f"{name}.words"
    directory.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (directory / f"seed-{number}").write_bytes(seed)
    dictionary.write_text("\n".join(["# may be empty", *(f'"{word}"' for word in target.dictionary.split()), ""]))
    return dictionary


@click.command()
@click.option(
    "--minutes", type=click.FloatRange(min=0.01), default=10.0, show_default=True, help="How long to fuzz each target."
)
@click.option("--only", type=click.Choice([*TARGETS]), multiple=True, help="Fuzz only this target. Can be repeated.")
def main(minutes: float, only: tuple[str, ...]) -> None:
    """Fuzz the code that parses untrusted input. Exit with status 1 if any target fails."""
    results = [fuzz(name, minutes) for name in only or TARGETS]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
