# Builds the files of a release as the artifact `release`. A maintainer publishes them; see CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/job.yaml
    with:
      command: |
        version=$(python3 -c 'import runpy; print(runpy.run_path("consensus/version.py")["RELEASE"])')
        if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
          echo "the tag $GITHUB_REF_NAME does not match the version $version" >&2
          exit 1
        fi
        .ci/run
      minutes: 90
      artifact: reports
      path: build/ci

  build:
    needs: ci
    uses: ./.github/workflows/job.yaml
    with:
      command: |
        .ci/install-clients release
        make release IMAGE_OPTIONS="--isolation=chroot"
      minutes: 60
      artifact: release
      path: dist/release
