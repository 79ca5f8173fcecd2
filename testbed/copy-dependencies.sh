#!/usr/bin/env bash
# Usage: copy-dependencies.sh FROM TO
# Copies the compiled third-party crates of one Cargo target directory into another. The workspace's
# own crates are left out: Cargo judges them by modification times, which a copy cannot vouch for.
set -euo pipefail
from=$(realpath "$1")
mkdir -p "$2"
to=$(realpath "$2")
cd "$(dirname "$0")/.."

target=x86_64-unknown-linux-gnu
# Hard links make the intermediate copy free.
stage=$(mktemp -d "$from/dependencies.XXXXXX")
trap 'rm -rf "$stage"' EXIT
for part in {.,lint,verifier}/{.,$target}/release/{.fingerprint,build,deps}; do
    if [ -d "$from/$part" ]; then
        mkdir -p "$stage/$part"
        cp -alT "$from/$part" "$stage/$part"
    fi
done
clean() {
    # Without `--target`, Cargo cleans only the build scripts.
    cargo clean --quiet --release --locked --workspace --target $target --manifest-path "$1" --target-dir "$stage/$2"
}
for directory in . lint; do
    clean Cargo.toml $directory
    clean integrations/terraform/Cargo.toml $directory
done
clean testbed/verifier/Cargo.toml verifier
cp -aT "$stage" "$to"
