//! Compares the API's and the guest's view of a VM with the model, and writes the guest's data.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::vms::{Vm, VmPhase};
use sha2::{Digest, Sha256};
use testbed::expect::{eventually, secs};
use testbed::guest::GuestConsole;
use testbed::lab::hexadecimal;
use testbed::network::GUEST;

use super::model::{Contents, DISK_MIB, Disk, Machine, RATE, SLOT_BYTES, SLOTS};

const MEMORY_FILE: &str = "/tmp/memory";
/// After the burst, a limited device needs 1.5 s for this many operations.
const TIMED_OPERATIONS: u64 = RATE * 5 / 2;
const LIMITED_MS_MIN: u64 = 1300;

pub fn check_record(vm: &Vm, expected: &Machine) -> Result<()> {
    let disks = (vm.disks.iter()).map(|it| (it.volume, it.limits.operations_per_second));
    let nics = (vm.nics.iter()).map(|it| (&it.mac, it.limits.transmit.operations_per_second));
    let matches = vm.phase == VmPhase::Running
        && (vm.vcpus, vm.memory.0) == (expected.vcpus, expected.memory_mib)
        && disks.eq((expected.disks.iter()).map(|it| (it.volume, expected.rate(it.role))))
        && nics.eq((expected.nics.iter()).map(|it| (&it.mac, expected.rate(it.role))));
    ensure!(
        matches,
        "the API has {vm:?}\nexpected a running {expected:?}"
    );
    Ok(())
}

pub struct Guest {
    console: GuestConsole,
    /// The facts that `guest.sh` has printed, each with the guest's name for the device.
    devices: BTreeMap<String, String>,
}

impl Guest {
    /// Checks the guest's hardware, data, connectivity and limits.
    pub async fn checked(api: &Client, vm: &Vm, expected: &Machine, boots: bool) -> Result<Self> {
        let mut console = GuestConsole::open(api, vm.id).await?;
        if boots {
            console.ready(secs(300)).await?;
        }
        let devices = BTreeMap::new();
        let mut guest = Self { console, devices };
        guest.check_hardware(expected).await?;
        guest.check_data(MEMORY_FILE, &expected.memory_file).await?;
        for disk in &expected.disks {
            let input = format!("{} iflag=direct", guest.devices[&disk_fact(disk)]);
            guest.check_data(&input, &disk.contents).await?;
            if expected.rate(disk.role).is_some() {
                let read =
                    format!("timed dd if={input} of=/dev/null bs=64k count={TIMED_OPERATIONS}");
                guest.check_limited(&read).await?;
            }
        }
        for nic in &expected.nics {
            let name = &guest.devices[&format!("nic {}", nic.mac)];
            let reach = format!("reach {name} {GUEST}");
            if expected.rate(nic.role).is_some() {
                guest
                    .check_limited(&format!("{reach} {TIMED_OPERATIONS}"))
                    .await?;
            } else {
                guest.run(&format!("/lab/walk {reach} 3")).await?;
            }
        }
        Ok(guest)
    }

    /// Fills a slot of each disk and of the file in memory, each with a different number.
    pub async fn write(&mut self, machine: &mut Machine, slot: usize, step: usize) -> Result<()> {
        let mut files = vec![(MEMORY_FILE.to_owned(), &mut machine.memory_file)];
        for disk in &mut machine.disks {
            files.push((self.devices[&disk_fact(disk)].clone(), &mut disk.contents));
        }
        for (number, (path, contents)) in (step * 10..).zip(files) {
            let options = "count=1 iflag=fullblock conv=notrunc,fsync status=none";
            let write =
                format!("yes {number} | dd of={path} bs={SLOT_BYTES} seek={slot} {options}");
            self.run(&write).await?;
            contents[slot] = Some(number);
        }
        Ok(())
    }

    /// Linux probes devices and fills its balloon in the background, so this waits for the guest.
    async fn check_hardware(&mut self, expected: &Machine) -> Result<()> {
        let added = expected.added_mib;
        let mut facts = BTreeSet::from([
            format!("vcpus {}", expected.vcpus),
            format!("memory {} {added}", expected.memory_mib - added),
            format!("balloon {}", expected.balloon_mib),
        ]);
        facts.extend(expected.disks.iter().map(disk_fact));
        facts.extend(expected.nics.iter().map(|it| format!("nic {}", it.mac)));
        eventually("the guest sees the hardware", secs(90), async || {
            let output = self.run("/lab/walk hardware").await?;
            let lines = output.lines().filter_map(|it| it.strip_prefix("has "));
            let pairs = lines.map(|it| it.split_once(" as ").unwrap_or((it, "")));
            self.devices = pairs.map(|it| (it.0.into(), it.1.into())).collect();
            ensure!(
                self.devices.keys().eq(&facts),
                "{output}\nexpected {facts:?}"
            );
            Ok(Some(()))
        })
        .await
    }

    async fn check_data(&mut self, input: &str, contents: &Contents) -> Result<()> {
        let mut digest = Sha256::new();
        for number in contents {
            let unit = number.map_or("\0".to_owned(), |it| format!("{it}\n"));
            digest.update(&unit.repeat(SLOT_BYTES)[..SLOT_BYTES]);
        }
        let bytes = SLOTS * SLOT_BYTES;
        let read = format!("dd if={input} bs={bytes} count=1 status=none | sha256sum");
        let output = self.run(&read).await?;
        let is_intact = output.contains(&hexadecimal(&digest.finalize()));
        ensure!(is_intact, "`{input}` does not hold {contents:?}: {output}");
        Ok(())
    }

    async fn check_limited(&mut self, function: &str) -> Result<()> {
        let output = self.run(&format!("/lab/walk {function}")).await?;
        let took = output.lines().find_map(|it| it.strip_prefix("took "));
        let ms: u64 = took.context(output.clone())?.parse()?;
        ensure!(
            ms >= LIMITED_MS_MIN,
            "`{function}` is not limited: {output}"
        );
        Ok(())
    }

    async fn run(&mut self, command: &str) -> Result<String> {
        self.console.run(command, secs(180)).await
    }
}

/// A disk's serial number is the last 20 digits of its volume's ID.
fn disk_fact(disk: &Disk) -> String {
    let id = disk.volume.0.simple().to_string();
    format!("disk {} {DISK_MIB}", &id[12..])
}
