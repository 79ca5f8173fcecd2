//! Activates the staged update without a reboot.
//!
//! ```text
//! old daemon:  read the image ─► verify ─► unpack the programs ─► extend the leases ─► exit
//! new daemon:  healthy? ─┬─ yes ─► release the cluster level ─► upgrade VMs ─► resume failover
//!                        └─ no ──► init starts the old daemon, which marks the slot bad
//! ```
//! The slot keeps its boot counter, so a power cut in any phase leads to an ordinary boot trial.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::hosts::HostUpdate;
use api::ids::HostId;
use api::{ApiError, ErrorCode};
use boot_trust::authenticode::{self, Verified};
use hostd_state::State;
use hostd_state::apply::level::LEVEL;
use hostd_sys::tasks::spawn_blocking;
use tokio::runtime::Handle;
use tracing::{info, warn};
use uuid::Uuid;

use super::record::Record;
use super::slots::Esp;
use super::trial::{CHECK_EVERY, Health, too_old};
use super::vm_upgrades::VmUpgrades;
use super::{Boot, STATE, failed, lock, needs_reboot, nothing_staged, platform};
use crate::cluster::Cluster;
use crate::host::programs;
use crate::host::read_at::ReadAt as _;
use crate::host::receiving::{UPDATE_LEN_MAX, refusal};
use crate::host::uki::Uki;
use crate::host::update::{self, UpdateError};

/// Init gives up 100 s after starting the daemon.
const DEADLINE: Duration = Duration::from_secs(60);
/// Covers this daemon's exit, the longest trial that init permits, and this daemon's return.
const LEASE_SECONDS: u32 = 150;
/// The reconcilers start after the registration, and their first rounds belong to the trial.
const HEALTHY_FOR: Duration = Duration::from_secs(5);

impl Boot {
    /// Loads the staged programs, and ends this daemon shortly after returning.
    pub(super) fn start_live_update(&self) -> Result<HostUpdate, ApiError> {
        let _changing = lock(&self.changing);
        if update::is_on_trial(&self.roots) || !VmUpgrades::read().pending.is_empty() {
            let message = "the last update has not finished";
            return Err(ApiError::new(
                ErrorCode::NotReady,
                message,
                "try again in a minute",
            ));
        }
        let staged = lock(&self.observed).slots.staged.clone();
        let next = staged.ok_or_else(nothing_staged)?;
        info!(next, "live update: verifying the staged image");
        let (image, verified) = self.read_verified(&next).map_err(|error| refusal(&error))?;
        let archive = platform::live_programs(&self.roots, &image, &verified)
            .map_err(|reason| needs_reboot(&reason))?;
        self.request_trial(&next, &image[archive])
            .inspect_err(|_| free_unused_programs())?;
        info!(next, "live update: exiting for the new daemon");
        programs::exit_daemon();
        Ok(HostUpdate {
            running: self.version.clone(),
            next,
        })
    }

    fn request_trial(&self, version: &str, archive: &[u8]) -> Result<(), ApiError> {
        programs::prepare(version, archive)
            .map_err(|error| failed("load the new programs", &error))?;
        let probes = self
            .probes
            .get()
            .expect("`supervise` has found the staged update");
        advance_leases(&probes.cluster)?;
        programs::request_trial(version).map_err(|error| failed("request the trial", &error))
    }

    /// Reads the staged image once, so that the disk cannot change it after the verification.
    fn read_verified(&self, version: &str) -> Result<(Vec<u8>, Verified), UpdateError> {
        let esp = Esp::read_only(&self.install)?;
        let file = esp.slots(version)?.running_image()?;
        let image = file.read_vec(0, file.len().min(UPDATE_LEN_MAX) as usize)?;
        let verified =
            authenticode::verify_with_digest(&mut Cursor::new(&image), &super::trusted_keys()?)?;
        // The TPM would not unlock the state for any other image, even a signed one.
        let measurement = authenticode::measurement(&mut Cursor::new(&image))?;
        let recorded = Record::read(STATE.as_ref()).next;
        let is_staged = recorded.is_some_and(|next| next.measurement == measurement)
            && Uki::of(&image).is_some_and(|uki| uki.version == version);
        is_staged
            .then_some((image, verified))
            .ok_or(UpdateError::Differs)
    }

