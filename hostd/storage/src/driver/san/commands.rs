//! Persistent reservation commands on one path, for SCSI and NVMe.
//!
//! They are system calls rather than programs, so that little time passes between a check of the
//! host's standing and the command. The reservation is "write exclusive, registrants only".

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use hostd_sys::{passthrough, text};
use rustix::fs::OFlags;

use crate::driver::multipath::LunPath;

/// Enough for 1,000 SCSI registrations.
const SCSI_KEYS_LEN: usize = 8192;
/// Enough for 255 NVMe hosts.
const NVME_REPORT_LEN: usize = 16384;
const UNIT_ATTENTIONS_MAX: usize = 8;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error("the target does not support the command")]
    Unsupported,
    #[error("reservation conflict")]
    Conflict,
    #[error("{0}")]
    Io(#[from] io::Error),
}

pub(super) type Reply<T> = Result<T, CommandError>;

/// A LUN's registrations, and whether it is reserved.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Registrations {
    pub(super) keys: BTreeSet<u64>,
    pub(super) is_reserved: bool,
}

/// An open path.
pub(super) struct Commands {
    device: File,
    /// The ID of an NVMe namespace.
    namespace: Option<u32>,
    is_linux_target: bool,
}

/// Products that are built on Linux's target often change its vendor name, but keep its company ID.
fn is_linux_target(vendor: &str, wwid: &str) -> bool {
    vendor == "LIO-ORG" || wwid.starts_with("naa.6001405")
}

/// Tries `fallback` if the target lacks an optional feature.
fn or_without(result: Reply<()>, fallback: &dyn Fn() -> Reply<()>) -> Reply<()> {
    match result {
        Err(CommandError::Unsupported) => fallback(),
        result => result,
    }
}

