//! This machine as the API sees it: `GET /system`, power, addresses, log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::condition::Condition;
use api::error::ErrorCode;
use api::hosts::HostUpdate;
use api::names::Name;
use api::system::{LogLine, Mode, NetworkSettings, PowerAction, System, VmCount};
use api::units::{Mib, Millis};
use api::{ApiError, FaultCode};
use futures_util::future::BoxFuture;
use hostd_sys::Upload;
use hostd_sys::tasks::spawn;

use super::logs::Ring;
use super::power::Power;
use super::receiving::Updates;
use super::trust::Trust;
use super::{Roots, inventory, programs, text, time};
use crate::config::HostConfig;
use crate::host::SystemApi;
use crate::network::address::{self, Management};
use crate::report::chain;

/// How long a reply may take to get out before the machine goes down.
const REPLY_TIME: Duration = Duration::from_millis(500);
/// Lines given at once when all are asked for; the ring's capacity bounds it first.
const LINES_MAX: usize = 100_000;

/// Implements [`SystemApi`] on the real machine.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Where the kernel shows itself.
    pub roots: Roots,
    /// The version that runs.
    pub version: String,
    /// Install or run.
    pub mode: Mode,
    /// The host's name, when it has one.
    pub hostname: Option<Name>,
    /// Where `host.toml` lies; `None` in install mode, where settings live until the restart.
    pub state: Option<PathBuf>,
    /// Where other versions go; `None` where this one was not started from a disk.
    pub updates: Option<Updates>,
    /// The management address; `None` where nobody manages one (tests, development).
    pub management: Option<Management>,
    /// The log.
    pub logs: Ring,
    /// The power switch.
    pub power: Power,
}

impl Machine {
    fn look(&self) -> System {
        let trust = Trust::of_machine(&self.roots);
        let state = self.management.as_ref().map(Management::state);
        let network = self.management.as_ref().map(Management::conditions);
        let mut conditions = network.unwrap_or_default();
        if super::is_appliance() {
            conditions.extend(hardware_conditions(&self.roots, Millis::now()));
        }
        System {
            version: self.version.clone(),
            mode: self.mode,
            host: None,
            hostname: self.hostname.clone(),
            kernel: text(self.roots.proc.join("sys/kernel/osrelease")),
            uptime_seconds: time::uptime_seconds(&self.roots),
            fingerprint: None,
            addresses: state.and_then(|s| s.url()).into_iter().collect(),
            revision: 0,
            memory_promised: Mib(0),
            memory_total: inventory::memory(&self.roots),
            vms: VmCount::default(),
            secure_boot: trust.secure_boot,
            tpm: trust.tpm,
            witness: false,
            product: inventory::product(&self.roots),
            serial: inventory::serial(&self.roots),
            hosts: 0,
            leader: None,
            conditions,
        }
    }

    fn keep(&self, settings: &NetworkSettings) -> Result<(), ApiError> {
        let Some(folder) = &self.state else {
            return Ok(());
        };
        let failed = |error: &dyn std::error::Error| {
            ApiError::new(
                ErrorCode::Internal,
                format!("could not save the settings: {}", chain(error)),
                "nothing was changed; see the log",
            )
        };
        let change = |config: &mut HostConfig| config.network.clone_from(settings);
        HostConfig::change(folder, change).map_err(|e| failed(&e))
    }
}

fn hardware_conditions(roots: &Roots, now: Millis) -> Vec<Condition> {
    let mut found = Vec::from_iter(super::drivers::missing(roots));
    let mut add = |code: FaultCode, cause: &str, next: &str| {
        found.push(Condition {
            code,
            cause: cause.to_owned(),
            since: now,
            next: next.to_owned(),
            reason: None,
        });
    };
    if !inventory::kvm(roots) {
        let next = "enable Intel VT-x or AMD-V (SVM) in the firmware settings";
        add(
            FaultCode::NoVirtualization,
            "virtualization is unavailable",
            next,
        );
    }
    if now < hostd_state::records::clock::EARLIEST {
        let next = "set NTP servers with `lqx host options`, or the date in the firmware";
        add(FaultCode::ClockWrong, "the clock is years behind", next);
    }
    let disks = super::probe::unresponsive(roots);
    if !disks.is_empty() {
        let cause = format!("no answer from disk {}", disks.join(", "));
        add(
            FaultCode::DiskUnresponsive,
            &cause,
            "replace or remove the disk",
        );
    }
    found
}

impl SystemApi for Machine {
    fn bmc(&self) -> Option<Box<dyn super::bmc::Bmc>> {
        super::bmc::find(&self.roots)
    }

    fn test_guest(&self) -> std::io::Result<super::TestGuestFiles> {
        let updates = self.updates.as_ref().ok_or(std::io::ErrorKind::NotFound)?;
        Ok(super::TestGuestFiles {
            kernel: updates.boot.kernel()?,
            initrd: std::fs::read(programs::root().join("usr/lib/limiquantix/test-guest.initrd"))?,
            loader: std::fs::read(crate::install::LOADER)?,
        })
    }

