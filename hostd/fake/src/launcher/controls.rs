//! How a test observes the simulated VMs and changes their behaviour.

use std::os::unix::fs::FileExt;

use api::ids::{VmId, VolumeId};
use hostd_state::{Fault, VmReport};
use hostd_vms::plan::{PlannedPlatform, nic_id, parse_mac};
use hostd_vms::{Capture, Incidents, OpenedVm, Phase};
use vmm::config::RateLimits;
use vmm::crypt::CryptFile;
use vmm::disk::moving::MoveStep;

use super::{FakeLauncher, Process, SAVED_STATE};
use crate::lock;

impl FakeLauncher {
    /// How many processes were ever started.
    pub fn launches(&self) -> u64 {
        lock(&self.shared.table).launches
    }

    /// The steps of volume moves that processes have received.
    pub fn move_steps(&self) -> Vec<MoveStep> {
        lock(&self.shared.table).move_steps.clone()
    }

    /// The new disk sizes that processes have received.
    pub fn grown(&self) -> Vec<(VmId, VolumeId, u64)> {
        lock(&self.shared.table).grown.clone()
    }

    /// How each snapshot of a running VM was requested.
    pub fn captures(&self) -> Vec<Capture> {
        lock(&self.shared.table).captures.clone()
    }

    /// The limits that a process has received, by device. For a NIC, those of what it sends.
    pub fn limited(&self, vm: VmId) -> Vec<(String, RateLimits)> {
        self.with(vm, |it| it.limits.clone()).unwrap_or_default()
    }

    /// Whether the NIC with this MAC address is connected, or `None` if the process lacks it.
    pub fn is_connected(&self, vm: VmId, mac: &str) -> Option<bool> {
        let id = nic_id(parse_mac(mac)?);
        self.with(vm, |it| it.links.get(&id).copied())?
    }

    /// The name of a process's VM at its start.
    pub fn name(&self, vm: VmId) -> Option<String> {
        self.with(vm, |it| it.name.clone())
    }

    /// The memory in MiB and the vCPUs of a process.
    pub fn size(&self, vm: VmId) -> Option<(u64, u8)> {
        self.with(vm, |it| (it.memory_mib, it.vcpus))
    }

    /// The lease deadline of a process, if it has a lease.
    pub fn lease(&self, vm: VmId) -> Option<u64> {
        self.with(vm, |it| it.lease_until_ms)?
    }

    /// The machine type and related settings with which a process was launched.
    pub fn platform(&self, vm: VmId) -> Option<PlannedPlatform> {
        self.with(vm, |it| it.platform.clone())
    }

    /// Whether a process was resumed from a saved state.
    pub fn goes_on(&self, vm: VmId) -> bool {
        self.has_opened(vm, |opened| opened.state.is_some())
    }

    /// Whether a process was resumed from an encrypted state, with the right key.
    pub fn has_decrypted_state(&self, vm: VmId) -> bool {
        self.has_opened(vm, |opened| {
            let (key, mut bytes) = (opened.saved_key.clone(), [0; SAVED_STATE.len()]);
            let state = opened.state.as_ref().map(|it| CryptFile::new(it, key));
            state.is_some_and(|it| it.read_exact_at(&mut bytes, 0).is_ok()) && bytes == SAVED_STATE
        })
    }

    /// Whether a process has a TPM.
    pub fn has_tpm(&self, vm: VmId) -> bool {
        self.has_opened(vm, |opened| opened.tpm.is_some())
    }

    fn has_opened(&self, vm: VmId, test: impl FnOnce(&OpenedVm) -> bool) -> bool {
        self.with(vm, |it| it.opened.as_ref().is_some_and(test)) == Some(true)
    }

    /// Makes launches and changes fail with this fault, or succeed again.
    pub fn fail(&self, fault: Option<Fault>) {
        lock(&self.shared.table).failing = fault;
    }

    /// Sets whether guests ignore the power button.
    pub fn deaf(&self, deaf: bool) {
        lock(&self.shared.table).deaf = deaf;
    }

    /// Sets whether new processes stay in [`Phase::Starting`].
    pub fn slow(&self, slow: bool) {
        lock(&self.shared.table).slow = slow;
    }

    /// Gives a guest an agent that answers.
    pub fn gets_agent(&self, vm: VmId) {
        lock(&self.shared.table).agents.insert(vm);
        self.signal_change();
    }

    /// Makes a guest's agent stop answering.
    pub fn loses_agent(&self, vm: VmId) {
        lock(&self.shared.table).agents.remove(&vm);
    }

    /// Sets the failures that a process has survived.
    pub fn set_incidents(&self, vm: VmId, incidents: Incidents) {
        self.update(vm, |it| it.incidents = incidents);
    }

    /// Makes the TPM of a process fail.
    pub fn lose_tpm(&self, vm: VmId, cause: &str) {
        let cause = cause.to_owned();
        self.update(vm, |it| it.failure = Some(VmReport::TpmFailed { cause }));
    }

    /// Pauses a guest because its storage rejects a write.
    pub fn wait_for_disk(&self, vm: VmId, report: VmReport) {
        self.update(vm, |it| it.disk_wait = Some(report));
    }

    /// Sets whether the daemon can read a VM's disks through its process, which is this program.
    pub fn expose_files(&self, vm: VmId, is_exposed: bool) {
        self.with(vm, |it| it.pid = is_exposed.then(std::process::id));
    }

    /// Sets whether a guest hangs.
    pub fn hangs(&self, vm: VmId, hangs: bool) {
        self.update(vm, |it| it.hangs = hangs);
    }

    /// Makes a guest open the tray of a CD-ROM drive.
    pub fn eject(&self, vm: VmId, drive: u8) {
        self.with(vm, |process| {
            let disc = process.media[usize::from(drive)];
            process.ejected.extend(disc.map(|disc| (drive, disc)));
        });
    }

    /// Makes a guest set its clock to this offset from UTC.
    pub fn set_rtc(&self, vm: VmId, seconds: i64) {
        self.update(vm, |it| it.rtc_offset = Some(seconds));
    }

    /// Sets the phase of a process.
    pub fn becomes(&self, vm: VmId, phase: Phase) {
        self.update(vm, |it| it.phase = phase);
    }

    /// Adds a process as if an earlier daemon had left it.
    pub fn place(&self, vm: VmId, generation: u64, phase: Phase) {
        let process = Process {
            generation,
            phase,
            ..Process::default()
        };
        lock(&self.shared.table).vms.insert(vm, process);
        self.signal_change();
    }
}
