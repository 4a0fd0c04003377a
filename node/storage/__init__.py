"""Blob storage of a node: the implementations of the interfaces in `replication.stores`.

This package owns the filesystem blob store, the store in a bucket (`node.storage.bucket`), and the local staging
files of uploads from clients and downloads from other nodes. Every store must pass the shared suite in
`tests/support/storage/suite.py`.
"""
