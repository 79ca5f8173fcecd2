//! Update trials, rollback and the encrypted state partition of an installed host.
//!
//! ```text
//! stage:  verify the signature ─► record the current health ─► seal to both images ─► write
//! trial:  as healthy as recorded? ─┬─ yes ─► mark the slot good
//!                                  └─ not by the deadline ─► mark the slot bad, reboot
//! ```

pub(crate) mod ceph;
mod disk_keys;
pub(crate) mod encryption;
mod live;
mod platform;
mod record;
pub(crate) mod slots;
pub(crate) mod trial;
pub(crate) mod unlock;
pub(crate) mod vm_upgrades;

use std::io;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use api::boot::{HostBoot, HostRecoveryKey};
use api::hosts::HostUpdate;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use boot_trust::authenticode::Verified;
use boot_trust::luks::RecoveryKey;
use boot_trust::pkcs7::Certificate;
use hostd_sys::lock;

use self::encryption::Encryption;
use self::record::{Image, Record};
use self::slots::{Esp, Slots};
use self::trial::{Health, Probes};
use self::vm_upgrades::VmUpgrades;
use crate::host::discover::Install;
use crate::host::read_at::Device;
use crate::host::receiving::refusal;
use crate::host::trust::Trust;
use crate::host::update::{self, UpdateError};
use crate::host::{Roots, kernel_settings};
use crate::report::chain;
use crate::storage::driver::dm_crypt::DiskKeys;
use crate::storage::replicated::encryption::AdoptError;

const STATE: &str = "/state";

/// A verified update file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateImage {
    /// Its version.
    pub version: String,
    /// Its platform, comparable with [`HostBoot::platform`] of any host.
    pub platform: Option<String>,
    /// The reason that the inspecting host could not activate it without a reboot.
    pub reboot_reason: Option<String>,
}

/// The boot operations behind the API. All methods may block.
pub trait BootApi: Send + Sync {
    /// The installed versions and security posture. `level` is the cluster's level.
    fn status(&self, level: u32) -> Result<HostBoot, ApiError>;

    /// The highest cluster level that the previous version supports.
    fn previous_level(&self) -> u32;

    /// The major version of Ceph in the previous version.
    fn previous_ceph(&self) -> u32 {
        ceph::RELEASE
    }

    /// Makes the previous version the one that boots next.
    fn roll_back(&self, level: u32, cause: &str) -> Result<HostUpdate, ApiError>;

    /// Verifies and describes an update file without installing it.
    fn inspect(&self, _file: &Path) -> Result<UpdateImage, ApiError> {
        Err(no_live_updates())
    }

    /// Starts the staged update without a reboot. The daemon exits shortly after this returns.
    fn activate(&self) -> Result<HostUpdate, ApiError> {
        Err(no_live_updates())
    }

    /// The state partition's recovery key.
    fn recovery_key(&self) -> Result<HostRecoveryKey, ApiError> {
        Err(not_encrypted())
    }

    /// Replaces the recovery key on the state partition and on all encrypted disks.
    fn rotate_recovery_key(&self) -> Result<HostRecoveryKey, ApiError> {
        Err(not_encrypted())
    }

    /// Gives this host's keys to the locked pool disks that another installation's key opens.
    fn unlock_disks(&self, _key: &RecoveryKey) -> Result<(), ApiError> {
        Err(disk_keys::refusal(AdoptError::NoneLocked))
    }

    /// Replaces the kernel settings of the next boot.
    fn set_kernel_settings(&self, _settings: &[String]) -> Result<(), ApiError> {
        Err(no_uefi())
    }

    /// Chooses whether the next boot supports VMware Tools.
    fn set_vmware_tools(&self, _enabled: bool) -> Result<(), ApiError> {
        Err(no_uefi())
    }

    /// Lets the TPM unlock the next boot regardless of its measurements.
    fn suspend_tpm_checks(&self) -> Result<(), ApiError> {
        Err(not_encrypted())
    }
}

