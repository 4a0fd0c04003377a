#!/usr/bin/env bash
# Completes the output of `make dist` to a release in a new directory, and publishes nothing. `make release` runs it.
#
# Usage: deploy/release.sh DIRECTORY [OPTION OF podman build]...
set -euo pipefail
cd "$(dirname "$0")/.."
PATH="$PWD/.venv/tools/bin:$PATH"

fail() {
	echo "release.sh: $1" >&2
	exit 1
}
for program in podman helm; do
	command -v "$program" >/dev/null || fail "$program is not installed: install it, or run .ci/install-clients"
done
if [ "$(uname -m)" != x86_64 ] || [ ! -e dist/meridian-linux-x86_64.tar.gz ]; then
	fail "a release is built on x86_64 and for x86_64, because syft is pinned only for it. Use 'make dist' for others"
fi

output=$1
shift
version=$(.venv/bin/python -c 'from consensus.version import RELEASE; print(RELEASE)')
bundle=$output/meridian-$version-linux-x86_64
image=$output/meridian-$version-image-x86_64
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

mkdir "$output"
cp "dist/meridian_registry-$version-py3-none-any.whl" "$output"
cp dist/meridian-linux-x86_64.tar.gz "$bundle.tar.gz"
helm package --destination "$output" deploy/helm/meridian

podman build --file deploy/container/Containerfile --tag "localhost/meridian:$version" \
	--label "org.opencontainers.image.version=$version" "$@" .
podman save --quiet --format oci-archive --output "$image.oci.tar" "localhost/meridian:$version"

# The SBOMs describe the finished files. syft does not look into wheels, so they are unpacked first.
tar --extract --file "$bundle.tar.gz" --directory "$scratch"
for wheel in "$scratch"/meridian/wheels/*.whl; do
	.venv/bin/python -m zipfile --extract "$wheel" "${wheel%.whl}"
done

write_sbom() {
	local syft=$scratch/meridian/syft/bin/syft
	SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none "$syft" scan "$1" \
		--override-default-catalogers image --select-catalogers=-file \
		--source-name meridian --source-version "$version" --output "cyclonedx-json@1.6=$2"
	.venv/bin/python -m deploy.add_syft_to_sbom "$syft" "$2"
}
write_sbom "dir:$scratch/meridian" "$bundle.cdx.json"
write_sbom "oci-archive:$image.oci.tar" "$image.cdx.json"

cd "$output"
sha256sum meridian* >SHA256SUMS
echo "Release $version is in $output:"
cat SHA256SUMS
