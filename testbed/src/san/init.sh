#!/bin/busybox sh
# PID 1 of the lab's SAN. It configures the kernel's targets, and then runs each line from the
# serial port as a command. `san.rs` provides /lab/settings.
#
# /var/target is a directory of the test machine and survives a restart. It holds the script
# `exports` and the kernel's files with the persistent reservations.
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
. /lab/settings

LIO=/sys/kernel/config/target
NVMET=/sys/kernel/config/nvmet

# share TAG DIRECTORY OPTIONS
share() {
    mkdir -p $2
    mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000,$3 $1 $2
}

# disk NUMBER: prints the device of the machine's disk.
disk() {
    for serial in /sys/block/vd*/serial; do
        read -r name <$serial || true
        [ $name != lab-disk-$1 ] || echo /dev/$(basename ${serial%/serial})
    done
}

# portal_group DIRECTORY
portal_group() {
    mkdir -p $1
    echo 1 >$1/attrib/generate_node_acls
    echo 1 >$1/attrib/cache_dynamic_acls
    echo 0 >$1/attrib/demo_mode_write_protect
    printf %s $USER >$1/auth/userid
    printf %s $SECRET >$1/auth/password
    printf %s $MUTUAL_USER >$1/auth/userid_mutual
    printf %s $MUTUAL_SECRET >$1/auth/password_mutual
    echo 1 >$1/attrib/authentication
}

# Each portal is a portal group, and so a target port with its own ALUA state.
create_portals() {
    group=0
    for address in $PORTALS; do
        group=$((group + 1))
        portal_group $LIO/iscsi/$TARGET/tpgt_$group

        port=$NVMET/ports/$group
        mkdir $port
        echo tcp >$port/addr_trtype
        echo ipv4 >$port/addr_adrfam
        echo $address >$port/addr_traddr
        echo 4420 >$port/addr_trsvcid
    done
    # The target accepts an offer of CHAP for discovery too, and fails it without an account.
    printf %s $USER >$LIO/iscsi/discovery_auth/userid
    printf %s $SECRET >$LIO/iscsi/discovery_auth/password
    echo non-optimized >$NVMET/ports/2/ana_groups/1/ana_state
    mkdir $NVMET/subsystems/$SUBSYSTEM
    # An initiator rejects a subsystem whose serial number has changed.
    echo 6c7178 >$NVMET/subsystems/$SUBSYSTEM/attr_serial
    echo 1 >$NVMET/subsystems/$SUBSYSTEM/attr_allow_any_host
}

open_portals() {
    for group in 1 2; do
        echo 1 >$LIO/iscsi/$TARGET/tpgt_$group/enable
    done
    group=0
    for address in $PORTALS; do
        group=$((group + 1))
        mkdir $LIO/iscsi/$TARGET/tpgt_$group/np/$address:3260
        ln -s $NVMET/subsystems/$SUBSYSTEM $NVMET/ports/$group/subsystems/$SUBSYSTEM
    done
}

# The kernel saves APTPL registrations, but leaves loading them to user space.
# restore_registrations DEVICE SERIAL
restore_registrations() {
    [ -f /var/target/pr/aptpl_$2 ] || return 0
    tr -d '\000' </var/target/pr/aptpl_$2 | while read -r line; do
        case $line in
        PR_REG_START*) fields= ;;
        PR_REG_END*) printf %s "${fields#,}" >$1/pr/res_aptpl_metadata ;;
        *) fields=$fields,$line ;;
        esac
    done
}

# backstore DISK SERIAL: sets `device`, which is created if necessary.
backstore() {
    device=$LIO/core/iblock_0/disk$1
    [ ! -d $device ] || return 0
    mkdir -p $device
    echo udev_path=$(disk $1) >$device/control
    echo $2 >$device/wwn/vpd_unit_serial
    echo 1 >$device/enable
    echo 1 >$device/attrib/emulate_tpu
    echo 1 >$device/attrib/emulate_tpws
    restore_registrations $device $2
}

