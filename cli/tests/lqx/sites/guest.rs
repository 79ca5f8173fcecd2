//! Reads and writes as a VM's guest, through the VMM's disk layer and change tracking.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use api::vms::{Vm, VmPhase};
use hostd_fake::FakeLauncher;

use super::MIB;
use super::fixture::{Site, wait};
use crate::backups::{files_below, noise};

const UEFI_BYTES: usize = 528 << 10;

/// The names and bytes of a VM's disks, UEFI variables and TPM state.
pub struct Contents(Vec<(String, Vec<u8>)>);

pub struct Guest<'a> {
    site: &'a Site,
    pub vm: Vm,
}

/// Bytes that neither compress nor deduplicate against those of another call.
fn fresh(length: usize) -> Vec<u8> {
    static SEED: AtomicU64 = AtomicU64::new(1000);
    noise(SEED.fetch_add(1, Ordering::Relaxed), length)
}

impl Site {
    /// Starts a UEFI VM with a TPM and two full disks of 8 MiB. `placement` also applies to the
    /// volumes.
    pub fn create_vm(&self, name: &str, placement: &str, flags: &str) -> Contents {
        self.ok(&format!("volume create {name}-data --size 8M {placement}"));
        self.ok(&format!(
            "vm create {name} --memory 64M --tpm --disk-size 8M --disk {name}-data \
             --autostart --start {placement} {flags}"
        ));
        let guest = self.guest(name);
        for disk in 0..2 {
            guest.write(disk, 0, 8 * MIB);
        }
        guest.write_firmware();
        guest.contents()
    }

    /// Waits until the VM runs.
    #[track_caller]
    pub fn guest(&self, name: &str) -> Guest<'_> {
        self.guest_in(name, VmPhase::Running)
    }

    #[track_caller]
    pub fn guest_in(&self, name: &str, phase: VmPhase) -> Guest<'_> {
        Guest {
            site: self,
            vm: self.wait_for_phase(name, phase),
        }
    }

    /// Makes the first host's guests ignore or obey shutdown requests, until it reboots.
    pub fn ignore_shutdowns(&self, ignore: bool) {
        self.cluster.hosts[0].launcher().unwrap().deaf(ignore);
    }

    /// The number of VM processes that the first host has started since it booted.
    pub fn launches(&self) -> u64 {
        self.cluster.hosts[0].launcher().unwrap().launches()
    }

    /// Checks the newest point of `web` with a test of the default plan.
    #[track_caller]
    pub fn assert_recovers(&self, expected: &Contents) {
        self.recovery(&format!("test {} --keep --boot-timeout 0", self.peer));
        self.guest("web-test").assert_holds(expected);
        self.clean_up_test();
    }

    #[track_caller]
    pub fn clean_up_test(&self) {
        self.ok(&format!("recovery cleanup {}", self.peer));
        wait("the cleanup", || {
            !self.plan().unwrap().test.unwrap().needs_cleanup
        });
    }

    /// Restores and checks the backup of the writes that `web` had not replicated.
    #[track_caller]
    pub fn assert_saved(&self, expected: &Contents) {
        let backup = self.replica("web").unwrap().saved_backup.unwrap();
        assert_eq!(
            self.json(&format!("backup show {backup}"))["protected"],
            true
        );
        self.ok(&format!("backup restore {backup} --name saved --start"));
        self.guest("saved").assert_holds(expected);
    }
}

impl Guest<'_> {
    pub fn start_agent(&self) {
        self.launcher().gets_agent(self.vm.id);
    }

    /// Writes new data.
    pub fn write(&self, disk: usize, offset: usize, length: usize) {
        let (_watchdog, launcher) = (self.site.watchdog(), self.launcher());
        let (volume, end) = (self.vm.disks[disk].volume, offset + length);
        for start in (offset..end).step_by(MIB) {
            let bytes = fresh(MIB.min(end - start));
            launcher
                .write(self.vm.id, volume, start as u64, &bytes)
                .unwrap();
        }
    }

    /// Reads the start of a disk.
    pub fn read(&self, disk: usize, length: usize) -> Vec<u8> {
        let (_watchdog, launcher) = (self.site.watchdog(), self.launcher());
        let (volume, mut bytes) = (self.vm.disks[disk].volume, vec![0xff; length]);
        for (index, chunk) in bytes.chunks_mut(MIB).enumerate() {
            launcher
                .read(self.vm.id, volume, (index * MIB) as u64, chunk)
                .unwrap();
        }
        bytes
    }

    /// Rewrites the firmware state and MiB number `position` of each disk, and zeroes the next MiB
    /// of the first disk. Returns the new contents.
    pub fn change(&self, position: usize) -> Contents {
        for disk in 0..self.vm.disks.len() {
            self.write(disk, position * MIB, MIB);
        }
        let (volume, next) = (self.vm.disks[0].volume, (position + 1) * MIB);
        let zeroed = self
            .launcher()
            .write_zeroes(self.vm.id, volume, next as u64, MIB as u64);
        zeroed.unwrap();
        self.write_firmware();
        self.contents()
    }

    pub fn contents(&self) -> Contents {
        let (site, mut parts) = (self.site, Vec::new());
        for (index, disk) in self.vm.disks.iter().enumerate() {
            let volume = site.runtime.block_on(site.api.volume_get(disk.volume));
            let length = volume.unwrap().size.0 as usize * MIB;
            parts.push((format!("disk {index}"), self.read(index, length)));
        }
        let [uefi, tpm] = self.firmware_files();
        parts.push(("UEFI variables".to_owned(), fs::read(uefi).unwrap()));
        parts.push(("TPM state".to_owned(), fs::read(tpm).unwrap()));
        Contents(parts)
    }

    #[track_caller]
    pub fn assert_holds(&self, expected: &Contents) {
        let actual = self.contents();
        assert_eq!(
            actual.0.len(),
            expected.0.len(),
            "the number of disks differs"
        );
        let mut differences = Vec::new();
        for ((name, actual), (_, expected)) in actual.0.iter().zip(&expected.0) {
            assert_eq!(actual.len(), expected.len(), "the size of {name} differs");
            let chunks = actual.chunks(MIB).zip(expected.chunks(MIB)).enumerate();
            let wrong = chunks.filter(|(_, pair)| pair.0 != pair.1);
            differences.extend(wrong.map(|(index, _)| format!("{name} at {index} MiB")));
        }
        assert!(
            differences.is_empty(),
            "{} differs in {differences:?}",
            self.vm.name
        );
    }

    fn write_firmware(&self) {
        let [uefi, tpm] = self.firmware_files();
        let mut variables = fresh(4096);
        variables.resize(UEFI_BYTES, 0xff);
        fs::write(uefi, variables).unwrap();
        fs::write(tpm, fresh(4096)).unwrap();
    }

    fn firmware_files(&self) -> [PathBuf; 2] {
        let (id, files) = (self.vm.id, files_below(&self.site.file("cluster")));
        let name = format!("{id}.vars");
        let uefi = files
            .into_iter()
            .find(|path| path.ends_with(&name))
            .unwrap();
        let tpm = uefi.with_file_name(format!("{id}.tpm"));
        [uefi, tpm.join("state/tpm2-00.permall")]
    }

    fn launcher(&self) -> FakeLauncher {
        let site = self.site;
        let host = site
            .runtime
            .block_on(site.api.host_get(self.vm.host))
            .unwrap();
        let found = site
            .cluster
            .hosts
            .iter()
            .find(|it| it.name == host.name.as_str());
        found.unwrap().launcher().unwrap()
    }
}
