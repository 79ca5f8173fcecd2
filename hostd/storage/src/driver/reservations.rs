//! Fences hosts from a LUN with SCSI-3 persistent reservations.
//!
//! The reservation is "write exclusive, registrants only". Both hosts of a live migration are
//! registered; a host that starts a VM preempts all others. Hosts never unregister, because the
//! holder's departure would end the reservation and let a fenced host write again.

use std::collections::BTreeSet;
use std::path::Path;

use api::ids::HostId;

use super::program::{self, QUICK};
use super::{DriverError, Result};

/// The upper 16 bits of the keys of limiquantix hosts.
const KEY_PREFIX: u64 = 0x6c71;
// Exit statuses of sg3_utils.
const ILLEGAL_REQUEST: i32 = 5;
const UNIT_ATTENTION: i32 = 6;
const INVALID_OPCODE: i32 = 9;

pub(super) struct Reservations {
    device: String,
    key: u64,
}

fn is_unsupported<T>(result: &Result<T>) -> bool {
    matches!(
        result,
        Err(DriverError::Program {
            status: ILLEGAL_REQUEST | INVALID_OPCODE,
            ..
        })
    )
}

impl Reservations {
    pub(super) fn new(device: &Path, host: HostId) -> Self {
        Self {
            device: device.display().to_string(),
            key: KEY_PREFIX << 48 | host.0.as_u64_pair().1 & ((1 << 48) - 1),
        }
    }

    fn run(&self, line: &str) -> Result<String> {
        let arguments: Vec<_> = line
            .split(' ')
            .chain(["--no-inquiry", &self.device])
            .collect();
        let mut retries = 0..8;
        loop {
            match program::run("sg_persist", &arguments, QUICK) {
                Err(DriverError::Program {
                    status: UNIT_ATTENTION,
                    ..
                }) if retries.next().is_some() => {}
                result => return result,
            }
        }
    }

    /// Runs `line`, or `fallback` if the target lacks an optional feature.
    fn run_or(&self, line: &str, fallback: &str) -> Result<()> {
        let result = self.run(line);
        if is_unsupported(&result) {
            self.run(fallback)
        } else {
            result
        }
        .map(drop)
    }

    pub(super) fn are_supported(&self) -> Result<bool> {
        let result = self.run("--in --read-keys");
        if is_unsupported(&result) {
            Ok(false)
        } else {
            result.map(|_| true)
        }
    }

    /// The keys of other hosts. Fails if a foreign system has registered with the LUN.
    pub(super) fn other_hosts(&self) -> Result<BTreeSet<u64>> {
        let output = self.run("--in --read-keys")?;
        let keys = output
            .lines()
            .filter_map(|line| u64::from_str_radix(line.trim().strip_prefix("0x")?, 16).ok());
        let keys: BTreeSet<_> = keys.filter(|key| *key != self.key).collect();
        match keys.iter().find(|key| *key >> 48 != KEY_PREFIX) {
            Some(key) => Err(DriverError::Unusable(format!(
                "another system uses the LUN (reservation key {key:#x})"
            ))),
            None => Ok(keys),
        }
    }

    /// Whether the target still lists this host's key, which a fence would have removed.
    pub(super) fn is_listed(&self) -> Result<bool> {
        Ok(self
            .run("--in --read-keys")?
            .contains(&format!("{:#x}", self.key)))
    }

    pub(super) fn is_reserved(&self) -> Result<bool> {
        Ok(self.run("--in --read-reservation")?.contains("Key="))
    }

    pub(super) fn register(&self) -> Result<()> {
        let line = format!("--out --register-ignore --param-sark={:x}", self.key);
        let persistent = self.run(&format!("{line} --param-aptpl"));
        if is_unsupported(&persistent) {
            self.run(&line)?;
            tracing::warn!(
                device = self.device,
                "the target forgets this LUN's reservation when it restarts (no APTPL)"
            );
        } else {
            persistent?;
        }
        // A reservation can hide the cache mode from an unregistered host. The kernel then assumes
        // that there is no write cache and drops flushes, until it reads the mode again.
        let name = super::file_name(Path::new(&self.device));
        Ok(std::fs::write(
            format!("/sys/block/{name}/device/rescan"),
            "1",
        )?)
    }

    /// Removes the registrations of `others` and makes sure that the LUN is reserved.
    pub(super) fn preempt(&self, others: &BTreeSet<u64>) -> Result<()> {
        let out = format!("--out --prout-type=5 --param-rk={:x}", self.key);
        for key in others {
            let line = format!("{out} --param-sark={key:x} --preempt");
            self.run_or(&format!("{line}-abort"), &line)?;
        }
        if !self.is_reserved()? {
            self.run(&format!("{out} --reserve"))?;
        }
        if !others.is_empty() {
            if !self.other_hosts()?.is_disjoint(others) {
                return Err(DriverError::Unusable(
                    "the target did not preempt the LUN's earlier writers".to_owned(),
                ));
            }
            tracing::info!(device = self.device, "fenced an earlier writer");
        }
        Ok(())
    }

    /// Removes the reservation and all registrations.
    pub(super) fn clear(&self) -> Result<()> {
        self.run(&format!("--out --clear --param-rk={:x}", self.key))
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Existing LUNs have registrations with these keys.
    #[test]
    fn released_names_of_hosts_on_a_lun_are_kept() {
        let host = "01234567-89ab-7def-8123-456789abcdef".parse().unwrap();
        let reservations = Reservations::new(Path::new("lun"), host);
        assert_eq!(reservations.key, 0x6c71_4567_89ab_cdef);
    }
}
