#!/bin/sh
# Runs hostd as a host of its own, in new mount, network, PID, UTS and cgroup namespaces of the
# benchmark's host. The directory holds state/, data/, run/, the kernel command line and hostd.
set -e
directory=$1
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
# A cgroup that delegates controllers must have no processes.
mkdir /sys/fs/cgroup/daemon
echo 0 >/sys/fs/cgroup/daemon/cgroup.procs

# hostd uses only NICs that have a device, and opens a console on each terminal.
ip link set lo up
nic=/sys/devices/virtual/net/eth0
address=$(cat $nic/address)
mount -t tmpfs nic $nic
mkdir $nic/device
echo "$address" >$nic/address
echo 1 >$nic/carrier
mount -t tmpfs terminals /sys/class/tty

mount --bind "$directory/cmdline" /proc/cmdline
mkdir -p /state /data
for name in state data run; do
	mount --bind "$directory/$name" /$name
done
# The daemon exits successfully when it wants a restart.
while /run/hostd daemon; do :; done
