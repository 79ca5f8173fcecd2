#!/usr/bin/env bash
# Usage: packages.sh install PACKAGE...
#        packages.sh unpack DIRECTORY PACKAGE...
# `install` installs the missing packages; without root, it prints the command and fails.
# `unpack` extracts packages, with the libraries that this system lacks for them, and needs no root.
# It is for servers, whose installation would start a system service.
set -euo pipefail

install() {
    # Two passes: apt may remove one required package to resolve a version conflict with another.
    for _ in 1 2; do
        # A package also counts under the names that it provides, such as its name before a rename.
        mapfile -t missing < <(comm -23 <(printf '%s\n' "$@" | sort -u) <(
            dpkg-query -W -f '${db:Status-Status} ${Package}, ${Provides}\n' |
                sed -n 's/ ([^)]*)//g; s/, /\n/g; s/^installed //p' | sort -u
        ))
        [ -n "${missing[*]}" ] || return 0
        if [ "$(id -u)" != 0 ]; then
            echo "Run this first:"
            echo "  sudo apt-get update && sudo apt-get install -y --no-install-recommends ${missing[*]}"
            exit 1
        fi
        apt-get update -q
        DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}"
    done
}

download() {
    local plan libraries
    plan=$(LC_ALL=C apt-get install --simulate --no-install-recommends "$@") || return
    # The C library must match the system's dynamic loader.
    mapfile -t libraries < <(awk '/^Inst lib/ && $2 !~ /^libc[6-]/ { print $2 }' <<<"$plan")
    apt-get download -qq -o APT::Sandbox::User=root "$@" "${libraries[@]}"
}

unpack() {
    local directory
    directory=$(realpath -m "$1")
    shift
    rm -rf "$directory.new"
    mkdir -p "$directory.new"
    cd "$directory.new"
    if ! download "$@"; then
        [ "$(id -u)" = 0 ] || { echo "Cannot download $*. Run \`sudo apt-get update\` first."; exit 1; }
        apt-get update -q
        download "$@"
    fi
    for package in *.deb; do dpkg -x "$package" .; done
    rm -rf ./*.deb "$directory"
    mv "$directory.new" "$directory"
}

case ${1-} in
install | unpack) "$@" ;;
*) sed -n '2,3s/^# //p' "$0" >&2 && exit 2 ;;
esac
