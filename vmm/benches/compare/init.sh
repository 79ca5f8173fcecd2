#!/busybox sh
# PID 1 of the benchmark's host: mounts the real machine's files under a throw-away overlay, and
# runs job.sh from the shared directory.
set -e
/busybox mkdir -p /bin /dev /proc /sys /machine /changes /root
/busybox --install -s /bin
mount -t devtmpfs dev /dev
exec </dev/console >/dev/console 2>&1
for module in /modules/*; do
	# One of kvm-amd and kvm-intel does not fit the CPU.
	insmod "$module" 2>/dev/null || true
done
options=trans=virtio,version=9p2000.L,msize=512000
mount -t 9p -o $options,ro,cache=loose machine /machine
mount -t tmpfs changes /changes
mkdir /changes/upper /changes/work
mount -t overlay -o lowerdir=/machine,upperdir=/changes/upper,workdir=/changes/work root /root
mount -t devtmpfs dev /root/dev
mount -t proc proc /root/proc
mount -t sysfs sys /root/sys
mount -t debugfs debug /root/sys/kernel/debug
mount -t cgroup2 cgroup /root/sys/fs/cgroup
mount -t tmpfs run /root/run
mkdir /root/run/shared
mount -t 9p -o $options shared /root/run/shared
cp /busybox /root/run/
exec switch_root /root /bin/sh -c 'sh /run/shared/job.sh; /run/busybox poweroff -f'
