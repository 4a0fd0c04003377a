"""Blob storage in a bucket of an object storage service.

This package owns the clients of the services, the layout of objects in the bucket, multipart uploads, and the cleanup
of unused objects. `store` gives an overview, and `client` states what the store requires of a service.
"""

MAX_OBJECT_PARTS = 10_000  # S3's limit on the number of parts of one object. It is applied to every service.
