"""Operating system access and small utilities shared by all packages.

The clock, randomness and fsync each have exactly one module here, so that tests and simulations can replace them. The
package also provides atomic file replacement, durable directory creation, a directory lock, call coalescing, backoff,
task groups and trace spans.
"""
