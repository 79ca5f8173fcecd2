//! Chooses the boot measurements that unlock the state partition, and applies them.
//!
//! | PCR | Measures | Bound when |
//! |---|---|---|
//! | 7 | Secure Boot keys and the authorities used | Secure Boot is on |
//! | 11 | Kernel, root file system, command line | The host booted from its disk |
//! | 12 | Overrides of the command line | There are none |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use boot_trust::Digest;
use boot_trust::luks::{LuksError, RecoveryKey, Volume};
use boot_trust::tpm::{Policy, Tpm, TpmError};
use hostd_sys::engines;

use crate::host::trust::Trust;
use crate::host::{Roots, discover};
use crate::storage::driver::dm_crypt::{self, DiskKeys};

const NAME: &str = "lqx-state";
/// The decrypted state partition.
pub(crate) const MAPPED: &str = "/dev/mapper/lqx-state";

// These files outlive the daemon, but not a reboot.
/// The policy that matches this boot.
const MEASURED: &str = "/run/lqx/tpm-policy.json";
const SUSPENDED: &str = "/run/lqx/tpm-suspended";
/// The sealed key did not work, even if its policy looks right: the TPM may have been cleared.
const STALE: &str = "/run/lqx/tpm-stale";

const SECURE_BOOT_PCR: u8 = 7;
const IMAGE_PCR: u8 = 11;
const OVERRIDES_PCR: u8 = 12;

/// A state partition and this host's TPM.
pub(crate) struct Encryption<'a> {
    roots: &'a Roots,
    volume: Volume,
}

impl<'a> Encryption<'a> {
    pub(crate) fn of(roots: &'a Roots, partition: &Path) -> Self {
        let volume = dm_crypt::volume(partition);
        Self { roots, volume }
    }

    pub(super) fn is_enabled(&self) -> io::Result<bool> {
        self.volume.is_encrypted()
    }

    /// Formats the partition and opens it with the recovery key, which tests that key. The
    /// installer may have booted by another path, so the first boot binds the measurements.
    pub(crate) fn create(&self, key: &RecoveryKey) -> Result<(), LuksError> {
        self.volume.format(key)?;
        self.volume
            .seal(&mut tpm(self.roots)?, key, &[Policy::default()].into())?;
        self.open(key.expose().as_bytes())
    }

    pub(crate) fn close(&self) -> Result<(), LuksError> {
        self.volume.close(NAME)
    }

    pub(super) fn open_with_tpm(&self) -> Result<(), LuksError> {
        self.open(&self.volume.unseal(&mut tpm(self.roots)?)?)
    }

    pub(super) fn open_with_key(&self, key: &RecoveryKey) -> Result<(), LuksError> {
        fs::write(STALE, "")?;
        self.open(key.expose().as_bytes())
    }

    fn open(&self, passphrase: &[u8]) -> Result<(), LuksError> {
        engines::load_modules(&["dm-crypt"])?;
        self.volume.open(NAME, passphrase)
    }

    /// Permits this boot, and the same boot with any of `images`. Returns the bound PCRs.
    pub(super) fn seal(&self, images: &[Digest]) -> Result<Vec<u32>, LuksError> {
        let mut tpm = tpm(self.roots)?;
        let current = match fs::exists(SUSPENDED)? {
            true => Policy::default(),
            false => measured()?,
        };
        let mut policies = BTreeSet::from([current.clone()]);
        for image in images {
            let mut policy = current.clone();
            policy
                .0
                .entry(IMAGE_PCR)
                .and_modify(|value| *value = *image);
            policies.insert(policy);
        }
        let stale = fs::exists(STALE)?;
        if stale || self.volume.policies()? != policies {
            self.volume.seal(&mut tpm, &recovery_key()?, &policies)?;
            tracing::info!(pcrs = ?current.0.keys(), "sealed the state partition's key");
        }
        if stale {
            fs::remove_file(STALE)?;
        }
        Ok(current.0.into_keys().map(u32::from).collect())
    }
}

/// Whether the state partition is encrypted and unlocked.
pub(crate) fn is_open() -> bool {
    Path::new(MAPPED).exists()
}

/// Whether the data partition is encrypted. The sealed state partition decides this, because anyone
/// with the disk could replace the data partition with a plain one.
pub(super) fn covers_data() -> bool {
    is_open() && DiskKeys::of_host().encrypts()
}

/// Checks that the TPM can seal and unseal.
pub(crate) fn test_tpm(roots: &Roots) -> Result<(), TpmError> {
    let mut tpm = tpm(roots)?;
    let sealed = tpm.seal(&[0; 32], &Policy::default())?;
    tpm.unseal(&sealed).map(drop)
}

/// Saves this boot's measurements, then extends PCR 11 so that nothing can be unsealed until the
/// next boot. This precedes reading any settings, which could come from a substituted disk.
pub(crate) fn end_unsealing(roots: &Roots) {
    let extend = || -> Result<(), TpmError> {
        let mut tpm = tpm(roots)?;
        if !fs::exists(MEASURED)? {
            let json = serde_json::to_vec(&measure(roots, &mut tpm)?).map_err(io::Error::from)?;
            hostd_sys::write_durably(MEASURED.as_ref(), &json)?;
        }
        tpm.extend(IMAGE_PCR, b"limiquantix: running")
    };
    if Trust::of_machine(roots).tpm
        && let Err(error) = extend()
    {
        tracing::warn!(
            error = crate::report::chain(&error),
            "could not extend PCR 11"
        );
    }
}

fn measure(roots: &Roots, tpm: &mut Tpm<File>) -> Result<Policy, TpmError> {
    let mut policy = Policy::default();
    for pcr in [SECURE_BOOT_PCR, IMAGE_PCR, OVERRIDES_PCR] {
        let bound = tpm.pcr(pcr)?.filter(|value| match pcr {
            SECURE_BOOT_PCR => Trust::of_machine(roots).secure_boot,
            IMAGE_PCR => *value != [0; 32] && discover::started_by_installed_loader(roots),
            _ => *value == [0; 32],
        });
        policy.0.extend(bound.map(|value| (pcr, value)));
    }
    Ok(policy)
}

/// PCR 11 when the running image started.
pub(super) fn running_measurement() -> Option<Digest> {
    measured().ok()?.0.remove(&IMAGE_PCR)
}

/// Runs `seal` without measurements, as will every later sealing in this boot.
pub(super) fn suspend_checks(
    seal: impl FnOnce() -> Result<(), LuksError>,
) -> Result<(), LuksError> {
    fs::write(SUSPENDED, "")?;
    seal().or_else(|error| {
        fs::remove_file(SUSPENDED)?;
        Err(error)
    })
}

pub(super) fn recovery_key() -> io::Result<RecoveryKey> {
    DiskKeys::of_host().recovery_key()
}

fn measured() -> io::Result<Policy> {
    Ok(serde_json::from_slice(&fs::read(MEASURED)?)?)
}

fn tpm(roots: &Roots) -> Result<Tpm<File>, TpmError> {
    Ok(Tpm::new(
        File::options()
            .read(true)
            .write(true)
            .open(roots.dev.join("tpmrm0"))?,
    ))
}
