#!/bin/sh
# Builds a multi-architecture image, labeled with its version and commit:
#
#     deploy/build_image.sh [--push] registry.example.com/raftmq:0.5.0 [PODMAN_BUILD_OPTION]...
#
# --push uploads the image to the registry. Set PLATFORMS to override the default of amd64 and arm64.
#
# Requires Podman 4.3 or newer, and QEMU for non-native architectures (the qemu-user-static package
# on Debian and Ubuntu).
set -eu

usage() {
  echo "usage: $0 [--push] NAME [PODMAN_BUILD_OPTION]..." >&2
  exit 2
}
push=
if [ "${1:-}" = --push ]; then
  push=1
  shift
fi
case ${1:-} in '' | -*) usage ;; esac
image=$1
shift
case $push$image in 1*/*) ;; 1*) echo "$0: '$image' does not include a registry" >&2; exit 2 ;; esac
command -v podman >/dev/null || { echo "$0 requires Podman" >&2; exit 1; }
cd "$(dirname "$0")/.."

version=$(python3 -c 'import broker.version as v; print(v.__version__)')
# An unpacked source archive has no commit. safe.directory lets root run git in another user's checkout.
commit=$(git -c safe.directory='*' describe --always --abbrev=40 --exclude='*' --dirty 2>/dev/null) || commit=
# Remove any existing manifest list, which would keep its old images alongside the new ones.
if podman manifest exists "$image"; then podman manifest rm "$image" >/dev/null; fi
# Use the Docker format, because OCI images do not support HEALTHCHECK.
podman build --format docker --platform "${PLATFORMS:-linux/amd64,linux/arm64}" \
  --manifest "$image" --file deploy/Dockerfile \
  --label "org.opencontainers.image.version=$version" \
  ${commit:+--label "org.opencontainers.image.revision=$commit"} "$@" .
[ -z "$push" ] || podman manifest push --all --format v2s2 "$image" "docker://$image"
