name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # The tests run in parts, because together they would exceed the limit of six hours.
  tests:
    strategy:
      fail-fast: false
      matrix:
        arguments:
          - test test-e2e
          - test-slow ARGS=tests/chaos
          - test-slow ARGS=--ignore=tests/chaos
          - test-e2e test-slow ENGINE=etcd ARGS=tests/e2e
          - test-deploy
    uses: ./.github/workflows/job.yaml
    with:
      command: |
        .ci/install-clients slow
        MERIDIAN_SEED=random MERIDIAN_REQUIRE_CLIENTS=1 make --keep-going ${{ matrix.arguments }}
      minutes: 330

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
