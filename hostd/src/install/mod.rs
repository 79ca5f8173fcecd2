//! Installing this operating system onto a disk.
//!
//! ```text
//!            start(request)                        each step writes, syncs, reports
//!  Waiting ───────► Check ─► Partition ─► Format ─► Copy ─► Verify ─► Configure ─► Activate ─► Reboot ─► Done
//!     ▲               │          │           │        │        │          │            │          │
//!     │               └──────────┴───────────┴────────┴───┬────┴──────────┴────────────┴──────────┘
//!     └─────────────── start(request) ◄──────────── Failed { step, error }
//! ```
//! Deciding and doing are apart: `consent` says which disk and whether it may be overwritten, `plan` what it will
//! be, both pure; `perform` does it. `medium` finds the UKI, `seed` the answers. Start reading there.
//!
//! This module knows no HTTP and no cluster; the API's `InstallerApi` and the console stand on [`Installer`].

mod boot_entry;
mod bootable;
pub mod consent;
pub mod disk;
pub mod esp;
mod existing;
pub mod fetch;
pub(crate) mod grow;
pub mod iso;
mod listing;
pub mod medium;
pub mod perform;
pub mod plan;
mod protection;
pub(crate) mod search;
pub mod seed;
mod seed_text;
mod selector;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use api::error::{ApiError, ErrorCode};
use api::ids::HostId;
use api::install::{InstallPhase, InstallRequest, InstallStatus, InstallStep};
use api::names::Name;
use api::system::PowerAction;
use api::units::Percent;
use futures_util::future::BoxFuture;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::watch;
use uuid::Uuid;

use self::boot_entry::Position;
use self::consent::{Candidate, choose};
use self::disk::{Disk, RealDisk, is_free};
use self::existing::Existing;
use self::medium::Source;
use self::perform::{WRITING_STEPS, Work};
use self::plan::Plan;
use self::protection::Protection;
use self::seed::Seed;
use crate::config::HostConfig;
use crate::host::InstallerApi;
use crate::host::blocks::{self, Block};
use crate::host::cmdline::Cmdline;
use crate::host::content::Content;
use crate::host::discover;
use crate::host::inventory;
use crate::host::power::Power;
use crate::host::{Roots, kernel_settings, probe, text};
use crate::network::address::Management;
use crate::report::chain;

/// The boot loader, in the image.
pub const LOADER: &str = "/usr/lib/limiquantix/systemd-bootx64.efi";
/// How long a seed's disk and the medium may take to appear, and how often it is looked for them.
const MEDIA_WAIT: Duration = Duration::from_secs(15);
const MEDIA_POLL: Duration = Duration::from_millis(500);
/// How long a seed with a disk selector waits for controllers to report their disks.
const DISKS_SETTLE: Duration = Duration::from_secs(10);
/// Longest UKI taken from a URL.
const UKI_LEN_MAX: u64 = 512 << 20;

/// What the installer works with.
#[derive(Debug, Clone)]
pub struct Environment {
    /// Where the kernel shows itself.
    pub roots: Roots,
    /// The version that runs, and is installed.
    pub version: String,
    /// What the boot loader said.
    pub cmdline: Cmdline,
    /// The boot loader's file.
    pub loader: PathBuf,
    /// The keys that sign the boot loader and the UKI.
    pub keys: Vec<boot_trust::pkcs7::Certificate>,
    /// For a downloaded UKI and the state partition's first content.
    pub scratch: PathBuf,
    /// Knows the host name that DHCP assigns.
    pub management: Option<Management>,
    /// Restarts when done.
    pub power: Power,
}

impl Environment {
    /// This machine.
    pub fn of_machine(management: Management) -> std::io::Result<Self> {
        let roots = Roots::default();
        Ok(Self {
            keys: crate::boot::trusted_keys()?,
            cmdline: Cmdline::of_kernel(&roots),
            roots,
            management: Some(management),
            version: crate::host::version(),
            loader: PathBuf::from(LOADER),
            scratch: PathBuf::from("/run/lqx/install"),
            power: Power::of_machine(),
        })
    }
}

