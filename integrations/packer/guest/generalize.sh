#!/bin/sh
# Removes the guest's identity and the build's access. Runs as root in the build VM.
set -eu

# A cloud-init that is still running would write its state again. Its result does not matter here.
cloud-init status --wait >/dev/null || true
cloud-init clean --logs

# Each clone generates its own machine ID and host keys, and requests its own DHCP lease.
: >/etc/machine-id
[ -L /var/lib/dbus/machine-id ] || rm -f /var/lib/dbus/machine-id
rm -f /etc/ssh/ssh_host_* /var/lib/dhcp/*.leases /var/lib/NetworkManager/*.lease

# cloud-init also gives the key to root, restricted to a command that refuses the login.
keys=/root/.ssh/authorized_keys
[ ! -f $keys ] || sed -i '/ limiquantix-packer$/d' $keys
rules=/etc/sudoers.d/90-cloud-init-users
[ ! -f $rules ] || sed -i '/^packer /d; /^# User rules for packer$/d' $rules
userdel --force --remove packer

rm -f "$0"
