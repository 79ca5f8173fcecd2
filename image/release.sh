#!/usr/bin/env bash
# Writes the release archive OUT/NAME.tar.gz, its parts as single downloads, and a checksum for each.
# `make release` calls this script.
set -euo pipefail
umask 022

if [ $# != 4 ] && [ $# != 5 ]; then
    echo "usage: $0 NAME LQX DIST OUT [LQX.EXE]" >&2
    exit 2
fi
name=$1 lqx=$2 dist=$3 out=$4 windows_lqx=${5:-}
repository=$(dirname "$0")/..

mkdir -p "$out"
work=$(mktemp -d "$out/.staging.XXXXXX")
trap 'rm -rf "$work"' EXIT
tree=$work/$name

install -D -m 644 -t "$tree" "$dist/sbom.cdx.json"
install -D -m 755 "$lqx" "$tree/bin/lqx"
install -m 644 -t "$tree" "$dist"/{limiquantix.iso,limiquantix.efi} "$repository/LICENSE"
install -D -m 644 -t "$tree/pxe" "$dist"/pxe/* "$repository/pxe/dnsmasq.example.conf"
if [ -d "$dist/integrations" ]; then cp -r "$dist/integrations/." "$tree/integrations"; fi
mkdir "$tree/completions"
"$tree/bin/lqx" completions bash >"$tree/completions/lqx.bash"
"$tree/bin/lqx" completions zsh >"$tree/completions/_lqx"
"$tree/bin/lqx" completions fish >"$tree/completions/lqx.fish"
mkdir "$tree/man"
"$tree/bin/lqx" man-pages "$tree/man/man1" >/dev/null
if [ -n "$windows_lqx" ]; then
    install -D -m 755 "$windows_lqx" "$tree/windows/lqx.exe"
    install -m 644 -t "$tree/windows" "$repository/LICENSE"
    "$tree/bin/lqx" completions powershell >"$tree/windows/lqx-completions.ps1"
fi
(cd "$tree" && find . -type f -printf '%P\0' | LC_ALL=C sort -z | xargs -0 sha256sum) >"$work/sums"
mv "$work/sums" "$tree/SHA256SUMS"

downloads=$work/.downloads
mkdir "$downloads"

# pack ARCHIVE PATH...: fixed order, owners and times make an archive depend only on its contents.
pack() {
    tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner \
        --mtime="@${SOURCE_DATE_EPOCH:-946684800}" -c "${@:2}" | gzip -n >"$downloads/$1"
}
tools=("$name"/{LICENSE,bin,completions,man})
if [ -d "$tree/integrations" ]; then tools+=("$name/integrations"); fi
pack "$name.tar.gz" "$name"
pack "$name-pxe.tar.gz" "$name"/{LICENSE,pxe}
pack "$name-tools.tar.gz" "${tools[@]}"
if [ -n "$windows_lqx" ]; then
    touch -d "@${SOURCE_DATE_EPOCH:-946684800}" "$tree"/windows/*
    TZ=UTC zip -qXj "$downloads/$name-windows.zip" "$tree"/windows/{LICENSE,lqx.exe,lqx-completions.ps1}
fi
mv "$tree/limiquantix.iso" "$downloads/$name.iso"
mv "$tree/limiquantix.efi" "$downloads/$name.efi"
mv "$tree/sbom.cdx.json" "$downloads/$name.cdx.json"

for path in "$downloads"/*; do
    file=${path##*/}
    (cd "$downloads" && sha256sum "$file" >"$file.sha256")
    mv "$path" "$path.sha256" "$out/"
    echo "wrote $out/$file"
done
