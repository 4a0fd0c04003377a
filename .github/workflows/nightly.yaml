name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Each tier has a job of its own, because together they could exceed the limit of six hours.
  test-all:
    strategy:
      fail-fast: false
      matrix:
        tier: [fast, e2e, slow, etcd, security, identity, deploy, chaos, drills, on-etcd]
    uses: ./.github/workflows/job.yaml
    with:
      command: |
        .ci/install-clients
        make test-all TIERS=${{ matrix.tier }}
      minutes: 330
      artifact: results-${{ matrix.tier }}
      path: build/test-all

  minimal-root:
    uses: ./.github/workflows/job.yaml
    with:
      command: make minimal-root
      minutes: 90

  whole-system:
    uses: ./.github/workflows/job.yaml
    with:
      command: |
        .ci/install-clients
        make -k whole-system
      minutes: 270