/// The installer. Clones share it.
#[derive(Debug, Clone)]
pub struct Installer {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    environment: Environment,
    /// Where the UKI is, if only the network knows.
    published: OnceLock<String>,
    phase: watch::Sender<InstallPhase>,
    awaits_seed: AtomicBool,
    listing: Mutex<listing::Listing>,
    /// Held from `start`'s check to the end of the install: there is one at a time.
    running: Arc<Mutex<bool>>,
}

impl Installer {
    /// Waiting for an answer.
    pub fn new(environment: Environment) -> Self {
        Self {
            inner: Arc::new(Inner {
                environment,
                published: OnceLock::new(),
                phase: watch::Sender::new(InstallPhase::Waiting),
                awaits_seed: AtomicBool::new(true),
                listing: Mutex::default(),
                running: Arc::default(),
            }),
        }
    }

    /// Version, disks, phase.
    pub async fn status(&self) -> InstallStatus {
        let inner = self.inner.clone();
        let has_failed = matches!(*inner.phase.borrow(), InstallPhase::Failed { .. });
        let disks = spawn_blocking(move || {
            hostd_sys::lock(&inner.listing).get(&inner.environment.roots, has_failed)
        });
        let (disks, firmware_raid_disks) = disks.await.unwrap_or_default();
        InstallStatus {
            version: self.inner.environment.version.clone(),
            disks,
            firmware_raid_disks,
            phase: self.inner.phase.borrow().clone(),
            uefi: bootable::is_uefi(&self.inner.environment.roots),
            awaits_seed: self.inner.awaits_seed.load(Ordering::SeqCst),
        }
    }

    /// The phase, as it changes.
    pub fn watch(&self) -> watch::Receiver<InstallPhase> {
        self.inner.phase.subscribe()
    }

    /// Checks everything; then, unless it is a dry run, installs in the background and restarts the machine.
    /// An error means that nothing was written.
    pub async fn start(&self, request: InstallRequest) -> Result<(), ApiError> {
        self.start_from(request, Origin::Operator).await
    }

    async fn start_from(&self, request: InstallRequest, origin: Origin) -> Result<(), ApiError> {
        let claim = Claim::take(&self.inner.running)?;
        let dry_run = request.dry_run;
        if !dry_run {
            self.cancel_seed_search();
            self.inner
                .report(InstallStep::Check, 0, "checking medium and disk");
        }
        let checked = self.inner.clone().check(request, origin).await;
        let ready = match checked {
            Ok(ready) => ready,
            Err(error) => {
                if !dry_run {
                    self.inner.fail(InstallStep::Check, &error);
                }
                return Err(error);
            }
        };
        if dry_run {
            return Ok(());
        }
        let inner = self.inner.clone();
        spawn_blocking(move || {
            let _claim = claim;
            inner.install(ready, origin);
        });
        Ok(())
    }

