//! The faults that a test injects, and the counters that it reads.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The faults in effect. The default is none.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Faults {
    /// The next so many requests get status 503.
    pub throttle: u32,
    /// Each file request waits this long before it is answered.
    pub read_delay_ms: u64,
    /// Limits all file reads and exports together, unless it is 0.
    pub bytes_per_second: u64,
    /// Reads of extents and export streams wait until this is cleared.
    pub hold_reads: bool,
    /// Every connection is closed, as if the link to vCenter and its host were down.
    pub outage: bool,
    /// File requests get status 403.
    pub deny_files: bool,
    /// File requests get status 500, as when vCenter cannot reach the datastore's host.
    pub fail_files: bool,
    /// Power operations fail with `NoPermission`.
    pub deny_power: bool,
    /// Power operations fail with `RestrictedVersion`, as on free ESXi.
    pub free_licence: bool,
    /// Extents are locked even if their VM is off, so a power-on fails too.
    pub lock_files: bool,
    /// Extents can be read even if a running VM writes them.
    pub no_locks: bool,
    /// Guests accept a shutdown request, but keep running.
    pub ignore_shutdown: bool,
    /// Logins fail, as after a change of the password. Sessions stay valid.
    pub reject_logins: bool,
    /// Like `outage`, but the ESXi host behind vCenter stays reachable.
    pub vcenter_outage: bool,
    /// Like `outage`, but only for direct connections to the ESXi host behind vCenter.
    pub host_outage: bool,
    /// The next so many file requests get status 500.
    pub fail_next_files: u32,
    /// The next so many extent reads or export streams that exceed `cut_after_bytes` lose their
    /// connection there.
    pub cut_streams: u32,
    /// See `cut_streams`.
    pub cut_after_bytes: u64,
    /// Unless it is 0, each download waits after about so many bytes, until this is cleared.
    pub stall_after_bytes: u64,
    /// Each SOAP call waits this long before it runs.
    pub call_delay_ms: u64,
    /// A snapshot task runs this long before it takes effect. Other operations on its VM fail with
    /// `TaskInProgress` meanwhile.
    pub task_delay_ms: u64,
    /// Snapshot tasks keep running, and new leases keep initializing, until this is cleared.
    pub hold_tasks: bool,
    /// Removing a snapshot succeeds, but leaves its deltas and sets `runtime.consolidationNeeded`.
    pub fail_consolidation: bool,
    /// Free space and `layoutEx` lag behind the guest's writes until the client refreshes them.
    pub stale_sizes: bool,
    /// A new lease expires after so many seconds without a progress call. 0 means 300.
    pub lease_timeout_seconds: u32,
    /// Privileges that the user lacks, such as `VApp.Export`, or `VApp.Export@ID` for one object.
    pub withheld_privileges: Vec<String>,
    /// Failures of single methods. The first entry that applies is used.
    pub calls: Vec<CallFault>,
}

/// A failure of a SOAP method, such as `CreateSnapshot_Task`.
#[derive(Debug, Clone, Serialize)]
pub struct CallFault {
    method: String,
    effect: &'static str,
    fault: String,
    times: u32,
}

impl CallFault {
    /// Every call is refused with a fault of this type, such as `SystemError`.
    pub fn refused(method: &str, fault: &str) -> Self {
        Self::new(method, "refuse", fault)
    }

    /// The next call takes effect, but its connection closes before the reply.
    pub fn lost_reply(method: &str) -> Self {
        Self::new(method, "lose_reply", "").times(1)
    }

    /// Applies the failure to the next so many calls.
    pub fn times(self, times: u32) -> Self {
        Self { times, ..self }
    }

    fn new(method: &str, effect: &'static str, fault: &str) -> Self {
        Self {
            method: method.to_owned(),
            effect,
            fault: fault.to_owned(),
            times: u32::MAX,
        }
    }
}

/// Counters since the start.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Stats {
    /// Accepted TCP connections.
    pub connections: u64,
    /// Login attempts.
    pub logins: u64,
    /// Sessions that are open now.
    pub sessions: u64,
    /// Requests to `/sdk`.
    pub calls: u64,
    /// Requests to `/folder`, on either port.
    pub file_requests: u64,
    /// Bytes of files that were sent.
    pub file_bytes: u64,
    /// The methods called so far, each once, sorted.
    pub methods: Vec<String>,
    /// The number of calls by method.
    pub method_calls: BTreeMap<String, u64>,
    /// The part of `file_requests` that went directly to the ESXi host behind vCenter.
    pub host_file_requests: u64,
    /// Recursive container views of any type.
    pub listings: u64,
    /// The part of `listings` that includes VMs.
    pub vm_listings: u64,
    /// Requests for export streams.
    pub export_requests: u64,
    /// Bytes of export streams that were sent.
    pub export_bytes: u64,
    /// Leases that are initializing or ready now.
    pub open_leases: u64,
    /// Leases that have timed out.
    pub expired_leases: u64,
    /// Downloads that are waiting now because of `stall_after_bytes`.
    pub stalled_reads: u64,
    /// Snapshot tasks that are running now.
    pub running_tasks: u64,
    /// The most snapshots that one VM has had at once.
    pub snapshots_max: u64,
    /// Writes of all guests, including zeroes and unmaps.
    pub guest_writes: u64,
    /// Writes of guests that failed because a datastore was full.
    pub writes_without_space: u64,
}

impl Stats {
    /// How often a method was called.
    pub fn calls_of(&self, method: &str) -> u64 {
        self.method_calls.get(method).copied().unwrap_or(0)
    }
}
