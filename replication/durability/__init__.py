"""Support for durable pushes, which are acknowledged only once their blobs are stored in several regions.

`quorum` tracks which regions have confirmed a copy and chooses the next members to send requests to. `upload_prefetch`
copies an upload to other regions while the client is still sending it, which shortens the wait.
"""
