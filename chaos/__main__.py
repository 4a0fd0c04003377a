"""Entry point for `python -m chaos`, which runs the test tools in a checkout."""

from chaos.cli import chaos

if __name__ == "__main__":
    chaos()
