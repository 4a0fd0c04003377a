"""Replay generated audit traces through the detector, and print its detection and false alarms as Markdown."""

from __future__ import annotations

import argparse

from bench.anomalies.replay import evaluate, format_results
from bench.anomalies.trace import generate


def main() -> None:
    """Evaluate the traces of the given seeds together."""
    parser = argparse.ArgumentParser(prog="python -m bench.anomalies", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[2, 3, 4, 5, 6], help="seed 1 was used for tuning")
    print(format_results([evaluate(generate(seed)) for seed in parser.parse_args().seeds]))


if __name__ == "__main__":
    main()