fn big_endian(bytes: &[u8]) -> u64 {
    let bytes = bytes.iter();
    bytes.fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn truncated() -> CommandError {
    io::Error::other("the LUN has too many registrations").into()
}

fn scsi_keys(data: &[u8]) -> Reply<BTreeSet<u64>> {
    let length = big_endian(&data[4..8]) as usize;
    let keys = data[8..].get(..length).ok_or_else(truncated)?;
    if !length.is_multiple_of(8) {
        return Err(io::Error::other("the target sent an incomplete reservation key").into());
    }
    Ok(keys.chunks(8).map(big_endian).collect())
}

/// Reads a reservation report in the extended format, which fabrics require.
fn nvme_report(data: &[u8]) -> Reply<Registrations> {
    let count = usize::from(u16::from_le_bytes([data[5], data[6]]));
    let entries = data[64..].get(..count * 64).ok_or_else(truncated)?;
    let key = |entry: &[u8]| big_endian(&entry[8..16]).swap_bytes();
    Ok(Registrations {
        keys: entries.chunks(64).map(key).collect(),
        is_reserved: data[4] != 0,
    })
}

impl Commands {
    pub(super) fn open(path: &LunPath) -> Reply<Self> {
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let mut options = File::options();
        Ok(Self {
            device: options.read(true).custom_flags(flags).open(&path.device)?,
            namespace: text(path.sysfs.join("nsid")).parse().ok(),
            is_linux_target: is_linux_target(&text(path.sysfs.join("vendor")), &path.wwid),
        })
    }

    fn scsi(&self, command: &[u8], data: &mut [u8], writes: bool) -> Reply<()> {
        let mut retries = 0..UNIT_ATTENTIONS_MAX;
        loop {
            let reply = passthrough::scsi(&self.device, command, data, writes)?;
            return match (reply.status, reply.sense) {
                (0, _) | (2, [1, _, _]) => Ok(()),
                (0x18, _) => Err(CommandError::Conflict),
                (2, [6, _, _]) if retries.next().is_some() => continue,
                // An invalid operation code, or an invalid field in the command or its parameters.
                (2, [5, 0x20 | 0x24 | 0x26, _]) => Err(CommandError::Unsupported),
                (status, sense) => {
                    let cause = format!("SCSI status {status:#x}, sense {sense:02x?}");
                    Err(io::Error::other(cause).into())
                }
            };
        }
    }

    /// PERSISTENT RESERVE IN.
    fn scsi_in(&self, action: u8) -> Reply<Vec<u8>> {
        let [high, low] = (SCSI_KEYS_LEN as u16).to_be_bytes();
        let mut data = vec![0; SCSI_KEYS_LEN];
        self.scsi(
            &[0x5e, action, 0, 0, 0, 0, 0, high, low, 0],
            &mut data,
            false,
        )?;
        Ok(data)
    }

    /// PERSISTENT RESERVE OUT. `kind` is the type of reservation.
    fn scsi_out(&self, action: u8, kind: u8, keys: [u64; 2], persists: bool) -> Reply<()> {
        let mut data = [0; 24];
        data[..8].copy_from_slice(&keys[0].to_be_bytes());
        data[8..16].copy_from_slice(&keys[1].to_be_bytes());
        data[20] = u8::from(persists);
        self.scsi(&[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0], &mut data, true)
    }

    fn nvme(&self, opcode: u8, words: [u32; 2], data: &mut [u8]) -> Reply<()> {
        let namespace = self.namespace.unwrap_or_default();
        match passthrough::nvme(&self.device, namespace, opcode, words, data)? {
            0 => Ok(()),
            // An invalid opcode or field.
            1 | 2 => Err(CommandError::Unsupported),
            0x83 => Err(CommandError::Conflict),
            status => Err(io::Error::other(format!("NVMe status {status:#x}")).into()),
        }
    }

    fn nvme_out(&self, opcode: u8, word: u32, keys: &[u64]) -> Reply<()> {
        let mut data: Vec<_> = keys.iter().flat_map(|it| it.to_le_bytes()).collect();
        self.nvme(opcode, [word, 0], &mut data)
    }

    /// The capacity of a SCSI LUN in units of 512 bytes, as the target reports it now.
    pub(super) fn scsi_sectors(&self) -> Reply<u64> {
        let (mut command, mut data) = ([0; 16], [0; 32]);
        (command[0], command[1], command[13]) = (0x9e, 0x10, 32);
        self.scsi(&command, &mut data, false)?;
        let blocks = big_endian(&data[..8]).saturating_add(1);
        Ok(blocks.saturating_mul(big_endian(&data[8..12]) / 512))
    }

    /// LOG SENSE for the cumulative values in the first 512 bytes of a page.
    pub(super) fn scsi_log_page(&self, page: u8) -> Reply<Vec<u8>> {
        let mut data = vec![0; 512];
        self.scsi(
            &[0x4d, 0, 0x40 | page, 0, 0, 0, 0, 2, 0, 0],
            &mut data,
            false,
        )?;
        Ok(data)
    }

    /// Fails with `Unsupported` if the LUN has no persistent reservations.
    pub(super) fn read(&self) -> Reply<Registrations> {
        if self.namespace.is_some() {
            let mut data = vec![0; NVME_REPORT_LEN];
            self.nvme(0x0e, [(NVME_REPORT_LEN / 4 - 1) as u32, 1], &mut data)?;
            return nvme_report(&data);
        }
        Ok(Registrations {
            keys: scsi_keys(&self.scsi_in(0)?)?,
            is_reserved: big_endian(&self.scsi_in(1)?[4..8]) != 0,
        })
    }

    /// Asks the target to keep registrations across a restart, if it can.
    fn register_with(&self, scsi_action: u8, nvme_action: u32, keys: [u64; 2]) -> Reply<()> {
        let send = |persists: bool| match self.namespace {
            Some(_) if persists => self.nvme_out(0x0d, nvme_action | (3 << 30), &keys),
            Some(_) => self.nvme_out(0x0d, nvme_action, &keys),
            None => self.scsi_out(scsi_action, 0, keys, persists),
        };
        or_without(send(true), &|| {
            tracing::warn!("a target forgets its reservations when it restarts (no APTPL)");
            send(false)
        })
    }

    /// Registers this path with `key`, whatever key it had. The key 0 unregisters a SCSI path.
    pub(super) fn register(&self, key: u64) -> Reply<()> {
        match self.register_with(6, 0, [0, key]) {
            // NVMe has a separate action that replaces any key.
            Err(CommandError::Conflict) if self.namespace.is_some() => {
                self.register_with(6, 0b1010, [0, key])
            }
            result => result,
        }
    }

    /// Whether this path is registered with `key`. Replacing a key with itself registers nothing.
    pub(super) fn is_registered(&self, key: u64) -> Reply<bool> {
        match self.register_with(0, 2, [key, key]) {
            Err(CommandError::Conflict) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Whether the reservation rejects SCSI writes through this path. Linux's target rejects only
    /// commands that send data, so it also gets a MODE SELECT without pages. Other targets must
    /// not: SCST then drains the LUN and notifies all other sessions, which starts their checks.
    pub(super) fn rejects_writes(&self) -> bool {
        let write = || self.scsi(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 0, 0], &mut [], true);
        let select = || self.scsi(&[0x15, 0x10, 0, 0, 4, 0], &mut [0; 4], true);
        let conflicts = |reply: Reply<()>| matches!(reply, Err(CommandError::Conflict));
        self.namespace.is_none()
            && (conflicts(write()) || (self.is_linux_target && conflicts(select())))
    }

    /// The key that holds a SCSI reservation, or 0.
    pub(super) fn scsi_holder(&self) -> Reply<u64> {
        let data = self.scsi_in(1)?;
        Ok(match big_endian(&data[4..8]) {
            0 => 0,
            _ => big_endian(&data[8..16]),
        })
    }

    /// Makes sure that some host holds the reservation.
    pub(super) fn reserve(&self, key: u64) -> Reply<()> {
        if self.read()?.is_reserved {
            return Ok(());
        }
        let result = match self.namespace {
            Some(_) => self.nvme_out(0x11, 3 << 8, &[key, 0]),
            None => self.scsi_out(1, 5, [key, 0], false),
        };
        // Another host may have been faster.
        if self.read()?.is_reserved {
            return Ok(());
        }
        result?;
        Err(io::Error::other("the target did not keep the reservation").into())
    }

    /// Removes all registrations of `victim`, and aborts its requests if the target can.
    pub(super) fn preempt(&self, key: u64, victim: u64) -> Reply<()> {
        let send = |aborts: u8| match self.namespace {
            Some(_) => self.nvme_out(0x11, (3 << 8) | u32::from(1 + aborts), &[key, victim]),
            None => self.scsi_out(4 + aborts, 5, [key, victim], false),
        };
        or_without(send(1), &|| send(0))
    }

    /// Removes the reservation and all registrations.
    pub(super) fn clear(&self, key: u64) -> Reply<()> {
        match self.namespace {
            Some(_) => self.nvme_out(0x15, 1, &[key]),
            None => self.scsi_out(3, 0, [key, 0], false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 0x6c73_0000_0000_0102;

    #[test]
    fn a_list_of_scsi_keys_is_read_whole_or_not_at_all() {
        let mut data = vec![0; 40];
        data[7] = 16;
        data[8..16].copy_from_slice(&KEY.to_be_bytes());
        (data[23], data[31]) = (7, 9);
        assert_eq!(scsi_keys(&data).unwrap(), BTreeSet::from([7, KEY]));
        data[7] = 12;
        assert!(scsi_keys(&data).is_err());
        data[7] = 40;
        assert!(scsi_keys(&data).is_err());
    }

    #[test]
    fn an_nvme_report_is_read_whole_or_not_at_all() {
        let mut data = vec![0; 192];
        (data[4], data[5]) = (3, 1);
        data[72..80].copy_from_slice(&KEY.to_le_bytes());
        let expected = Registrations {
            keys: [KEY].into(),
            is_reserved: true,
        };
        assert_eq!(nvme_report(&data).unwrap(), expected);
        data[5] = 3;
        assert!(nvme_report(&data).is_err());
    }

    #[test]
    fn linuxs_target_is_told_from_scst() {
        assert!(is_linux_target("LIO-ORG", "t10.LIO-ORG-disk"));
        assert!(is_linux_target("SYNOLOGY", "naa.6001405a"));
        assert!(!is_linux_target("TrueNAS", "naa.6589cfc0"));
    }

    mod fuzz {
        use super::*;
        use hostd_testing::fuzz;

        /// The buffers have fixed lengths, whatever a target sends.
        #[test]
        fn fuzz_reservation_replies() {
            fuzz(300, |random| {
                let (mut scsi, mut nvme) = (vec![0_u8; SCSI_KEYS_LEN], vec![0_u8; NVME_REPORT_LEN]);
                (scsi[7], nvme[5]) = (16, 2);
                random.mutate(&mut scsi[..24]);
                random.mutate(&mut nvme[..24]);
                let (keys, report) = (scsi_keys(&scsi), nvme_report(&nvme));
                keys.is_ok() && report.is_ok()
            });
        }
    }
}
