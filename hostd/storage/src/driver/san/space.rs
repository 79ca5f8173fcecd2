//! Asks a thin SCSI array how much space it has left for a pool's LUNs (SBC-3, logical block
//! provisioning).

use std::collections::BTreeSet;
use std::fs;

use super::San;
use super::commands::{CommandError, Commands};

const PROVISIONING_LOG_PAGE: u8 = 0x0c;
/// The parameter code of the available LBA mapping resource count.
const AVAILABLE: [u8; 2] = [0, 1];

/// Remembers the LUNs that lack the log page, because each failed command causes a path check.
#[derive(Default)]
pub(super) struct SpaceReader {
    unsupported: BTreeSet<String>,
}

impl SpaceReader {
    /// The least that any LUN reports. LUNs usually share their space, and any full LUN stops VMs.
    pub(super) fn free_bytes(&mut self, san: &San) -> Option<u64> {
        let wwids = san.settings().luns;
        wwids.iter().filter_map(|wwid| self.of_lun(san, wwid)).min()
    }

    fn of_lun(&mut self, san: &San, wwid: &str) -> Option<u64> {
        let mut paths = san.transport.paths_of(wwid).into_iter();
        let path = paths.next().filter(|_| !self.unsupported.contains(wwid))?;
        let vpd = fs::read(path.sysfs.join("vpd_pgb2")).ok()?;
        let unit = unit_bytes(&vpd, san.lun(wwid).ok()?.sector_bytes)?;
        let page = Commands::open(&path).and_then(|it| it.scsi_log_page(PROVISIONING_LOG_PAGE));
        if matches!(page, Err(CommandError::Unsupported)) {
            self.unsupported.insert(wwid.to_owned());
        }
        available_units(&page.ok()?)?.checked_mul(unit)
    }
}

/// The size of a threshold set, in which the log page counts. An exponent of 0 means no support.
fn unit_bytes(provisioning_vpd: &[u8], sector_bytes: u64) -> Option<u64> {
    let exponent = provisioning_vpd.get(4).filter(|it| **it > 0)?;
    1_u64
        .checked_shl(u32::from(*exponent))?
        .checked_mul(sector_bytes)
}

fn available_units(page: &[u8]) -> Option<u64> {
    let ([code, _, high, low], rest) = page.split_first_chunk()?;
    if code & 0x3f != PROVISIONING_LOG_PAGE {
        return None;
    }
    let length = usize::from(u16::from_be_bytes([*high, *low]));
    let mut parameters = &rest[..length.min(rest.len())];
    loop {
        let (header, rest) = parameters.split_first_chunk::<4>()?;
        let (value, rest) = rest.split_at_checked(header[3].into())?;
        if header.starts_with(&AVAILABLE) {
            return Some(u32::from_be_bytes(*value.first_chunk()?).into());
        }
        parameters = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 7 units are used, and 258 are available.
    const PAGE: &[u8; 28] = b"\x8c\0\0\x18\0\x02\x03\x08\0\0\0\x07\x01\0\0\0\
                              \0\x01\x03\x08\0\0\x01\x02\x02\0\0\0";

    #[test]
    fn the_available_space_is_read_only_from_complete_replies() {
        assert_eq!(available_units(PAGE), Some(258));
        assert!((0..PAGE.len()).all(|end| available_units(&PAGE[..end]).is_none()));
        let units = [11, 0, 63].map(|exponent| unit_bytes(&[0, 0xb2, 0, 4, exponent], 512));
        assert_eq!(units, [Some(1 << 20), None, None]);
    }

    mod fuzz {
        use super::*;

        #[test]
        fn fuzz_provisioning_log_page() {
            hostd_testing::fuzz(300, |random| {
                let mut page = *PAGE;
                random.mutate(&mut page[..]);
                available_units(&page).is_some()
            });
        }
    }
}