    fn start_reader(
        &self,
        disks: Vec<super::ReaderDisk>,
    ) -> std::io::Result<Box<dyn super::ReaderVm>> {
        use lqx_agent::reader::protocol;
        let updates = self.updates.as_ref().ok_or(std::io::ErrorKind::NotFound)?;
        let guest = hostd_vms::reader::ReaderGuest {
            kernel: updates.boot.kernel()?,
            initrd: std::fs::File::open(programs::root().join(protocol::INITRD))?,
            cmdline: protocol::CMDLINE,
            memory_mib: protocol::MEMORY_MIB.into(),
            programs: (
                std::fs::File::open(protocol::ENGINES)?,
                protocol::ENGINES_SERIAL,
            ),
            serial_prefix: protocol::DISK_SERIAL_PREFIX,
            port: protocol::PORT,
        };
        hostd_vms::reader::start(hostd_vms::launch::LaunchConfig::appliance(), guest, disks)
    }

    fn guest_tools(&self) -> std::io::Result<Vec<u8>> {
        std::fs::read(programs::root().join("usr/lib/limiquantix/guest-tools.iso.gz"))
    }

    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>> {
        Box::pin(async { Ok(self.look()) })
    }

    fn disks(&self) -> Vec<api::pools::HostDisk> {
        let disks = crate::storage::driver::disks::list(&self.roots);
        let blocks: Vec<_> = disks.iter().map(|it| it.block.clone()).collect();
        std::iter::zip(disks, super::content::Content::of_each(&blocks))
            .map(|(it, content)| api::pools::HostDisk {
                disk: inventory::disk(&it.block, &content),
                id: it.id,
                unusable: it.unusable,
            })
            .collect()
    }

    fn memory_tier(&self) -> Option<Box<dyn super::memory_tier::TierBackend>> {
        if !hostd_sys::engines::is_bundled() {
            return None;
        }
        Some(Box::new(super::memory_tier::Swap::of_appliance()))
    }

    fn luns(
        &self,
        host: api::ids::HostId,
        settings: &api::pools::SharedLun,
    ) -> Result<Vec<api::pools::VisibleLun>, ApiError> {
        super::luns::scan(host, settings)
    }

    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let power = self.power;
            spawn(async move {
                tokio::time::sleep(REPLY_TIME).await;
                if let Err(error) = power.ask(action) {
                    tracing::error!(error = chain(&error), "could not shut down the host");
                }
            });
            Ok(())
        })
    }

    fn update(&self, file: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>> {
        Box::pin(async move {
            let updates = self.updates.as_ref().ok_or_else(|| {
                ApiError::new(
                    ErrorCode::NotInstalled,
                    "this machine is not installed",
                    "install it with the new version",
                )
            })?;
            updates.take(&self.version, file).await
        })
    }

    fn management(&self) -> Option<&Management> {
        self.management.as_ref()
    }

    fn boot(&self) -> Option<Arc<dyn crate::boot::BootApi>> {
        Some(self.updates.as_ref()?.boot.clone())
    }

    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        Box::pin(async {
            let settings = self.management.as_ref().map(Management::settings);
            let stored = || Some(HostConfig::read(self.state.as_ref()?).ok()?.network);
            Ok(settings.or_else(stored).unwrap_or_default())
        })
    }

    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        Box::pin(async move {
            address::validate(&settings)?;
            self.keep(&settings)?;
            if let Some(management) = &self.management {
                management.set(settings.clone())?;
            }
            Ok(settings)
        })
    }

    fn logs(&self, since: Option<u64>) -> Vec<LogLine> {
        self.logs.since(since.unwrap_or(0), LINES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use api::ids::HostId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_host_without_kvm_or_with_a_reset_clock_is_not_healthy() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        let codes = |now| {
            Vec::from_iter(
                hardware_conditions(&roots, now)
                    .into_iter()
                    .map(|it| it.code),
            )
        };
        assert_eq!(
            codes(Millis(0)),
            [FaultCode::NoVirtualization, FaultCode::ClockWrong]
        );
        std::fs::create_dir_all(&roots.dev).unwrap();
        std::fs::write(roots.dev.join("kvm"), "").unwrap();
        assert!(codes(hostd_state::records::clock::EARLIEST).is_empty());
    }

    #[tokio::test]
    async fn network_settings_are_checked_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let config = HostConfig {
            install: Uuid::from_u128(1),
            host: HostId(Uuid::from_u128(2)),
            name: "lqx-1".parse().unwrap(),
            network: NetworkSettings::default(),
            join: None,
        };
        config.write(folder.path()).unwrap();
        let machine = Machine {
            roots: Roots::default(),
            version: "1".into(),
            mode: Mode::Run,
            hostname: None,
            state: Some(folder.path().to_owned()),
            updates: None,
            management: None,
            logs: Ring::new(10),
            power: Power::Pretend,
        };
        let mut settings = NetworkSettings {
            nic: Some("no/such".into()),
            ..NetworkSettings::default()
        };
        assert!(machine.network_set(settings.clone()).await.is_err());
        assert_eq!(HostConfig::read(folder.path()).unwrap(), config);
        settings.nic = Some("enp1s0".into());
        machine.network_set(settings.clone()).await.unwrap();
        assert_eq!(HostConfig::read(folder.path()).unwrap().network, settings);
        assert!(machine.system().await.unwrap().memory_total > Mib(0));
    }
}
