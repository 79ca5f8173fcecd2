//! A guest that syncs one numbered record per second, and the check that none of them is lost.
//!
//! A record is a sector with the number of the guest's boot and its own number. Each boot continues
//! behind the last record on the disk, so a lost record ends up missing or with a later boot.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::units::Mib;
use api::vms::BootSpec;
use testbed::expect::secs;
use testbed::guest::{GuestConsole, demonstration};

use super::fixture::{POOL, SLOW, VM, poll};
use crate::pool_contract::Host;

pub const VOLUME: &str = "journal";
/// Defines `records`, which prints the records. They start at 64 KiB.
const READ: &str =
    r"records() { dd if=/dev/vda bs=64k skip=1 count=48 iflag=direct 2>/dev/null | tr -d '\000'; }";
/// Prints `BOOT:LAST` for each sequence of records from one boot, and `gap` if one is out of place.
const SUMMARIZE: &str = r#"records | awk '$2 != NR { print "gap"; exit } NR > 1 && $1 != b { print b ":" (NR - 1) } { b = $1 } END { if (NR) print b ":" NR }'"#;
/// Defines `put BOOT NUMBER`. `/tmp/synced` holds the number of the last record that was synced.
const PUT: &str = "put() { echo $1 $2 | dd of=/dev/vda bs=512 seek=$(($2 + 127)) \
    conv=sync,notrunc,fsync 2>/dev/null && echo $2 >/tmp/next && mv /tmp/next /tmp/synced; }";
/// Defines `append BOOT LAST`, which writes until an I/O error.
const APPEND: &str =
    "append() { n=$(($2 + 1)); while put $1 $n; do n=$((n + 1)); sleep 1; done; : >/tmp/failed; }";
/// Prints the number of a record that is synced after the command began.
const NEXT: &str = "k=$(cat /tmp/synced); while [ $(cat /tmp/synced) = $k ] && [ ! -e /tmp/failed ]; \
    do sleep 0.3; done; [ ! -e /tmp/failed ] && cat /tmp/synced";

#[derive(Default)]
pub struct Journal {
    /// For each boot, the last record that the guest is known to have synced.
    synced: Vec<u64>,
    /// The summary with which the last boot began.
    inherited: String,
}

async fn console(api: &Client) -> Result<GuestConsole> {
    poll("the guest's console opens", async || {
        GuestConsole::open(api, api.vm_get(VM).await?.id).await
    })
    .await
}

impl Journal {
    pub fn create_volume(host: &Host) -> Result<()> {
        // The guest would format a blank disk.
        let line = format!("volume create {VOLUME} --size 8M --from-image seed --pool {POOL}");
        host.ok(&line).map(drop)
    }

    /// Creates and starts a VM with the existing volume.
    pub async fn start_vm(host: &Host) -> Result<()> {
        let mut vm = demonstration(VM)?;
        vm.host = Some(host.name.parse()?);
        // These settings shorten a live migration over an emulated link.
        vm.memory = Mib(128);
        vm.migration_downtime_ms = Some(1000);
        if let BootSpec::Kernel { cmdline, .. } = &mut vm.boot {
            cmdline.push_str(" init_on_free=1");
        }
        host.api.vm_create(&vm).await?;
        host.ok(&format!("vm disk add {VM} {VOLUME}"))?;
        let started = host.api.vm_start(VM).await?;
        host.api.task_wait(started.task, SLOW).await?;
        Ok(())
    }

    /// Checks the records in a guest that is booting, and has it write more.
    pub async fn verify_and_resume(&mut self, api: &Client) -> Result<()> {
        let mut guest = console(api).await?;
        guest.wait_for(r"LQX-GUEST-READY.*\n", SLOW).await?;
        for definition in [READ, PUT, APPEND] {
            guest.run(definition, secs(300)).await?;
        }
        let summary = guest.run(SUMMARIZE, SLOW).await?;
        println!("synced {:?}, found {summary:?}", self.synced);
        let last = check(&summary, &self.synced)?;
        self.synced.push(last);
        self.inherited = summary;
        let boot = self.synced.len();
        let append = format!("echo {last} >/tmp/synced; (append {boot} {last} &)");
        guest.run(&append, secs(300)).await?;
        self.note_next(&mut guest).await
    }

    /// Checks the records in a guest that is writing them, which shows a late write of another one.
    pub async fn verify(&mut self, api: &Client) -> Result<()> {
        let mut guest = console(api).await?;
        self.note_next(&mut guest).await?;
        let summary = guest.run(SUMMARIZE, SLOW).await?;
        let mut sequences = self.inherited.lines().zip(summary.lines());
        ensure!(
            sequences.all(|(then, now)| then == now),
            "a late write has changed {:?} to {summary:?}",
            self.inherited
        );
        check(&summary, &self.synced).map(drop)
    }

    /// Waits for another synced record. Fails if the guest has rebooted or seen an I/O error.
    pub async fn advances(&mut self, api: &Client) -> Result<()> {
        self.note_next(&mut console(api).await?).await
    }

    async fn note_next(&mut self, guest: &mut GuestConsole) -> Result<()> {
        let output = guest.run(NEXT, SLOW).await?;
        let number = output.parse::<u64>();
        let number = number.with_context(|| format!("the guest reports {output:?}"))?;
        *self.synced.last_mut().context("the guest has not booted")? = number;
        Ok(())
    }
}

/// Checks the output of [`SUMMARIZE`], and returns the number of records.
fn check(summary: &str, synced: &[u64]) -> Result<u64> {
    let sequences: Vec<&str> = summary.split_whitespace().collect();
    ensure!(
        sequences.len() == synced.len(),
        "{} boots wrote records, but the disk has {sequences:?}",
        synced.len()
    );
    let mut last = 0;
    for (index, (sequence, synced)) in sequences.iter().zip(synced).enumerate() {
        let number = sequence.strip_prefix(&format!("{}:", index + 1));
        let number = number.with_context(|| format!("records are out of order: {sequences:?}"))?;
        last = number.parse::<u64>()?;
        ensure!(last >= *synced, "record {synced} is lost: {sequences:?}");
    }
    Ok(last)
}

#[test]
fn lost_and_interleaved_records_are_noticed() -> Result<()> {
    ensure!(check("", &[])? == 0);
    ensure!(check("1:5\n2:9", &[4, 9])? == 9);
    for wrong in [
        "",
        "1:3\n2:9",
        "1:5\n2:8",
        "2:9",
        "1:5\n2:9\n1:10",
        "gap\n1:9",
    ] {
        ensure!(check(wrong, &[4, 9]).is_err(), "{wrong:?} was accepted");
    }
    Ok(())
}
