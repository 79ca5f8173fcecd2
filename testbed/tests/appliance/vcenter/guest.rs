//! The shell of an imported guest, which reads and writes the end of one disk.

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::vms::VmPhase;
use testbed::expect::{eventually, secs};
use testbed::guest::GuestConsole;

use super::disks::{MIB, sha256};
use super::fixture::SOON;
use crate::steps::reply;

/// The part of a disk that the guest uses, and that the background copy reaches last. The disk's
/// size is a multiple of it.
pub const TAIL: usize = 3 * MIB;
/// Offsets in the tail and lengths, each offset a multiple of its length: within one 64 KiB block
/// of the copy, across the border of two, and over whole blocks.
const WRITES: [(usize, usize); 3] = [(8192, 4096), (61_440, 12_288), (TAIL / 2, 131_072)];

pub struct Guest {
    pub vm: VmId,
    console: GuestConsole,
    /// A shell word for the disk's device.
    disk: &'static str,
}

impl Guest {
    /// Waits until something else has started the VM, and its guest prints `ready`.
    pub async fn booted(api: &Client, name: &str, ready: &str, disk: &'static str) -> Result<Self> {
        let (vm, mut console) = eventually("the VM runs", SOON, async || {
            let vm = reply(api.vm_get(name)).await?;
            let (phase, condition) = (vm.phase, &vm.condition);
            ensure!(phase == VmPhase::Running, "{phase:?}, {condition:?}");
            Ok(Some((vm.id, GuestConsole::open(api, vm.id).await?)))
        })
        .await?;
        console.wait_for(ready, secs(900)).await?;
        console.run("stty cols 1000; dmesg -n 1", SOON).await?;
        Ok(Self { vm, console, disk })
    }

    pub async fn run(&mut self, command: &str) -> Result<String> {
        self.console.run(command, secs(600)).await
    }

    pub async fn expect(&mut self, command: &str, expected: &str) -> Result<()> {
        let output = self.run(command).await?;
        ensure!(output == expected, "`{command}` printed {output:?}");
        Ok(())
    }

    /// Writes to the tail and flushes the disk, and makes the same changes in `content`.
    pub async fn write_tail(&mut self, content: &mut [u8]) -> Result<()> {
        for (offset, length) in WRITES {
            let (at, disk) = (content.len() - TAIL + offset, self.disk);
            ensure!(at.is_multiple_of(length), "unaligned write at {at}");
            let command = format!(
                "yes guest-{at} | head -c {length} >/tmp/block && dd if=/tmp/block of={disk} \
                 bs={length} seek={} oflag=direct conv=notrunc,fsync status=none",
                at / length
            );
            self.run(&command).await?;
            let line = format!("guest-{at}\n");
            let text = line.repeat(length / line.len() + 1);
            content[at..at + length].copy_from_slice(&text.as_bytes()[..length]);
        }
        Ok(())
    }

    /// Reads whole MiB past the guest's cache, and compares them with `content`.
    pub async fn check(&mut self, content: &[u8], at: usize, length: usize) -> Result<()> {
        let (disk, skip, count) = (self.disk, at / MIB, length / MIB);
        let command = format!(
            "dd if={disk} bs=1M skip={skip} count={count} iflag=direct status=none | sha256sum"
        );
        let expected = format!("{}  -", sha256(&content[at..at + length]));
        self.expect(&command, &expected).await
    }

    pub async fn check_tail(&mut self, content: &[u8]) -> Result<()> {
        self.check(content, content.len() - TAIL, TAIL).await
    }

    pub async fn has_no_disk_errors(&mut self) -> Result<()> {
        let errors = "dmesg | grep -iE 'I/O error|task abort|exception Emask|EXT4-fs error'; true";
        self.expect(errors, "").await
    }

    /// Leaves the root file system clean, and powers the VM off.
    pub async fn stop(mut self, api: &Client) -> Result<()> {
        self.has_no_disk_errors().await?;
        self.run("sync && mount -o remount,ro / && sync").await?;
        let task = api.vm_kill(self.vm).await?.task;
        api.task_wait(task, SOON).await?;
        Ok(())
    }
}