/// Implements [`BootApi`] on the system disk.
#[derive(Debug)]
pub(crate) struct Boot {
    roots: Roots,
    install: Install,
    version: String,
    /// Differs from `version` after a live update.
    booted: String,
    /// Serializes changes to the slots, the record and the LUKS header.
    changing: Mutex<()>,
    observed: Mutex<Observed>,
    probes: OnceLock<Probes>,
}

/// Cached state, so that status requests do not mount the ESP or wait for an update.
#[derive(Debug, Clone, Default)]
struct Observed {
    slots: Slots,
    health: Health,
    failing_checks: Vec<String>,
    /// The sealed PCRs, or the reason that sealing failed.
    sealed: Option<Result<Vec<u32>, String>>,
}

impl Boot {
    pub(crate) fn new(install: Install) -> Self {
        if crate::host::is_appliance() {
            kernel_settings::keep_vmware_tools(&Roots::default());
        }
        Self {
            roots: Roots::default(),
            install,
            version: crate::host::version(),
            booted: crate::host::booted_version(),
            changing: Mutex::default(),
            observed: Mutex::default(),
            probes: OnceLock::new(),
        }
    }

    /// Verifies an image and installs it for the next boot. Returns its version.
    pub(crate) fn stage(&self, running: &str, file: &Path) -> Result<String, UpdateError> {
        let _changing = lock(&self.changing);
        let mut touched = false;
        let prepare = |next: &str, verified: &Verified| -> Result<(), UpdateError> {
            touched = true;
            let measurement =
                boot_trust::authenticode::measurement(&mut std::fs::File::open(file)?)?;
            let booted = Image {
                version: self.booted.clone(),
                measurement: encryption::running_measurement(),
            };
            let next = Image {
                version: next.to_owned(),
                measurement,
            };
            let mut record = Record::read(STATE.as_ref()).followed_by(booted, running, next);
            record.baseline = lock(&self.observed).health;
            record.reboot_reason = self.reboot_reason(file, verified)?;
            record.write(STATE.as_ref())?;
            // A host that has lost its TPM needs the recovery key for either version.
            if Trust::of_machine(&self.roots).tpm {
                self.seal().map_err(UpdateError::Seal)?;
            }
            Ok(())
        };
        let written = update::write_with(&self.install, &self.booted, running, file, prepare);
        if touched {
            self.scan()?;
        }
        written
    }

    /// The kernel of the running version, from its image on the ESP.
    pub(crate) fn kernel(&self) -> io::Result<Vec<u8>> {
        let _changing = lock(&self.changing);
        let esp = Esp::read_only(&self.install).map_err(io::Error::other)?;
        esp.slots(&self.version)?.running_kernel()
    }

    fn describe(&self, file: &Path) -> Result<UpdateImage, UpdateError> {
        let version = update::newer(&self.version, file)?;
        let verified = update::verify(&self.roots, file)?;
        // Staging refuses such a host too, but only after its evacuation.
        if version != self.version {
            let _changing = lock(&self.changing);
            let esp = Esp::read_only(&self.install)?;
            if !esp.slots(&self.booted)?.has_running() {
                return Err(UpdateError::NotFromDisk(self.booted.clone()));
            }
        }
        Ok(UpdateImage {
            version,
            platform: platform::manifest(&Device::open(file)?).map(|it| it.platform.id()),
            reboot_reason: self.reboot_reason(file, &verified)?,
        })
    }

    fn reboot_reason(&self, file: &Path, verified: &Verified) -> io::Result<Option<String>> {
        let image = Device::open(file)?;
        Ok(platform::live_programs(&self.roots, &image, verified).err())
    }

    fn scan(&self) -> Result<(), UpdateError> {
        let slots = Esp::read_only(&self.install)?.slots(&self.version)?;
        lock(&self.observed).slots = slots;
        Ok(())
    }

    /// Seals the state partition's key to the running and the recorded images. The ESP is not
    /// consulted, because anyone with access to the disk can add files there.
    fn seal(&self) -> Result<(), boot_trust::luks::LuksError> {
        if !encryption::is_open() {
            return Ok(());
        }
        let record = Record::read(STATE.as_ref());
        let images: Vec<_> = record
            .images()
            .filter_map(|image| image.measurement)
            .collect();
        let sealed = Encryption::of(&self.roots, &self.install.state).seal(&images);
        lock(&self.observed).sealed = Some(sealed.as_ref().cloned().map_err(|error| chain(error)));
        sealed.map(drop)
    }
}

