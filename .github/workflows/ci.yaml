name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.head_ref && github.ref || github.sha }}
  cancel-in-progress: true

jobs:
  ci:
    uses: ./.github/workflows/job.yaml
    with:
      command: .ci/run
      minutes: 60
      artifact: reports
      path: build/ci
