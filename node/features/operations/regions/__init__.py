"""The health of the regions, and draining a region for maintenance.

A drained region fails `/healthz`, so that DNS sends its clients elsewhere, but serves every request that still arrives.
`node.features.placement.copies` copies out the blobs that only drained regions have.
"""