    /// Installs from a seed and waits for completion. A finished install is booted instead,
    /// unless the seed's `erase` is its id.
    pub async fn unattended(&self, seed: Seed) -> Result<(), ApiError> {
        if let Some(kernel) = &seed.kernel {
            kernel_settings::set(&self.inner.environment.roots, &kernel.settings)
                .inspect_err(|error| self.fail(error))?;
        }
        let request = seed.into_request();
        if selector::is_selector(&request.disk) {
            // A disk that appears late could make the selector ambiguous.
            tokio::time::sleep(DISKS_SETTLE).await;
        }
        let until = tokio::time::Instant::now() + MEDIA_WAIT;
        loop {
            let slow = probe::unresponsive(&self.inner.environment.roots);
            match self.start_from(request.clone(), Origin::Seed).await {
                // Disk or medium: USB takes its time after power-on, and here nobody presses a key again.
                Err(error)
                    if error.code == ErrorCode::NotFound && tokio::time::Instant::now() < until =>
                {
                    tracing::info!(cause = %error.message, "waiting for the disk or medium");
                    tokio::time::sleep(MEDIA_POLL).await;
                }
                Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::Invalid) => {
                    if !self.await_slow_disk(slow).await {
                        return Err(error);
                    }
                }
                Err(error) if error.code == ErrorCode::ConsentRequired => {
                    let inner = self.inner.clone();
                    let disks = blocking(move || Ok(inner.candidates())).await?;
                    let existing = Existing::find(&request, &disks).ok_or(error)?;
                    return self.boot_existing(existing).await;
                }
                started => break started?,
            }
        }
        let mut phase = self.watch();
        let ended = phase
            .wait_for(|phase| matches!(phase, InstallPhase::Done | InstallPhase::Failed { .. }))
            .await;
        match ended.as_deref() {
            Ok(InstallPhase::Failed { error, .. }) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Whether the UKI that is to be installed is known to be on a medium, or at a URL that the boot loader gave.
    pub async fn has_source(&self) -> bool {
        let inner = self.inner.clone();
        let find = move || {
            let Environment { roots, version, .. } = &inner.environment;
            inner.uki().is_some() || medium::find(roots, version).is_ok()
        };
        spawn_blocking(find).await.unwrap_or(false)
    }

    /// It is at this URL: the machine was loaded over a network that says so.
    pub fn publish(&self, url: String) {
        // Only the first answer counts.
        let _ = self.inner.published.set(url);
    }

    /// Shows a failure that happened before an install could be started, for instance of the seed.
    pub fn fail(&self, error: &ApiError) {
        self.inner.fail(InstallStep::Check, error);
    }
}

impl InstallerApi for Installer {
    fn cancel_seed_search(&self) {
        self.inner.awaits_seed.store(false, Ordering::SeqCst);
    }

    fn status(&self) -> BoxFuture<'_, Result<InstallStatus, ApiError>> {
        Box::pin(async { Ok(Installer::status(self).await) })
    }

    fn start(&self, request: InstallRequest) -> BoxFuture<'_, Result<InstallStatus, ApiError>> {
        Box::pin(async {
            Installer::start(self, request).await?;
            Ok(Installer::status(self).await)
        })
    }
}

/// The source of an install request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Operator,
    Seed,
}

/// The right to install.
#[derive(Debug)]
struct Claim(Arc<Mutex<bool>>);

impl Claim {
    fn take(running: &Arc<Mutex<bool>>) -> Result<Self, ApiError> {
        let mut taken = running.lock().unwrap_or_else(PoisonError::into_inner);
        if *taken {
            return Err(ApiError::new(
                ErrorCode::WrongPhase,
                "an install is running",
                "`GET /install` shows its progress",
            ));
        }
        *taken = true;
        Ok(Self(running.clone()))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }
}

/// Everything that was checked.
struct Ready {
    plan: Plan,
    disk: RealDisk,
    source: Source,
    loader: Vec<u8>,
    protection: Protection,
}

impl Inner {
    async fn check(
        self: Arc<Self>,
        request: InstallRequest,
        origin: Origin,
    ) -> Result<Ready, ApiError> {
        // Consent first: it is quick, and the most likely mistake.
        let inner = self.clone();
        let early = request.clone();
        blocking(move || inner.target(&early, origin, &[]).map(drop)).await?;
        bootable::check_firmware(&self.environment)?;
        let downloaded = self.download().await?;
        blocking(move || self.ready(&request, origin, downloaded)).await
    }

    /// Where the UKI is, if not on a medium.
    fn uki(&self) -> Option<&String> {
        let told = self.environment.cmdline.uki.as_ref();
        told.or_else(|| self.published.get())
    }

