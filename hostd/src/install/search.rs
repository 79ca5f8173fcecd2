//! Finds the system image and the seed after a boot from a medium or the network.
//!
//! A seed is unsigned and can erase a disk, so only one network is asked: that of the boot NIC, or
//! the one that the operator configures. Without a boot NIC, the URL in `lqx.seed=` is tried on each.

use std::convert::Infallible;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use api::hosts::NicInfo;
use api::install::InstallPhase;
use api::{ApiError, ErrorCode};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::seed::{self, Seed, SeedError, SeedPlace};
use super::{Environment, Installer, MEDIA_POLL, MEDIA_WAIT, blocking};
use crate::host::efivars::{self, GLOBAL};
use crate::host::{Roots, inventory, probe, text};
use crate::network::address::Management;
use crate::report::chain;

/// The head start of seed volumes, and the pause between requests to the boot server.
const SEED_WAIT: Duration = Duration::from_secs(5);
/// How long the server of a seed has to answer on one NIC, including the time for DHCP.
const NIC_WAIT: Duration = Duration::from_secs(20);
/// The type, subtype and length of a MAC address in a device path (UEFI 2.10 §10.3.4).
const MAC_NODE: [u8; 4] = [3, 11, 37, 0];

/// The name of the NIC that loaded this system. Its driver may still be probing.
pub(crate) async fn await_boot_nic(roots: &Roots) -> Option<String> {
    let until = Instant::now() + MEDIA_WAIT;
    while boot_mac(roots).is_some() && boot_nic(roots).is_none() && Instant::now() < until {
        sleep(MEDIA_POLL).await;
    }
    Some(boot_nic(roots)?.name)
}

fn boot_nic(roots: &Roots) -> Option<NicInfo> {
    let (mac, mut nics) = (boot_mac(roots)?, inventory::nics(roots).into_iter());
    nics.find(|nic| nic.mac.replace(':', "").eq_ignore_ascii_case(&mac))
}

/// The digits of the MAC address in `BOOTIF=`, or else in the current UEFI boot entry.
fn boot_mac(roots: &Roots) -> Option<String> {
    let from_firmware = || {
        let number =
            u16::from_le_bytes(*efivars::read(roots, "BootCurrent", GLOBAL)?.first_chunk()?);
        let entry = efivars::read(roots, &format!("Boot{number:04X}"), GLOBAL)?;
        let mac = entry.windows(10).find_map(|it| it.strip_prefix(&MAC_NODE));
        mac.map(super::fetch::hex)
    };
    let line = text(roots.proc.join("cmdline"));
    let named = line
        .rsplit(' ')
        .find_map(|it| it.strip_prefix("BOOTIF=01-"));
    named.map(|mac| mac.replace('-', "")).or_else(from_firmware)
}

/// The connected NIC after `current`, if the installer may leave that one.
fn next_nic(roots: &Roots, current: Option<&str>) -> Option<String> {
    let nics = inventory::nics(roots);
    let at = nics
        .iter()
        .position(|it| Some(it.name.as_str()) == current)?;
    let next = nics[at + 1..]
        .iter()
        .chain(&nics[..at])
        .find(|it| it.carrier)?;
    boot_nic(roots).is_none().then(|| next.name.clone())
}

