"""Runs one fuzz target under Atheris until a libFuzzer flag, such as a time limit, stops it.

Usage: `python -m tests.fuzz.atheris_run TARGET [LIBFUZZER_FLAG ...] DIRECTORY ...`
"""

from __future__ import annotations

import sys

import atheris


def main() -> None:
    """Run the target. This function does not return, because libFuzzer exits the process."""
    with atheris.instrument_imports(include=["consensus", "replication", "node", "markdown_it", "packageurl", "yaml"]):
        from tests.fuzz.targets import TARGETS
    target = TARGETS[sys.argv.pop(1)]
    with target.open() as run:
        atheris.Setup(sys.argv, run)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