    async fn download(&self) -> Result<Option<PathBuf>, ApiError> {
        let Some(url) = self.uki() else {
            return Ok(None);
        };
        let failed = |error: &dyn std::error::Error| {
            ApiError::new(
                ErrorCode::Unavailable,
                format!("could not download the UKI {url}: {}", chain(error)),
                "check `lqx.uki=` and the server",
            )
        };
        let path = self.environment.scratch.join("limiquantix.efi");
        std::fs::create_dir_all(&self.environment.scratch).map_err(|e| failed(&e))?;
        let mut file = std::fs::File::create(&path).map_err(|e| failed(&e))?;
        let sha256 = self.environment.cmdline.uki_sha256.as_deref();
        fetch::fetch(url, sha256, UKI_LEN_MAX, &mut file)
            .await
            .map_err(|e| failed(&e))?;
        Ok(Some(path))
    }

    fn ready(
        &self,
        request: &InstallRequest,
        origin: Origin,
        downloaded: Option<PathBuf>,
    ) -> Result<Ready, ApiError> {
        let source = self.source(downloaded)?;
        bootable::check_program(&self.environment, "system image", &source.bytes())?;
        let media: Vec<String> = source.disk.iter().cloned().collect();
        let block = self.target(request, origin, &media)?;
        let internal = |what: &str, error: &dyn std::error::Error| {
            ApiError::new(
                ErrorCode::Internal,
                format!("{what}: {}", chain(error)),
                "nothing was written",
            )
        };
        let loader = std::fs::read(&self.environment.loader)
            .map_err(|e| internal("could not read the boot loader from the image", &e))?;
        bootable::check_program(&self.environment, "boot loader", &loader)?;
        let id = Uuid::new_v4();
        let config = HostConfig {
            install: id,
            host: HostId::mint(),
            name: request
                .hostname
                .clone()
                .unwrap_or_else(|| self.default_name()),
            network: request.network.clone().unwrap_or_default(),
            join: request.join.clone(),
        };
        crate::network::address::validate(&config.network)?;
        let nics = crate::network::names::predict(&self.environment.roots.sys);
        crate::network::host::check_nics(&config.network, &nics)?;
        config.join.as_ref().map_or(Ok(()), crate::joining::check)?;
        let ids = [Uuid::new_v4(), Uuid::new_v4(), Uuid::new_v4()];
        let mut plan = Plan::new(block.len, block.sector, config, &source.version, ids)
            .map_err(|e| internal("could not lay out the disk", &e))?;
        plan.contribute_blank_disks = request.contribute_blank_disks;
        let protection = Protection::choose(&self.environment.roots);
        plan.encrypt_data = protection.covers_data(request.encrypt_data)?;
        let disk = RealDisk::open(&block.path, block.sector)
            .map_err(|e| internal("could not open the disk for writing", &e))?;
        if crate::host::read_at::ReadAt::len(&disk) != block.len {
            let error = std::io::Error::other("the disk size changed");
            return Err(internal("could not open the disk for writing", &error));
        }
        Ok(Ready {
            plan,
            disk,
            source,
            loader,
            protection,
        })
    }

    fn source(&self, downloaded: Option<PathBuf>) -> Result<Source, ApiError> {
        let hint = "boot from the installer medium, attach one, or set `lqx.uki=URL`";
        let wrong = |message: String| ApiError::new(ErrorCode::NotFound, message, hint);
        let version = &self.environment.version;
        let Some(path) = downloaded else {
            return medium::find(&self.environment.roots, version)
                .map_err(|e| wrong(e.to_string()));
        };
        let url = self.uki().map_or("", String::as_str);
        match Source::of_file(&path, url) {
            Ok(Some(source)) if source.version == *version => Ok(source),
            Ok(Some(source)) => Err(wrong(format!(
                "this is limiquantix {version}, but {url} is {}",
                source.version
            ))),
            Ok(None) => Err(wrong(format!("{url} is not a limiquantix UKI"))),
            Err(error) => Err(wrong(format!("could not read the downloaded UKI: {error}"))),
        }
    }

