//! Ceph's configuration and keyrings. They are derived from the replicated state, and kept in RAM.

use std::io;
use std::path::Path;

use api::users::Secret;
use base64::Engine as _;
use hostd_state::records::pools::replicated::{CephKeys, Desired, RBD_POOL};
use rustix::rand::{GetRandomFlags, getrandom};

use super::CephEngine;
use crate::driver::program::write_private;
use crate::locked;

pub(super) const CONFIG: &str = "ceph.conf";
/// Has the keys of `mon.`, the administrator and the client.
pub(super) const KEYRING: &str = "admin.keyring";
/// An empty directory. The manager's Python modules are not needed.
pub(super) const EMPTY: &str = "empty";

/// Options that do not depend on the pool.
const OPTIONS: &str = "\
# Every connection is authenticated and encrypted.
ms_bind_msgr1 = false
ms_cluster_mode = secure
ms_service_mode = secure
ms_client_mode = secure
ms_mon_cluster_mode = secure
ms_mon_service_mode = secure
ms_mon_client_mode = secure
auth_allow_insecure_global_id_reclaim = false
mon_osd_initial_require_min_compat_client = mimic

# The next port is the cluster's own.
ms_bind_port_max = 7442

# Errors go to standard error, and from there to the host's log.
admin_socket =
crash_dir =
log_file =
log_to_stderr = false
err_to_stderr = true
log_max_recent = 100
mon_cluster_log_to_file = false
mon_health_to_clog = false

# The image has no plug-ins, and only the object classes of RBD.
bluestore_compression_algorithm =
mgr_initial_modules =
osd_class_default_list = rbd lock
osd_class_load_list = rbd lock
osd_erasure_code_plugins =
osd_extblkdev_plugins =

# The leader maintains the CRUSH map and the number of placement groups.
osd_class_update_on_start = false
osd_crush_update_on_start = false
osd_pool_default_pg_autoscale_mode = off
# The first disk of a new or returning host can be assigned every placement group. An OSD refuses
# groups beyond the product of these options, and I/O to those groups waits.
mon_max_pg_per_osd = 250
osd_max_pg_per_osd_hard_ratio = 40

# An OSD measures its free space once per heartbeat, and crashes if writes exhaust it in between.
osd_heartbeat_interval = 1
# With Ceph's default, a pool of four hosts would rebuild only part of a lost host.
mon_osd_min_in_ratio = 0.5
# By default, Ceph never rebuilds a whole zone.
mon_osd_down_out_subtree_limit = root
# By default, one slow request raises a warning for a day.
bdev_stalled_read_warn_lifetime = 300
bluestore_slow_ops_warn_lifetime = 300
# The default scheduler benchmarks each new disk, and throttles by the result.
osd_op_queue = wpq
# Checksums tell which copy is right.
osd_scrub_auto_repair = true
# Hosts that follow the leader's clock differ by more than the default of 50 ms.
mon_clock_drift_allowed = 0.5

# The monitors continue without a lost one in less than half the usual time. As by default, a lease
# is renewed 2 s before its end, which is the tolerance for their clocks.
mon_lease = 3
mon_lease_renew_interval_factor = 0.3
mon_lease_ack_timeout_factor = 1.5
mon_election_timeout = 2
# A daemon leaves a lost monitor after 8 s instead of 30 s. It pings the next one only after the
# search interval, which therefore may grow only from 3 to 6 s: it would leave that monitor too.
mon_client_ping_interval = 2
mon_client_ping_timeout = 8
mon_client_hunt_interval_max_multiple = 2
# I/O waits until a lost OSD's read leases have expired: at most 8 s after the loss instead of 16 s.
osd_pool_default_read_lease_ratio = 0.4
# Peering and fencing wait for several changes of the OSD map, by default for 1 s each.
paxos_propose_interval = 0.25

[client]
rados_osd_op_timeout = 30
";

/// A random CephX key: the type AES, a creation time of zero, the length and the secret.
pub(super) fn new_key() -> io::Result<Secret> {
    let mut key = [0; 28];
    (key[0], key[10]) = (1, 16);
    // Requests of up to 256 bytes are never cut short.
    getrandom(&mut key[12..], GetRandomFlags::empty())?;
    Ok(Secret(
        base64::engine::general_purpose::STANDARD.encode(key),
    ))
}

