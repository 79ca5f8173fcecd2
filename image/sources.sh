#!/usr/bin/env bash
# Collects the sources of the image's third-party parts, which the GPL requires beside a release.
# Writes OUT/NAME-sources-debian.tar and, on the Buildroot base, OUT/NAME-sources-buildroot.tar.
# With PACKAGE, only downloads the sources of that pinned package. `make sources` calls this script.
set -euo pipefail
shopt -s inherit_errexit
umask 022

fail() {
    echo "$*" >&2
    exit 1
}

[ $# = 2 ] || [ $# = 3 ] || fail "usage: $0 NAME OUT [PACKAGE]"
name=$1 out=$(realpath -m "$2") only=${3-}
repository=$(realpath "$(dirname "$0")/..")
cache=$(realpath -m "${LQX_CACHE:-$repository/.cache}")
buildroot=${LQX_BUILDROOT_OUTPUT-}
# Only TLS authenticates a .dsc file, which has the checksums of the other files.
mirror=${LQX_DEBIAN_MIRROR:-https://deb.debian.org/debian}
snapshot=${LQX_DEBIAN_SNAPSHOT:-https://snapshot.debian.org}

[ -z "$buildroot" ] || [ -n "$only" ] || [ -f "$buildroot/packages.json" ] ||
    fail "$buildroot has no finished build; run \`make release\` first"
mkdir -p "$cache/sources"
work=$(mktemp -d "$cache/sources/.work.XXXXXX")
trap 'rm -rf "${work:?}"' EXIT

# has FILE [SHA256]
has() {
    [ -f "$1" ] && { [ -z "${2-}" ] || sha256sum --check --status <<<"$2  $1"; }
}

# download ADDRESS FILE [SHA256]: uses apt's proxy settings, like the image builder.
download() {
    rm -f "$work/part"
    /usr/lib/apt/apt-helper -o Acquire::Retries=3 -o APT::Sandbox::User=root \
        download-file "${1//+/%2b}" "$work/part" ${3:+"SHA256:$3"} >>"$work/log" 2>&1 &&
        mv "$work/part" "$2"
}

fail_download() {
    cat "$work/log" >&2
    fail "could not download $1"
}

# Prints the name, path and SHA-256 of each pinned package that the image uses. The packages of
# test guests are not distributed, except BusyBox, and non-free firmware has no source.
pinned() {
    awk -F '"' -v only="$only" -v buildroot="$buildroot" '
        { sub(/ = $/, "", $1); field[$1] = $2 }
        $1 != "sha256" || field["path"] ~ /non-free/ { next }
        only != "" && field["name"] != only { next }
        field["role"] ~ /guest/ && field["name"] != "busybox-static" { next }
        field["role"] == "kernel" && buildroot != "" { next }
        { print field["name"], field["path"], $2 }' "$repository/image/base/debian.lock"
}

# Prints the name and version of each source package, including those that are linked statically.
source_packages() {
    local package path sha256 file
    while read -r package path sha256; do
        file=$cache/debs/${path##*/}
        if ! has "$file" "$sha256"; then
            file=$work/package.deb
            : >"$work/log"
            download "$mirror/$path" "$file" "$sha256" || fail_download "the package $package"
        fi
        # shellcheck disable=SC2016 # The fields are for dpkg.
        dpkg-deb --show --showformat \
            '${source:Package} ${source:Version},${Built-Using},${Static-Built-Using}\n' "$file"
    done <"$work/pinned"
    # hostd and init contain the build machine's C library.
    [ -n "$only" ] || dpkg-query --show --showformat '${source:Package} ${source:Version}\n' libc6-dev
}

# fetch SOURCE VERSION FILE [SHA256]: mirrors drop superseded versions, which the snapshots keep.
fetch() {
    local file=$cache/sources/$3 prefix=${1:0:1} sha1
    [[ $3 != */* ]] || fail "the source package $1 names the file '$3'"
    [[ $1 != lib* ]] || prefix=${1:0:4}
    echo "$3" >>"$work/files"
    ! has "$file" "${4-}" || return 0
    echo "fetching $3"
    : >"$work/log"
    ! download "$mirror/pool/main/$prefix/$1/$3" "$file" "${4-}" || return 0
    download "$snapshot/mr/package/$1/$2/srcfiles?fileinfo=1" "$work/index" || fail_download "$3"
    sha1=$(jq -r --arg name "$3" \
        'first(.fileinfo | to_entries[] | select(any(.value[]; .name == $name)) | .key)' "$work/index")
    [ -n "$sha1" ] || fail_download "$3, which $snapshot does not list"
    download "$snapshot/file/$sha1" "$file" "${4-}" || fail_download "$3"
}

# pack PART TAR_ARGUMENT...: the contents are compressed already.
pack() {
    local file=$name-sources-$1.tar
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@${SOURCE_DATE_EPOCH:-946684800}" \
        --transform "s,^,$name-sources/$1/,S" -cf "$work/$file" "${@:2}"
    (cd "$work" && sha256sum "$file" >"$file.sha256")
    mkdir -p "$out"
    mv "$work/$file" "$work/$file.sha256" "$out/"
    echo "wrote $out/$file"
}

pinned >"$work/pinned"
[ -s "$work/pinned" ] || fail "the image has no pinned package '$only' with sources"
source_packages | tr ',' '\n' | tr -d '(=)' | awk 'NF { print $1, $2 }' | sort -u >"$work/sources"
while read -r source version; do
    dsc=${source}_${version#*:}.dsc
    fetch "$source" "$version" "$dsc"
    awk '/^[^ ]/ { listed = /^Checksums-Sha256:/ } listed && NF == 3 { print $3, $1 }' \
        "$cache/sources/$dsc" >"$work/parts"
    [ -s "$work/parts" ] || fail "$cache/sources/$dsc lists no files; delete it and try again"
    while read -r file sha256; do fetch "$source" "$version" "$file" "$sha256"; done <"$work/parts"
done <"$work/sources"
if [ -n "$only" ]; then
    echo "the sources of $only are in $cache/sources"
    exit
fi
LC_ALL=C sort -u -o "$work/files" "$work/files"
# seabios.rs has our changes to SeaBIOS.
pack debian -C "$repository/image/src/base" seabios.rs \
    -C "$cache/sources" --verbatim-files-from --files-from "$work/files"

[ -n "$buildroot" ] || exit 0
# Variables from our make command line would override those of every package.
env -u MAKEFLAGS -u MAKEOVERRIDES -u MAKELEVEL -u MFLAGS -u BUILDROOT_CONFIG \
    make -C "$buildroot" legal-info
# legal-info saves neither Buildroot itself nor the external tree with the kernel's configuration.
tar -C "$buildroot/buildroot/" --exclude .git --exclude ./dl --exclude ./output \
    -czf "$work/buildroot.tar.gz" .
pack buildroot -C "$buildroot" legal-info -C "$work" buildroot.tar.gz -C "$repository" buildroot-external
