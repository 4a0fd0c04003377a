# The environment of all other workflows: Debian 13, as root, with Go and micromamba.
name: Job

on:
  workflow_call:
    inputs:
      command:
        description: The shell command to run in the checkout.
        type: string
        required: true
      minutes:
        description: The time limit of the command. With at most 330, its results are saved within a job's six hours.
        type: number
        required: true
      artifact:
        description: The name under which the results are saved, also after a failure.
        type: string
        default: ""
      path:
        description: The directory that has the results.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    container:
      image: docker.io/library/golang:1.27-trixie
      # Tests mount file systems, and create namespaces and containers. Those cannot be stored on an overlay.
      options: --privileged --init --cgroupns=host --shm-size=8g --volume=/tmp --volume=/var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the prerequisites
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends python3 python3-venv make mmdebstrap
      - name: Run the command
        timeout-minutes: ${{ inputs.minutes }}
        env:
          COMMAND: ${{ inputs.command }}
        run: bash -euo pipefail -c "$COMMAND"
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() && inputs.artifact != '' }}
        with:
          name: ${{ inputs.artifact }}
          path: ${{ inputs.path }}
          overwrite: true
