//! Protects a finished install from a seed, and boots that install instead.
//!
//! A seed is read on every boot from the medium or the network, so consent by disk name would
//! apply forever. Consent by install id applies once, because the new install gets a new id.

use std::io;
use std::time::Duration;

use api::error::{ApiError, ErrorCode};
use api::install::{InstallPhase, InstallRequest, InstallStep};
use api::system::PowerAction;
use uuid::Uuid;

use super::boot_entry::{self, Position};
use super::consent::{Candidate, install_id, named};
use super::{Claim, Installer, blocking};
use crate::host::Roots;
use crate::host::blocks::Block;
use crate::host::content::starts;
use crate::host::partitions::Table;
use crate::host::read_at::Device;
use crate::report::chain;

/// How long the console shows the install id before the reboot.
const NOTICE: Duration = Duration::from_secs(10);

/// A finished install that a seed has no consent to replace.
#[derive(Debug, Clone)]
pub(super) struct Existing {
    disk: Block,
    id: Uuid,
}

impl Existing {
    /// The install that keeps this seed from being applied, if any.
    pub(super) fn find(seed: &InstallRequest, disks: &[Candidate]) -> Option<Self> {
        let installed = |disk: &Candidate| {
            Some(Self {
                id: disk.content.install()?,
                disk: disk.block.clone(),
            })
        };
        let target = named(&seed.disk, disks).ok()?;
        let existing = match installed(target) {
            Some(existing) => existing,
            None if target.block.serial == seed.disk.trim() => return None,
            // Kernel names follow probe order: this seed may have installed another disk
            // under the same name.
            None => return disks.iter().find_map(installed),
        };
        let consent = seed.erase.as_deref().and_then(install_id);
        (consent != Some(existing.id)).then_some(existing)
    }

    pub(super) fn refusal(&self) -> ApiError {
        ApiError::new(
            ErrorCode::ConsentRequired,
            format!("{} holds a finished install", self.disk.name),
            format!("to replace it, set erase = \"{}\" in the seed", self.id),
        )
    }

    fn select_for_next_boot(&self, roots: &Roots) -> io::Result<()> {
        let device = Device::open(&self.disk.path)?;
        let table = Table::read(&device, self.disk.sector)
            .filter(|table| starts(&device, table))
            .ok_or_else(|| io::Error::other("the disk has no boot loader"))?;
        boot_entry::select(roots, &table, Position::Unchanged)
    }
}

impl Installer {
    /// Reboots into an existing install without writing to any disk. Does not reboot if the
    /// install cannot be selected, because the machine would return to the installer.
    pub(super) async fn boot_existing(&self, existing: Existing) -> Result<(), ApiError> {
        let _claim = Claim::take(&self.inner.running)?;
        let environment = &self.inner.environment;
        let ApiError { message, hint, .. } = existing.refusal();
        let failed = |error: &dyn std::error::Error| {
            let error = ApiError::new(
                ErrorCode::ConsentRequired,
                format!("{message}, which could not be booted: {}", chain(error)),
                format!("select the disk in the firmware's boot menu or, {hint}"),
            );
            self.inner.fail(InstallStep::Reboot, &error);
            error
        };
        let roots = environment.roots.clone();
        let selected = blocking(move || Ok(existing.select_for_next_boot(&roots))).await?;
        selected.map_err(|error| failed(&error))?;
        let notice = format!("{message}, which boots in {} s; {hint}", NOTICE.as_secs());
        tracing::info!("{notice}");
        self.inner.report(InstallStep::Reboot, 0, &notice);
        tokio::time::sleep(NOTICE).await;
        environment
            .power
            .ask(PowerAction::Reboot)
            .map_err(|error| failed(&error))?;
        self.inner.phase.send_replace(InstallPhase::Done);
        Ok(())
    }
}