# on_port DISK SERIAL NAME ADDRESS: exports a disk through a target name with a single portal.
on_port() {
    backstore $1 $2
    tpg=$LIO/iscsi/$3/tpgt_1
    if [ ! -d $tpg ]; then
        portal_group $tpg
        mkdir $tpg/np/$4:3260
        echo 1 >$tpg/enable
    fi
    mkdir $tpg/lun/lun_$1
    ln -s $device $tpg/lun/lun_$1/disk
}

# iscsi DISK SERIAL: exports a disk as the LUN with the same number. The first portal is optimized.
iscsi() {
    backstore $1 $2
    for group in 1 2; do
        mkdir $device/alua/port$group
        echo $group >$device/alua/port$group/tg_pt_gp_id
        # Implicit transitions only, as on most arrays.
        echo 1 >$device/alua/port$group/alua_access_type
        echo $((group - 1)) >$device/alua/port$group/alua_access_state
        lun=$LIO/iscsi/$TARGET/tpgt_$group/lun/lun_$1
        mkdir $lun
        ln -s $device $lun/disk
        echo port$group >$lun/alua_tg_pt_gp
    done
}

# nvme DISK UUID: exports a disk as a namespace.
nvme() {
    namespace=$NVMET/subsystems/$SUBSYSTEM/namespaces/$(($1 + 1))
    mkdir $namespace
    printf %s $(disk $1) >$namespace/device_path
    printf %s $2 >$namespace/device_uuid
    echo 1 >$namespace/enable
}

# reservations DISK
reservations() {
    cd $LIO/core/iblock_0/disk$1/pr
    cat res_pr_type res_aptpl_active res_pr_registered_i_pts
}

# written DISK
written() {
    cat $LIO/iscsi/$TARGET/tpgt_[12]/lun/lun_$1/statistics/scsi_tgt_port/write_mbytes
}

serve() {
    share state /var/target cache=none
    mount -t configfs configfs /sys/kernel/config
    ip link set lo up
    for address in $PORTALS; do
        ip address add $address/24 dev eth0
    done
    ip link set eth0 up
    create_portals
    # A returning initiator must find its LUNs and reservations at once.
    . /var/target/exports
    open_portals
}

# Runs the kernel's NFS server instead of the targets. Its list of clients has a disk of its own, so
# that a test can freeze the export alone.
nfsd() {
    share state /var/target cache=none
    mkdir -p /srv /var/lib/nfs
    mount -t ext4 -o noinit_itable $(disk 0) /srv
    mount -t ext4 $(disk 1) /var/lib/nfs
    mkdir -p /srv/vms /var/lib/nfs/v4recovery
    mount -t nfsd nfsd /proc/fs/nfsd
    ip link set lo up
    echo -3 >/proc/fs/nfsd/versions
    echo 32 >/proc/fs/nfsd/threads
    # These are the answers that rpc.mountd would give. The flags are no_subtree_check and fsid.
    expiry=$(($(date +%s) + 1000000))
    for number in $(seq 2 40); do
        echo nfsd 10.0.2.$number $expiry lab >/proc/net/rpc/auth.unix.ip/channel
    done
    echo lab /srv $expiry $((0x2400)) 65534 65534 0 >/proc/net/rpc/nfsd.export/channel
    echo lab 1 '\x00000000' $expiry /srv >/proc/net/rpc/nfsd.fh/channel
    ip address add ${PORTALS% *}/24 dev eth0
    ip link set eth0 up
}

# Provides the test machine's programs instead of the targets.
rescue() {
    share usr /usr ro,cache=loose
    ln -s usr/lib /lib
    ln -s usr/lib64 /lib64
}

(
    set -e
    for module in /lab/modules/*; do
        insmod $module
    done
    $MODE
)
status=$?
stty -echo
echo "san-0-begin"
echo "san-0-end-$status."
while read -r number command; do
    echo "san-$number-begin"
    (
        set -e
        eval "$command"
    ) </dev/null
    echo "san-$number-end-$?."
done
