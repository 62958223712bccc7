#!/usr/bin/env bash
# Builds server/deploy/Dockerfile with buildah, and copies the image's files: image.sh ARCHIVE DIRECTORY
#
# It needs no registry: a minimal Debian, which is kept in TIDEMARK_TEST_BASE_IMAGE, stands in for debian:trixie-slim.
set -euo pipefail
[[ ${HAS_OWN_MOUNTS:-} ]] || HAS_OWN_MOUNTS=1 exec unshare --mount "$0" "$@"
base="$TIDEMARK_TEST_BASE_IMAGE"
if [[ ! -e $base ]]; then
    mmdebstrap --quiet --mode=root --variant=minbase --format=tar trixie "$base.partial"
    mv "$base.partial" "$base"
fi
work="$(mktemp -d)"
mount -t tmpfs -o size=8g images "$work"
trap 'umount --recursive "$work" && rmdir "$work"' EXIT
buildah() { command buildah --root "$work/storage" --runroot "$work/run" --storage-driver overlay "$@"; }

container="$(buildah from scratch)"
buildah add --quiet "$container" "$base" /
buildah commit --quiet --rm "$container" localhost/debian:trixie-slim
mkdir "$work/context"
cp "$1" "$work/context"
buildah build --isolation chroot --pull-never --tag tidemark --file "$(dirname "$0")/../../server/deploy/Dockerfile" \
    "$work/context"
cp --archive "$(buildah mount "$(buildah from localhost/tidemark)")" "$2"
chmod 755 "$2"
