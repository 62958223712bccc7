#!/usr/bin/env bash
# Builds the image from a release archive, and runs steps.sh against it in namespaces of its own: check.sh ARCHIVE
#
# `./x interop helm::clusters` installs the programs and sets the variables.
set -euo pipefail
HERE="$(realpath "$(dirname "$0")")"
LAB="$(mktemp -d)"
export HERE LAB
trap 'rm -rf "$LAB"/{release,images,*/disks}; echo "the logs are in $LAB" >&2' EXIT

mkdir -p "$LAB"/{release,work,images/registry.example.com}
tar --extract --file "$1" --strip-components 1 -C "$LAB/release"
version="$("$LAB/release/bin/tidemark" --version | cut -d ' ' -f 2)"
"$HERE/image.sh" "$1" "$LAB/images/registry.example.com/tidemark:$version"
unshare --net --mount --pid --fork --kill-child --mount-proc bash -euo pipefail -c 'source "$HERE/steps.sh"; run_steps'
trap - EXIT
rm -rf "$LAB"