/// The files that may hold this machine's own seed, in order of precedence.
fn own_seeds(roots: &Roots) -> Vec<String> {
    let (boot, mut nics) = (boot_nic(roots), inventory::nics(roots));
    nics.sort_by_key(|nic| boot.as_ref().is_none_or(|boot| boot.name != nic.name));
    let macs = nics.into_iter().map(|nic| nic.mac);
    let names = macs.chain([inventory::serial(roots)]);
    let names = names.map(|it| it.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    let names = names.filter(|name| !name.is_empty());
    names.map(|name| format!("seeds/{name}.toml")).collect()
}

impl Installer {
    /// Unless there is a medium, asks DHCP for the image's URL, as UEFI HTTP boot does.
    pub(crate) async fn find_image(self, management: Management) {
        let is_from_network = boot_nic(&self.inner.environment.roots).is_some();
        let until = Instant::now() + MEDIA_WAIT;
        while !self.has_source().await {
            if !is_from_network && Instant::now() < until {
                sleep(MEDIA_POLL).await;
            } else if let Some(url) = management.published().await {
                info!(%url, "DHCP provided the URL of the system image");
                self.publish(url);
            } else {
                if *self.inner.phase.borrow() == InstallPhase::Waiting {
                    let nic = management.state().nic.unwrap_or_default();
                    let message = format!("there is no medium, and DHCP on {nic} offers no image");
                    let hint = "attach the medium, or press n to choose another NIC";
                    self.fail(&ApiError::new(ErrorCode::NotFound, message, hint));
                }
                sleep(MEDIA_WAIT).await;
            }
        }
    }

    /// Waits for a seed and installs from it. After an error, the operator can install manually.
    pub(crate) async fn follow_seed(self) {
        let found = self.find_seed().await;
        let is_awaited = self.inner.awaits_seed.swap(false, SeqCst);
        match found.transpose().filter(|_| is_awaited) {
            None => info!("no longer waiting for a seed"),
            Some(Ok(seed)) => {
                info!("seed found: starting an unattended install");
                if let Err(error) = self.unattended(seed).await {
                    warn!(error = %error.message, hint = %error.hint, "the unattended install failed");
                }
            }
            Some(Err(error)) => self.fail(&error),
        }
    }

    /// Waits until one of the unresponsive disks, or of `slow`, answers or fails. Returns `false`
    /// if there is none, or if an operator presses a key. There is no time limit: nobody would
    /// restart an unattended install, and the screen names the disk meanwhile.
    pub(super) async fn await_slow_disk(&self, mut slow: Vec<String>) -> bool {
        let unresponsive = || probe::unresponsive(&self.inner.environment.roots);
        slow.extend(unresponsive());
        if slow.is_empty() {
            return false;
        }
        info!(disks = ?unresponsive(), "waiting for disks to respond");
        let (is_awaited, mut has_changed) = (&self.inner.awaits_seed, false);
        is_awaited.store(true, SeqCst);
        while !has_changed && is_awaited.load(SeqCst) {
            sleep(MEDIA_POLL).await;
            let still = unresponsive();
            has_changed = slow.iter().any(|disk| !still.contains(disk));
        }
        is_awaited.swap(false, SeqCst) && has_changed
    }

    /// Moves the management address from NIC to NIC, unless one of them booted the installer or
    /// the operator has pressed a key.
    async fn try_each_nic(&self) -> Infallible {
        let Environment {
            roots, management, ..
        } = &self.inner.environment;
        loop {
            sleep(NIC_WAIT).await;
            if let Some(management) = management
                && self.inner.awaits_seed.load(SeqCst)
                && let Some(nic) = next_nic(roots, management.state().nic.as_deref())
            {
                info!(
                    nic,
                    "the seed's server has not answered; trying another NIC"
                );
                let mut settings = management.settings();
                settings.nic = Some(nic);
                if let Err(error) = management.set(settings) {
                    warn!(%error, "could not select another NIC");
                }
            }
        }
    }

    /// Returns `None` once the operator has pressed a key.
    pub(super) async fn find_seed(&self) -> Result<Option<Seed>, ApiError> {
        let Environment { roots, cmdline, .. } = &self.inner.environment;
        let invalid = |error: SeedError| {
            let hint = "fix the seed and reboot, or install manually";
            ApiError::new(ErrorCode::Invalid, chain(&error), hint)
        };
        let settled = Instant::now() + SEED_WAIT;
        let (mut seen, mut ask_at) = (Vec::new(), settled);
        while self.inner.awaits_seed.load(SeqCst) {
            let is_early = Instant::now() < settled;
            let mut new = probe::possible_media(roots);
            let old = std::mem::replace(&mut seen, new.clone());
            // The kernel notices a new CD only when the drive is opened.
            new.retain(|it| is_early || it.removable || !old.contains(it));
            let arguments = cmdline.clone();
            let place = blocking(move || SeedPlace::among(new, &arguments).map_err(invalid));
            if let Some(place) = place.await? {
                let loaded = tokio::select! {
                    loaded = place.load() => loaded,
                    never = self.try_each_nic() => match never {},
                };
                return loaded.map(Some).map_err(invalid);
            }
            if let Some(image) = self.inner.uki().filter(|_| Instant::now() >= ask_at) {
                let is_first = ask_at == settled;
                let mut files = own_seeds(roots);
                // An iPXE script chooses the common seed with `lqx.seed=`.
                files.extend((is_first && cmdline.uki.is_none()).then(|| seed::FILE.to_owned()));
                if is_first {
                    info!(?files, "looking for a seed next to the system image");
                }
                if let Some(seed) = next_to(image, files).await.map_err(invalid)? {
                    return Ok(Some(seed));
                }
                ask_at = Instant::now() + SEED_WAIT;
            }
            sleep(2 * MEDIA_POLL).await;
        }
        Ok(None)
    }
}

/// Loads the first of `files` that exists in the directory of the URL `image`.
async fn next_to(image: &str, files: Vec<String>) -> Result<Option<Seed>, SeedError> {
    let folder = image.rfind('/').map_or("", |end| &image[..=end]);
    for file in files {
        let url = format!("{folder}{file}");
        match (SeedPlace::Url { url, sha256: None }).load().await {
            Err(error) if error.is_absent() => {}
            found => return found.map(Some),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests;
