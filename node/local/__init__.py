"""A development cluster on one machine, as managed by `meridian local` and `make up`.

Each region runs as a detached `meridian serve` process in its own directory under `$MERIDIAN_DATA`. This package writes
the configuration of the regions, starts and stops them, and waits for them to become ready.
"""