/// Keys for a new pool.
pub fn new_keys() -> io::Result<CephKeys> {
    Ok(CephKeys {
        monitor: new_key()?,
        manager: new_key()?,
        admin: new_key()?,
        client: new_key()?,
    })
}

/// One entity of a keyring, with its capabilities by service.
pub(super) fn entity(name: &str, key: &Secret, capabilities: &[(&str, &str)]) -> String {
    let capability = |(service, rule): &(&str, &str)| format!("caps {service} = \"{rule}\"\n");
    let capabilities: String = capabilities.iter().map(capability).collect();
    format!("[{name}]\nkey = {}\n{capabilities}", key.0)
}

pub(super) fn monitor_keyring(keys: &CephKeys) -> String {
    entity("mon.", &keys.monitor, &[("mon", "allow *")])
}

pub(super) fn client_keyring(keys: &CephKeys) -> String {
    let all = [("mon", "allow *"), ("mgr", "allow *"), ("osd", "allow *")];
    let pool = format!("profile rbd pool={RBD_POOL}");
    let client = [("mon", "profile rbd"), ("mgr", &pool), ("osd", &pool)];
    entity("client.admin", &keys.admin, &all)
        + &entity(&format!("client.{RBD_POOL}"), &keys.client, &client)
}

/// Replaces a private file unless it already has this text.
pub(super) fn update(path: &Path, text: &str) -> io::Result<()> {
    match std::fs::read(path) {
        Ok(old) if old == text.as_bytes() => Ok(()),
        _ => write_private(path, text),
    }
}

impl CephEngine {
    /// The path of a file in the run directory, as an argument.
    pub(super) fn run_file(&self, name: &str) -> String {
        self.platform.run_dir().join(name).display().to_string()
    }

    pub(super) fn write_config(&self, desired: &Desired) -> io::Result<()> {
        let (dir, keys) = (self.platform.run_dir(), &desired.layout.keys);
        let monitors = desired.layout.monitors().into_values();
        let monitors: Vec<_> = monitors.map(|address| format!("v2:{address}")).collect();
        // The manager needs the other half.
        let monitor_bytes = desired.settings.monitor_memory().0 << 19;
        let text = format!(
            "[global]\nfsid = {}\nmon_host = {}\nrun_dir = {}\nkeyring = {}\n\
             mgr_module_path = {empty}\nmgr_data = {empty}\nosd_memory_target = {}\n\
             mon_memory_target = {monitor_bytes}\n\n{OPTIONS}\n[mon]\nrocksdb_cache_size = {}\n",
            desired.pool,
            monitors.join(","),
            dir.display(),
            self.run_file(KEYRING),
            desired.settings.disk_memory.0 << 20,
            // A monitor rejects its memory target unless the cache is smaller.
            monitor_bytes / 2,
            empty = self.run_file(EMPTY),
        );
        let _writing = locked(&self.files);
        update(&dir.join(CONFIG), &text)?;
        std::fs::create_dir_all(dir.join(EMPTY))?;
        let keyring = monitor_keyring(keys) + &client_keyring(keys);
        update(&dir.join(KEYRING), &keyring)
    }
}

#[cfg(test)]
mod tests {
    use api::pools::replicated::COPIES;
    use hostd_state::records::pools::replicated::DISKS_MAX;

    use super::OPTIONS;
    use crate::replicated::configure::GROUPS_PER_OSD;

    #[test]
    fn one_osd_accepts_every_placement_group_of_the_largest_pool() {
        let option = |name: &str| {
            let mut pairs = OPTIONS.lines().filter_map(|line| line.split_once(" = "));
            let (_, value) = pairs.find(|it| it.0 == name).unwrap();
            value.parse::<u64>().unwrap()
        };
        let limit = option("mon_max_pg_per_osd") * option("osd_max_pg_per_osd_hard_ratio");
        assert!(limit > DISKS_MAX as u64 * GROUPS_PER_OSD / COPIES as u64);
    }
}