impl BootApi for Boot {
    fn status(&self, level: u32) -> Result<HostBoot, ApiError> {
        let Observed {
            slots,
            failing_checks,
            sealed,
            ..
        } = lock(&self.observed).clone();
        let trust = Trust::of_machine(&self.roots);
        let keys = trusted_keys().map_err(|error| failed("read the update keys", &error))?;
        let failed_to_start = || {
            Some(format!(
                "{}: did not start properly",
                slots.failed.as_ref()?
            ))
        };
        // The upgrades are planned before the trial ends, so they must be read second.
        let on_trial = update::is_on_trial(&self.roots);
        let upgrades = VmUpgrades::read();
        let record = Record::read(STATE.as_ref());
        let mut status = HostBoot {
            running: self.version.clone(),
            on_trial,
            booted: (self.booted != self.version).then(|| self.booted.clone()),
            platform: platform::running().map(|platform| platform.id()),
            reboot_reason: record.reboot_reason.filter(|_| slots.staged.is_some()),
            pending_vm_upgrades: upgrades.pending.len() as u32,
            failed_vm_upgrades: upgrades.failed,
            failing_checks,
            rollback_blocker: slots.rollback_target(level, self.previous_level()).err(),
            last_rollback: record.last_rollback.or_else(failed_to_start),
            staged: slots.staged,
            previous: slots.previous,
            trusted_keys: keys.iter().map(Certificate::fingerprint).collect(),
            secure_boot: trust.secure_boot,
            tpm: trust.tpm,
            state_encrypted: encryption::is_open(),
            data_encrypted: encryption::covers_data(),
            sealed_pcrs: sealed.iter().flatten().flatten().copied().collect(),
            kernel_settings: kernel_settings::get(&self.roots),
            vmware_tools: kernel_settings::vmware_tools(&self.roots),
            warnings: Vec::new(),
        };
        let mut warn = |text: &str| status.warnings.push(text.to_owned());
        crate::host::test_build_warning()
            .into_iter()
            .for_each(&mut warn);
        if !trust.secure_boot {
            warn("Secure Boot is off: the firmware starts any image");
        }
        if status.kernel_settings.iter().any(|it| it == "iommu=pt") {
            warn("iommu=pt lets the host's own devices access all memory");
        }
        if !status.state_encrypted && DiskKeys::of_host().has_disk_key() {
            warn("the key of this host's encrypted pool disks is readable from its system disk");
        }
        match sealed {
            _ if !status.state_encrypted => warn(&not_encrypted().message),
            Some(Err(cause)) => warn(&format!("the next boot may need the recovery key: {cause}")),
            Some(Ok(pcrs)) if pcrs.is_empty() => warn(
                "the TPM checks no boot measurements: checks are suspended, or its SHA-256 bank is off",
            ),
            _ => {}
        }
        Ok(status)
    }

    fn previous_level(&self) -> u32 {
        let previous = lock(&self.observed).slots.previous.clone();
        Record::read(STATE.as_ref()).level_of(&previous.unwrap_or_default())
    }

    fn set_kernel_settings(&self, settings: &[String]) -> Result<(), ApiError> {
        kernel_settings::set(&self.roots, settings)
    }

    fn set_vmware_tools(&self, enabled: bool) -> Result<(), ApiError> {
        kernel_settings::set_vmware_tools(&self.roots, enabled)
    }

    fn inspect(&self, file: &Path) -> Result<UpdateImage, ApiError> {
        self.describe(file).map_err(|error| refusal(&error))
    }

    fn activate(&self) -> Result<HostUpdate, ApiError> {
        self.start_live_update()
    }

    fn previous_ceph(&self) -> u32 {
        Record::read(STATE.as_ref()).previous_ceph
    }

