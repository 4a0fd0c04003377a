"""Denial-of-service tests against a node with production settings (`python -m chaos dos`).

Each attack runs against a fresh node. The test measures the memory and file descriptors that the attack consumes, and
checks that a legitimate client is still served.
"""
