#!/usr/bin/env bash
# Packs one integration into OUT/KIND, as the release archive has it. `make` calls this script.
set -euo pipefail
umask 022

if [ $# != 3 ]; then
    echo "usage: $0 terraform PROVIDER OUT | python GENERATED OUT | ansible COLLECTION OUT | packer TEMPLATE OUT" >&2
    exit 2
fi
kind=$1 source=$2
repository=$(dirname "$0")/..
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
out=$(realpath -m "$3/$kind")
rm -rf "$out"
mkdir -p "$out"

case $kind in
terraform)
    install -D -m 755 "$source" "$out/plugins/limiquantix.local/limiquantix/limiquantix/$version/linux_amd64/terraform-provider-limiquantix_v$version"
    ;;
python)
    (cd "$source" && python3 -m hatchling build --target wheel --directory "$out")
    test -f "$out/limiquantix-$version-py3-none-any.whl"
    ;;
ansible)
    # The copy has the files that the collection's links refer to.
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cp -rL "$source/." "$repository/LICENSE" "$work"
    LC_ALL=C.UTF-8 ansible-galaxy collection build --output-path "$out" "$work" </dev/null 2>&1 | cat
    test -f "$out/limiquantix-cluster-$version.tar.gz"
    ;;
packer)
    install -m 644 -t "$out" "$source"/{template.pkr.hcl,build.py,ks.cfg}
    install -D -m 644 -t "$out/guest" "$source"/guest/{connection.pkr.hcl,provisioners.pkr.hcl,generalize.sh}
    ;;
*)
    echo "unknown integration: $kind" >&2
    exit 2
    ;;
esac
