#!/usr/bin/env bash
# Builds this external tree with a Buildroot that the user supplies. `make buildroot` calls it.
set -euo pipefail

fail() {
    echo "$*" >&2
    exit 2
}

[ $# = 2 ] || [ $# = 3 ] || fail "usage: $0 BUILDROOT OUTPUT [CONFIG]"
[ -f "$1/package/pkg-generic.mk" ] || fail "'$1' is not a Buildroot source directory"
[ -z "${3:-}" ] || [ -f "$3" ] || fail "the configuration file '$3' does not exist"
external=$(dirname "$(realpath "$0")") source=$(realpath "$1") output=$(realpath -m "$2")
[[ $external$source$output != *[[:space:]]* ]] || fail "Buildroot does not support paths with spaces"

# Variables from our make command line would override those of every package.
unset MAKEFLAGS MAKEOVERRIDES MAKELEVEL MFLAGS
# Buildroot refuses this name, which was once its own.
unset BUILDROOT_CONFIG
# The time stamp that the image builder uses.
export SOURCE_DATE_EPOCH=1704067200

buildroot() {
    make --no-print-directory -C "$source" O="$output" BR2_EXTERNAL="$external" "$@"
}

mkdir -p "$output"
exec 9>"$output/lock"
flock 9
# The image builder accepts the output only if this file exists, so it is written last.
rm -f "$output/packages.json"

requested=$output/requested.config
{
    sed -n 's/^export BR2_VERSION := /# Buildroot /p' "$source/Makefile"
    cat "$external/configs/limiquantix_x86_64_defconfig" ${3:+"$3"}
} >"$requested"
if ! cmp -s "$requested" "$output/applied.config"; then
    # Buildroot does not rebuild packages when its configuration changes.
    [ ! -e "$output/applied.config" ] ||
        fail "Buildroot or its configuration changed; delete $output to rebuild"
    buildroot BR2_DEFCONFIG="$requested" defconfig
fi
"$external/check-config.sh" "$requested" "$output/.config"
cp "$requested" "$output/applied.config"

buildroot linux-configure
kernel=$(buildroot -s printvars VARS=LINUX_DIR)
"$external/check-config.sh" "$external/board/limiquantix/linux.fragment" "${kernel#*=}/.config"

# Cargo may have rebuilt the programs.
rm -rf "$output"/build/limiquantix-*
buildroot all
ln -sfn "$source" "$output/buildroot"
buildroot -s show-info >"$output/packages.json.new"
mv "$output/packages.json.new" "$output/packages.json"