    /// The requested disk, if it may be overwritten.
    fn target(
        &self,
        request: &InstallRequest,
        origin: Origin,
        media: &[String],
    ) -> Result<Block, ApiError> {
        let mut media = media.to_vec();
        media.extend(discover::booted_disk(&self.environment.roots));
        let candidates = self.candidates();
        if origin == Origin::Seed
            && let Some(existing) = Existing::find(request, &candidates)
        {
            return Err(existing.refusal());
        }
        let chosen = choose(request, &candidates, &media).map_err(|it| ApiError::from(&it))?;
        // A hung disk usually ends by failing or vanishing, which says nothing about its content.
        let mut unread = probe::ever_unresponsive(&self.environment.roots);
        for disk in &candidates {
            if !matches!(disk.content, Content::Unreadable(_)) {
                unread.retain(|label| *label != probe::label(&disk.block));
            }
        }
        if origin == Origin::Seed
            && chosen.block.serial != request.disk.trim()
            && let Some(disk) = unread.first()
        {
            return Err(ApiError::new(
                ErrorCode::Invalid,
                format!("{disk} does not respond, and may hold a finished install"),
                "remove that disk and reboot, or give `disk` as a serial number",
            ));
        }
        let mut volumes = probe::possible_media(&self.environment.roots).into_iter();
        let name = &chosen.block.name;
        if origin == Origin::Seed
            && volumes.any(|it| probe::disk_name(&it) == name && seed::is_on(&it))
        {
            let (message, hint) = (
                format!("{name} holds the seed"),
                "check that the intended disk is listed",
            );
            return Err(ApiError::new(ErrorCode::InUse, message, hint));
        }
        Ok(chosen.block.clone())
    }

    fn candidates(&self) -> Vec<Candidate> {
        let mut disks = blocks::all(&self.environment.roots);
        disks.retain(Block::is_disk);
        let contents = Content::of_each(&disks);
        let candidate = |(mut block, content): (Block, Content)| {
            // Even opening an unresponsive disk can block.
            if !matches!(content, Content::Unreadable(_))
                && let Err(error) = is_free(&block.path)
            {
                block.used_by.get_or_insert(error.to_string());
            }
            Candidate { block, content }
        };
        disks.into_iter().zip(contents).map(candidate).collect()
    }

    /// The name from DHCP, or else `lqx-` and the last six digits of the first NIC's MAC address.
    fn default_name(&self) -> Name {
        let management = self.environment.management.as_ref();
        if let Some(name) = management.and_then(|it| it.state().hostname?.parse().ok()) {
            return name;
        }
        let nics = inventory::nics(&self.environment.roots);
        let mac = nics
            .first()
            .map(|nic| nic.mac.replace(':', ""))
            .unwrap_or_default();
        let end = mac
            .get(6..)
            .filter(|end| !end.is_empty())
            .map(str::to_owned);
        let end = end.unwrap_or_else(|| {
            let boot = text(self.environment.roots.proc.join("sys/kernel/random/uuid"));
            boot.get(..6).unwrap_or("host").to_owned()
        });
        let fallback = || "lqx-host".parse();

        format!("lqx-{end}")
            .parse()
            .or_else(|_| fallback())
            .expect("`lqx-host` is a name")
    }