    /// Returns whether this daemon passed its trial. If not, it is about to exit.
    pub(super) async fn live_trial(self: &Arc<Self>, cluster: &Cluster, host: HostId) -> bool {
        info!(booted = self.booted, "live update: the trial started");
        let baseline = Health {
            // Running VMs may hold NICs that the old daemon counted.
            nics: 0,
            quorum: true,
            ..Record::read(STATE.as_ref()).baseline
        };
        let started = Instant::now();
        let mut healthy_since: Option<Instant> = None;
        loop {
            self.probe().await;
            let mut failing = lock(&self.observed).health.regressions(&baseline);
            if cluster.read(|state| state.host(host).is_none_or(|it| it.version != self.version)) {
                failing.push("the new version has not registered with the cluster".to_owned());
            }
            if let Some(cause) = cluster.read(|state| too_old(state, host, &self.version, true)) {
                programs::fail_trial(&cause);
                return false;
            }
            lock(&self.observed).failing_checks.clone_from(&failing);
            if !failing.is_empty() {
                healthy_since = None;
                if started.elapsed() >= DEADLINE {
                    programs::fail_trial(&failing.join(", "));
                    return false;
                }
            } else if healthy_since.get_or_insert_with(Instant::now).elapsed() >= HEALTHY_FOR {
                break;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        let upgrades = cluster.read(|state| VmUpgrades::plan(state, host));
        let boot = self.clone();
        let accepted = spawn_blocking(move || {
            let _changing = lock(&boot.changing);
            accept(&upgrades)
        });
        let accepted = accepted.await.unwrap_or_else(|panic| Err(panic.into()));
        if let Err(error) = &accepted {
            programs::fail_trial(&format!("could not save the result of the trial: {error}"));
        }
        accepted.is_ok()
    }

    /// Marks the image of a failed live update as bad, if there is one.
    pub(super) fn reject_failed_live_update(&self) -> Result<(), UpdateError> {
        let Some((version, cause)) = programs::failure() else {
            return Ok(());
        };
        warn!(
            from = version,
            to = self.version,
            cause,
            "live update: rolled back"
        );
        // The rollback is reported even if the ESP cannot be written.
        let rejected = self.reject(&version);
        let mut record = Record::read(STATE.as_ref());
        record.last_rollback = Some(format!("{version}: {cause}"));
        record.write(STATE.as_ref())?;
        programs::clean_up()?;
        rejected
    }

    fn reject(&self, version: &str) -> Result<(), UpdateError> {
        let esp = Esp::writable(&self.install)?;
        esp.slots(version)?.reject_running()?;
        Ok(())
    }

    /// Ends the boot counting of a live update once the booted version can no longer read the
    /// state. From then on, another boot attempt is better than a fallback.
    pub(super) async fn end_fallback(self: &Arc<Self>, cluster: &Cluster) {
        let supported = Record::read(STATE.as_ref()).level_of(&self.booted);
        if self.booted == self.version || supported >= LEVEL {
            return;
        }
        while cluster.read(State::level) <= supported {
            tokio::time::sleep(CHECK_EVERY).await;
        }
        self.change("end the boot counting", Self::end_counting)
            .await;
    }

    fn end_counting(&self) -> Result<(), UpdateError> {
        let esp = Esp::writable(&self.install)?;
        esp.slots(&self.version)?.restore_running_name()?;
        Ok(())
    }
}

/// Keeps protected VMs running on this host, however the trial ends. Blocks.
fn advance_leases(cluster: &Cluster) -> Result<(), ApiError> {
    if !cluster.read(State::has_failover) {
        return Ok(());
    }
    let advanced = cluster.advance_leases(Uuid::new_v4(), LEASE_SECONDS);
    Ok(Handle::current().block_on(advanced)?)
}

fn accept(upgrades: &VmUpgrades) -> io::Result<()> {
    // The first boot may be months away, after a hardware change or a power cut of all hosts.
    let mut record = Record::read(STATE.as_ref());
    (record.baseline.nics, record.baseline.quorum) = (0, false);
    record.write(STATE.as_ref())?;
    upgrades.write()?;
    programs::pass_trial()?;
    info!("live update: the trial passed");
    free_unused_programs();
    Ok(())
}

fn free_unused_programs() {
    if let Err(error) = programs::clean_up() {
        warn!(%error, "could not free the programs of another version");
    }
}
