#!/bin/busybox sh
# The walk's guest. As the first process, it replaces the demonstration guest's start-up script,
# which would format a disk and wait for DHCP. The test then calls its functions by name.

boot() {
    /bin/busybox mount -t proc proc /proc
    mount -t sysfs sysfs /sys
    mount -t devtmpfs devtmpfs /dev
    mount -t tmpfs tmpfs /tmp
    exec >/dev/console 2>&1
    for driver in /lab/drivers/*; do insmod "$driver"; done
    # The NICs take turns with one address, and must not answer for each other.
    echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
    truncate -s 1M /tmp/memory
    echo "LQX-GUEST-READY boots=0 ip=none"
}

# Prints one `has` line for each fact. Brings added vCPUs online, as udev would.
hardware() {
    for file in /sys/devices/system/cpu/cpu[1-9]/online; do
        [ -e "$file" ] && echo 1 >"$file"
    done
    # Only hot-added memory is movable. The boot memory has small holes, so it is rounded to 8 MiB.
    awk '$1 == "processor" { vcpus++ }
        $1 == "Node" { zone = $4 }
        $1 == "present" && zone != "Movable" { boot += $2 }
        $1 == "managed" && zone == "Movable" { added += $2 }
        $1 == "balloon_inflate" { balloon += $2 }
        $1 == "balloon_deflate" { balloon -= $2 }
        END {
            print "has vcpus", vcpus
            print "has memory", int((boot + 2047) / 2048) * 8, added / 256
            print "has balloon", balloon / 256
        }' /proc/cpuinfo /proc/zoneinfo /proc/vmstat
    for path in /sys/block/vd?; do
        read -r serial <"$path/serial"
        read -r sectors <"$path/size"
        echo "has disk $serial $((sectors / 2048)) as /dev/${path##*/}"
    done
    for path in /sys/class/net/eth*; do
        read -r mac <"$path/address"
        echo "has nic $mac as ${path##*/}"
    done
}

# Runs a command, and prints its duration in milliseconds.
timed() {
    read -r start _ </proc/uptime
    "$@" || return
    read -r end _ </proc/uptime
    echo "took $((${end%.*}${end#*.}0 - ${start%.*}${start#*.}0))"
}

# reach NIC ADDRESS COUNT: pings the lab's router.
reach() {
    ip link set "$1" up && ip addr add "$2/24" dev "$1" || return
    timed ping -q -A -c "$3" -W 30 10.0.2.2 && ip addr del "$2/24" dev "$1"
}

if [ $$ = 1 ]; then
    printf '#!/bin/busybox sh\nexec /lab/walk boot\n' >/etc/rc
    exec /init
fi
"$@"
