#!/usr/bin/env bash
# Usage: build-release.sh COMMIT DIRECTORY
# Builds a released commit's images in DIRECTORY/dist, signed with this checkout's keys. A later call
# reuses the programs, and does nothing unless the keys have changed.
set -euo pipefail
commit=$1 directory=$2
cd "$(dirname "$0")/.."
keys=$(realpath "${LQX_KEYS:-keys}")
wanted=$(cat "$keys"/*.cer | sha256sum)
[ "$(cat "$directory/.keys" 2>/dev/null)" != "$wanted" ] || exit 0

if [ ! -d "$directory" ]; then
    git cat-file -e "$commit" || { echo "The history lacks release $commit; run git fetch --unshallow."; exit 1; }
    rm -rf "$directory.new"
    mkdir -p "$directory.new"
    git archive "$commit" | tar -x -C "$directory.new"
    testbed/copy-dependencies.sh target "$directory.new/target"
    mv "$directory.new" "$directory"
fi
unset MAKEFLAGS LQX_BINARIES LQX_BUILDROOT_OUTPUT LQX_DIST LQX_WINDOWS_AGENT
LQX_KEYS="$keys" make -C "$directory" images
echo "$wanted" >"$directory/.keys"
