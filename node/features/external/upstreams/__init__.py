"""The pull-through cache, which fills repositories from other registries when clients pull (decision 52).

`kinds` maps repositories to upstreams. `cache` runs in every gateway, and sends what the state cannot answer to the one
member that fetches from an upstream. There, `jobs` merges equal requests, `transfer` stores blobs, `images` stores
manifests, and `held` keeps those whose layers no client has asked for.
"""