    fn install(&self, ready: Ready, origin: Origin) {
        let Ready {
            plan,
            disk,
            source,
            loader,
            protection,
        } = ready;
        tracing::info!(disk = %disk.path().display(), from = %source.place, version = %source.version, install = %plan.table.disk, "installing");
        let uki = source.bytes();
        let mut work = Work {
            plan: &plan,
            disk: &disk,
            uki: &uki,
            loader: &loader,
            scratch: &self.environment.scratch,
            uki_sha256: None,
        };
        for step in WRITING_STEPS {
            self.report(step, 0, words(step));
            let done = match (step, &protection) {
                (InstallStep::Configure, Protection::Encrypted(key)) => {
                    work.configure_encrypted(&self.environment.roots, key)
                }
                _ => work.step(step, &mut |percent| self.report(step, percent, words(step))),
            };
            if let Err(error) = done {
                let error = ApiError::new(
                    ErrorCode::Internal,
                    format!("{}: {}", words(step), chain(&error)),
                    "the disk is not bootable; check the log and retry the install",
                );
                self.fail(step, &error);
                return;
            }
        }
        // The firmware may still hold the choice of an earlier installation.
        if let Err(error) = kernel_settings::set_vmware_tools(&self.environment.roots, true) {
            tracing::warn!(%error, "could not enable the support for VMware Tools");
        }
        let detail = match boot_entry::select(&self.environment.roots, &plan.table, Position::First)
        {
            Ok(()) => words(InstallStep::Reboot),
            // The disk remains bootable through the fallback loader.
            Err(error) => {
                tracing::warn!(%error, "could not write the UEFI boot entry");
                "could not write the UEFI boot entry; select the disk in the firmware's boot menu"
            }
        };
        tracing::info!(install = %plan.table.disk, "installed");
        match protection.notice(plan.encrypt_data) {
            None => self.report(InstallStep::Reboot, 0, detail),
            Some(notice) if origin == Origin::Seed => {
                self.report(InstallStep::Reboot, 0, &format!("{detail}\n\n{notice}"));
                std::thread::sleep(protection::NOTICE_TIME);
            }
            // The console requests the reboot after the operator has read the notice.
            Some(notice) => {
                let detail = if detail == words(InstallStep::Reboot) {
                    "installed"
                } else {
                    detail
                };
                let text = format!("{detail}\n\n{notice}\n\nPress Enter to reboot.");
                return self.report(InstallStep::Reboot, 0, &text);
            }
        }
        if let Err(error) = self.environment.power.ask(PowerAction::Reboot) {
            let error = ApiError::new(
                ErrorCode::Internal,
                format!("the system is installed, but {}", chain(&error)),
                "reboot the machine manually",
            );
            self.fail(InstallStep::Reboot, &error);
            return;
        }
        self.phase.send_replace(InstallPhase::Done);
    }

    fn report(&self, step: InstallStep, percent: u8, detail: &str) {
        let (from, to) = share(step);
        let done = u32::from(from) + u32::from(to - from) * u32::from(percent.min(100)) / 100;
        let phase = InstallPhase::Running {
            step,
            progress: Percent(u8::try_from(done).unwrap_or(100)),
            detail: detail.to_owned(),
        };
        self.phase.send_if_modified(|now| {
            let changed = *now != phase;
            *now = phase;
            changed
        });
    }

    fn fail(&self, step: InstallStep, error: &ApiError) {
        tracing::error!(?step, error = %error.message, hint = %error.hint, "the install failed");
        self.phase.send_replace(InstallPhase::Failed {
            step,
            error: error.clone(),
        });
    }
}

/// Which part of the whole a step is, in percent: by how long they take with a UKI of some 80 MB.
fn share(step: InstallStep) -> (u8, u8) {
    match step {
        InstallStep::Check => (0, 5),
        InstallStep::Partition => (5, 8),
        InstallStep::Format => (8, 20),
        InstallStep::Copy => (20, 60),
        InstallStep::Verify => (60, 90),
        InstallStep::Configure => (90, 96),
        InstallStep::Activate => (96, 99),
        InstallStep::Reboot => (99, 100),
    }
}

fn words(step: InstallStep) -> &'static str {
    match step {
        InstallStep::Check => "checking medium and disk",
        InstallStep::Partition => "writing the partition table",
        InstallStep::Format => "creating file systems",
        InstallStep::Copy => "copying the system",
        InstallStep::Verify => "verifying the copy",
        InstallStep::Configure => "writing the host settings",
        InstallStep::Activate => "installing the boot loader",
        InstallStep::Reboot => "rebooting",
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    spawn_blocking(work).await.unwrap_or_else(|error| {
        Err(ApiError::new(
            ErrorCode::Internal,
            format!("the check ended unexpectedly: {error}"),
            "see the log",
        ))
    })
}

#[cfg(test)]
mod tests;