    fn roll_back(&self, level: u32, cause: &str) -> Result<HostUpdate, ApiError> {
        let _changing = lock(&self.changing);
        let failed = |error: &dyn std::error::Error| failed("roll back", error);
        let esp = Esp::writable(&self.install).map_err(|error| failed(&error))?;
        let slots = esp.slots(&self.version).map_err(|error| failed(&error))?;
        let next = slots
            .rollback_target(level, self.previous_level())
            .map_err(cannot_roll_back)?;
        let rejected = slots.reject_running().map_err(|error| failed(&error))?;
        lock(&self.observed).slots = rejected;
        tracing::warn!(from = self.version, to = next, cause, "rolling back");
        let mut record = Record::read(STATE.as_ref());
        record.last_rollback = Some(format!("{}: {cause}", self.version));
        if let Err(error) = record.write(STATE.as_ref()) {
            tracing::warn!(%error, "could not record the cause of the rollback");
        }
        Ok(HostUpdate {
            running: self.version.clone(),
            next,
        })
    }

    fn recovery_key(&self) -> Result<HostRecoveryKey, ApiError> {
        if !encryption::is_open() {
            return Err(not_encrypted());
        }
        let key =
            encryption::recovery_key().map_err(|error| failed("read the recovery key", &error))?;
        Ok(HostRecoveryKey {
            recovery_key: Secret(key.expose().to_owned()),
        })
    }

    fn rotate_recovery_key(&self) -> Result<HostRecoveryKey, ApiError> {
        if !encryption::is_open() {
            return Err(not_encrypted());
        }
        let _changing = lock(&self.changing);
        disk_keys::rotate(&self.install.state)?;
        self.recovery_key()
    }

    fn unlock_disks(&self, key: &RecoveryKey) -> Result<(), ApiError> {
        let _changing = lock(&self.changing);
        crate::storage::replicated::encryption::adopt_disks(key).map_err(disk_keys::refusal)
    }

    fn suspend_tpm_checks(&self) -> Result<(), ApiError> {
        if !encryption::is_open() {
            return Err(not_encrypted());
        }
        let _changing = lock(&self.changing);
        encryption::suspend_checks(|| self.seal())
            .map_err(|error| failed("suspend the TPM checks", &error))
    }
}

/// The certificates in the running image whose keys may sign an update.
pub(crate) fn trusted_keys() -> io::Result<Vec<Certificate>> {
    let files = Path::new("/").join(boot_trust::TRUSTED_KEYS).read_dir()?;
    let mut files = files
        .map(|file| Ok(file?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.sort();
    let parse = |file| Certificate::parse(&std::fs::read(file)?).map_err(io::Error::other);
    files.into_iter().map(parse).collect()
}

/// The error for a rollback that `blocker` prevents.
pub fn cannot_roll_back(blocker: String) -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        format!("cannot roll back: {blocker}"),
        "install a newer version instead",
    )
}

/// The error for an activation without a staged update.
pub fn nothing_staged() -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        "no update is staged",
        "upload one with `lqx host update`",
    )
}

/// The error for an activation that `reason` prevents.
pub fn needs_reboot(reason: &str) -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        format!("the update needs a reboot: {reason}"),
        "the update stays staged; start it with `lqx host reboot`",
    )
}

fn no_uefi() -> ApiError {
    let (message, hint) = ("this host has no UEFI firmware", "use an installed host");
    ApiError::new(ErrorCode::NotInstalled, message, hint)
}

fn no_live_updates() -> ApiError {
    ApiError::new(
        ErrorCode::NotImplemented,
        "this host does not support live updates",
        "stage the update and reboot the host",
    )
}

/// The error of a host whose state partition is plain.
pub fn not_encrypted() -> ApiError {
    ApiError::new(
        ErrorCode::WrongPhase,
        "the state partition is not encrypted",
        "encryption requires a usable TPM 2.0 during installation",
    )
}

fn failed(action: &str, error: &dyn std::error::Error) -> ApiError {
    let message = format!("could not {action}: {}", chain(error));
    ApiError::new(ErrorCode::Internal, message, "check the host's log")
}
