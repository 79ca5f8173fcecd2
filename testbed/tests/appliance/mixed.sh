# The guest's side of the mixed test: `read COUNT` prints the boot ID and one line per slot.
# `write SLOT STAMP` returns once the slot is synced. All reads bypass the guest's page cache.
#
# Slots 0 to 7 are blocks of /data/slots. The file system ends at 64 MiB, and each later slot starts
# a MiB of /dev/vda that a resize has added.
set -e
cd /tmp
grep -q ' /data ' /proc/mounts

locate() {
    if [ $1 -lt 8 ]; then
        file=/data/slots block=$1
    else
        file=/dev/vda block=$((($1 + 56) * 256))
        [ $(cat /sys/block/vda/size) -gt $((block * 8)) ]
    fi
}

# Keeps I/O in flight during every operation. A second writer would also cause a mismatch. The loop
# has only built-in commands, because starting programs would take an emulated host's whole CPU.
churn() {
    trap '' INT HUP
    read boot </proc/sys/kernel/random/boot_id
    count=1000000
    while :; do
        read -t 1 <>idle || true
        count=$((count + 1))
        echo $boot-$count 1<>/data/churn || : >mismatch
        echo 1 >/proc/sys/vm/drop_caches
        read found </data/churn || found=
        [ "$found" = $boot-$count ] || : >mismatch
        echo $count >progress
    done
}

if [ ! -e churning ]; then
    [ -s /data/slots ] || dd if=/dev/zero of=/data/slots bs=4k count=8 status=none
    [ -s /data/churn ] || dd if=/dev/zero of=/data/churn bs=4k count=1 status=none
    sync
    mount -o remount,sync /data
    busybox mkfifo idle
    : >churning
    churn </dev/null >/dev/null 2>&1 &
fi

case $1 in
read)
    : >progress
    until [ -s progress ]; do sleep 1; done
    read boot </proc/sys/kernel/random/boot_id
    echo boot $boot
    [ ! -e mismatch ] || echo mismatch
    for slot in $(seq 0 $(($2 - 1))); do
        locate $slot
        dd if=$file of=slot bs=4k skip=$block count=1 iflag=direct status=none
        echo slot $(tr -d '\000' <slot | busybox uniq -c)
    done
    ;;
write)
    locate $2
    busybox yes $3 | head -c 4096 >slot
    dd if=slot of=$file bs=4k seek=$block conv=notrunc,fsync status=none
    ;;
esac
