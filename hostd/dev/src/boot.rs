//! The boot slots of a simulated host, which has neither Secure Boot nor a TPM.

use std::path::{Path, PathBuf};
use std::{fs, io};

use api::boot::{HostBoot, HostRecoveryKey};
use api::hosts::HostUpdate;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use hostd::boot::{
    BootApi, UpdateImage, cannot_roll_back, needs_reboot, not_encrypted, nothing_staged,
};
use tokio_util::sync::CancellationToken;

const NO_PREVIOUS: &str = "no previous version is installed";
/// A simulated system image is this text, a version, and optionally `live` or `live unhealthy`.
const IMAGE_PREFIX: &str = "simulated version ";
pub(crate) const IMAGE_LEN_MAX: usize = 64;
const PLATFORM: &str = "simulated";
/// This file in the state directory turns the daemon's next exit into a restart without a reboot.
pub(crate) const KEEP_BOOT: &str = "simulated-live-update";

pub(crate) struct SimulatedBoot {
    running: String,
    /// Holds the version that boots next.
    next: PathBuf,
    previous: PathBuf,
    /// Holds the last uploaded image.
    image: PathBuf,
    last_rollback: PathBuf,
    exit: CancellationToken,
}

impl SimulatedBoot {
    pub(crate) fn new(running: &str, version_file: &Path, exit: CancellationToken) -> Self {
        Self {
            running: running.to_owned(),
            next: version_file.to_owned(),
            previous: version_file.with_extension("previous"),
            image: version_file.with_extension("image"),
            last_rollback: version_file.with_extension("rollback"),
            exit,
        }
    }

    pub(crate) fn stage(&self, version: &str, image: &[u8]) -> io::Result<()> {
        fs::write(&self.image, image)?;
        if self.last_rollback.exists() {
            fs::remove_file(&self.last_rollback)?;
        }
        if version != self.running {
            fs::write(&self.previous, &self.running)?;
        }
        fs::write(&self.next, version)
    }

    fn other_version(&self, file: &Path) -> Option<String> {
        fs::read_to_string(file)
            .ok()
            .filter(|version| *version != self.running)
    }
}

impl BootApi for SimulatedBoot {
    fn status(&self, _: u32) -> Result<HostBoot, ApiError> {
        let previous = self.other_version(&self.previous);
        let staged = self.other_version(&self.next);
        let image = staged.as_ref().and_then(|_| self.inspect(&self.image).ok());
        Ok(HostBoot {
            running: self.running.clone(),
            staged,
            platform: Some(PLATFORM.to_owned()),
            reboot_reason: image.and_then(|image| image.reboot_reason),
            vmware_tools: fs::read(self.next.with_extension("tools"))
                .map_or(true, |it| it == b"true"),
            last_rollback: fs::read_to_string(&self.last_rollback).ok(),
            rollback_blocker: previous.is_none().then(|| NO_PREVIOUS.to_owned()),
            previous,
            warnings: vec!["a simulated host verifies and encrypts nothing".to_owned()],
            ..HostBoot::default()
        })
    }

    /// Only the status changes: a simulated host always runs VMs with VMware Tools.
    fn set_vmware_tools(&self, enabled: bool) -> Result<(), ApiError> {
        fs::write(self.next.with_extension("tools"), enabled.to_string()).map_err(failed)
    }

    /// A host has a key if a test has written one. Nothing is encrypted with it.
    fn recovery_key(&self) -> Result<HostRecoveryKey, ApiError> {
        let key = fs::read_to_string(self.next.with_file_name("simulated-recovery-key"));
        let recovery_key = Secret(key.map_err(|_| not_encrypted())?);
        Ok(HostRecoveryKey { recovery_key })
    }

    fn inspect(&self, file: &Path) -> Result<UpdateImage, ApiError> {
        describe(&fs::read(file).map_err(failed)?)
    }

    fn activate(&self) -> Result<HostUpdate, ApiError> {
        let next = self.other_version(&self.next).ok_or_else(nothing_staged)?;
        let image = fs::read_to_string(&self.image).map_err(failed)?;
        if let Some(reason) = describe(image.as_bytes())?.reboot_reason {
            return Err(needs_reboot(&reason));
        }
        if image.trim().ends_with(" unhealthy") {
            fs::write(&self.next, &self.running).map_err(failed)?;
            let cause = format!("{next}: the simulated daemon is unhealthy");
            fs::write(&self.last_rollback, cause).map_err(failed)?;
        } else {
            fs::write(self.next.with_file_name(KEEP_BOOT), "").map_err(failed)?;
            let exit = self.exit.clone();
            std::thread::spawn(move || {
                // Lets the response reach the client first.
                std::thread::sleep(std::time::Duration::from_millis(500));
                exit.cancel();
            });
        }
        Ok(HostUpdate {
            running: self.running.clone(),
            next,
        })
    }

    fn previous_level(&self) -> u32 {
        hostd_state::apply::level::LEVEL
    }

    fn roll_back(&self, _: u32, _: &str) -> Result<HostUpdate, ApiError> {
        let next = self.other_version(&self.previous);
        let next = next.ok_or_else(|| cannot_roll_back(NO_PREVIOUS.to_owned()))?;
        fs::rename(&self.previous, &self.next).map_err(failed)?;
        Ok(HostUpdate {
            running: self.running.clone(),
            next,
        })
    }
}

/// Parses a simulated system image.
pub(crate) fn describe(image: &[u8]) -> Result<UpdateImage, ApiError> {
    let text = String::from_utf8_lossy(image);
    let rest = text.trim().strip_prefix(IMAGE_PREFIX);
    let rest = rest.filter(|_| image.len() <= IMAGE_LEN_MAX);
    let rest = rest.ok_or_else(|| crate::simulated::unsupported("install a real system image"))?;
    let (version, kind) = rest.split_once(' ').unwrap_or((rest, ""));
    let is_live = kind.starts_with("live");
    Ok(UpdateImage {
        version: version.to_owned(),
        platform: is_live.then(|| PLATFORM.to_owned()),
        reboot_reason: (!is_live).then(|| "the image does not identify its platform".to_owned()),
    })
}

fn failed(error: io::Error) -> ApiError {
    ApiError::new(ErrorCode::Internal, error.to_string(), "try again")
}
