//! The simulated hardware and NFS server of a development host.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use api::hosts::{HostUpdate, Inventory, NicInfo};
use api::ids::HostId;
use api::system::{LogLine, Mode, NetworkSettings, PowerAction, System};
use api::units::Mib;
use api::vms::CpuModel;
use api::{ApiError, ErrorCode};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use hostd::config::{ConfigError, HostConfig};
use hostd::daemon::DaemonConfig;
use hostd::host::SystemApi;
use hostd::host::logs::Ring;
use hostd::host::power::Power;
use hostd::host::system::Machine;
use hostd::storage::driver::{Ownership, PoolDriver};
use hostd::storage::mounts::Mounts;
use hostd::storage::replicated::{CephEngine, Engine};
use hostd::storage::shared::{PoolError, PoolPlan};
use hostd_fake::{FakeMounts, simulated_disks};
use hostd_state::Fault;
use hostd_state::records::cpu::{CpuProfile, HostCpu};
use hostd_sys::Upload;
use tokio_util::sync::CancellationToken;

use crate::boot::{IMAGE_LEN_MAX, SimulatedBoot, describe};
use crate::datastores::SimulatedDatastore;
use crate::file_disks::FileDisks;

pub(crate) const MEMORY: Mib = Mib(64 * 1024);
const VERSION_FILE: &str = "simulated-version";

/// The version that the host reports after booting: that of its last simulated update.
pub(crate) fn installed_version(state: &Path) -> io::Result<String> {
    match fs::read_to_string(state.join(VERSION_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(env!("CARGO_PKG_VERSION").to_owned())
        }
        other => other,
    }
}

pub(crate) fn inventory() -> Inventory {
    Inventory {
        product: "Simulated host (hostd-dev)".to_owned(),
        cpu_model: "Simulated CPU".to_owned(),
        cpus: 16,
        memory: MEMORY,
        // Placement skips hosts without KVM.
        kvm: true,
        cpu_models: CpuModel::ALL.to_vec(),
        nics: vec![NicInfo {
            name: "eth0".to_owned(),
            mac: "02:00:00:00:00:01".to_owned(),
            carrier: true,
            addresses: vec!["127.0.0.1/8".to_owned()],
        }],
        ..Inventory::default()
    }
}

/// A CPU whose only features are nested virtualization and VMware Tools.
pub(crate) fn cpu() -> HostCpu {
    let vmx = api::hosts::CpuWord {
        leaf: 1,
        subleaf: 0,
        register: api::hosts::CpuRegister::Ecx,
        bits: 1 << 5,
    };
    HostCpu {
        profile: CpuProfile {
            vendor: "Simulated".to_owned(),
            features: Vec::new(),
            arch_capabilities: 0,
            physical_bits: 46,
            tsc_khz: 2_000_000,
            nested_features: vec![vmx],
        },
        tsc_scaling: true,
        vmware_tools: true,
        models: Vec::new(),
    }
}

/// Adds shared LUNs, replicated pools and real Ceph to [`FakeMounts`]. The first path is the
/// directory of the pools, and the second that of the host.
#[derive(Debug)]
pub(crate) struct SimulatedNfs(pub(crate) PathBuf, pub(crate) PathBuf);

impl SimulatedNfs {
    fn fake(&self) -> FakeMounts {
        FakeMounts::new(self.0.clone())
    }
}

impl Mounts for SimulatedNfs {
    fn mount(&self, host: HostId, plan: &PoolPlan, target: &Path) -> Result<(), PoolError> {
        self.fake().mount(host, plan, target)
    }

    fn mount_backup_target(
        &self,
        host: HostId,
        server: &str,
        export: &str,
        target: &Path,
    ) -> Result<(), PoolError> {
        self.fake()
            .mount_backup_target(host, server, export, target)
    }

    fn unmount(&self, target: &Path) -> io::Result<()> {
        self.fake().unmount(target)
    }

    fn driver(
        &self,
        host: HostId,
        plan: &PoolPlan,
        owner: std::sync::Arc<dyn Ownership>,
    ) -> Option<std::sync::Arc<dyn PoolDriver>> {
        let is_ceph = matches!(plan.kind, api::pools::PoolKind::CephRbd(_));
        if is_ceph && self.0.with_file_name("real-ceph").exists() {
            return hostd::storage::driver::for_pool(host, plan, owner);
        }
        if let api::pools::PoolKind::SharedLun(settings) = &plan.kind {
            let directories = (self.0.as_path(), self.1.join("data"));
            let driver = SimulatedDatastore::new(host, directories, settings, owner)?;
            return Some(std::sync::Arc::new(driver));
        }
        self.fake().driver(host, plan, owner)
    }

    fn replication_engine(&self) -> std::sync::Arc<dyn Engine> {
        match FileDisks::of(&self.1) {
            Some(disks) => std::sync::Arc::new(CephEngine::new(Box::new(disks))),
            None => std::sync::Arc::new(crate::replicated::SimulatedEngine),
        }
    }

    fn check_folder_support(&self) -> Result<(), Fault> {
        self.fake().check_folder_support()
    }
}

/// A machine whose power switch affects only this host's daemon.
pub(crate) struct SimulatedSystem {
    machine: Machine,
    address: SocketAddr,
    version_file: PathBuf,
    exports: PathBuf,
    booted: Instant,
    reboot: CancellationToken,
    power_off: CancellationToken,
}

impl SimulatedSystem {
    pub(crate) fn new(
        config: &DaemonConfig,
        address: SocketAddr,
        exports: PathBuf,
        logs: Ring,
        power_off: CancellationToken,
    ) -> Result<Self, ConfigError> {
        let machine = Machine {
            roots: config.roots.clone(),
            version: config.version.clone(),
            mode: Mode::Run,
            hostname: Some(HostConfig::read(&config.state)?.name),
            state: Some(config.state.clone()),
            updates: None,
            management: None,
            logs,
            power: Power::Pretend,
        };
        Ok(Self {
            machine,
            address,
            version_file: config.state.join(VERSION_FILE),
            exports,
            booted: Instant::now(),
            reboot: config.shutdown.clone(),
            power_off,
        })
    }
}

impl SystemApi for SimulatedSystem {
    /// A simulated host has no partition of its own, and the workstation's may be nearly full.
    fn data_reserve_percent(&self) -> u64 {
        0
    }

    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>> {
        Box::pin(async {
            Ok(System {
                kernel: "simulated".to_owned(),
                uptime_seconds: self.booted.elapsed().as_secs(),
                addresses: vec![format!("https://{}", self.address)],
                memory_total: MEMORY,
                ..self.machine.system().await?
            })
        })
    }

    fn test_guest(&self) -> io::Result<hostd::host::TestGuestFiles> {
        Ok(crate::test_guest::files())
    }

    fn start_reader(
        &self,
        disks: Vec<hostd::host::ReaderDisk>,
    ) -> io::Result<Box<dyn hostd::host::ReaderVm>> {
        if (self.exports.with_file_name(crate::disk_reader::MARKER)).exists() {
            return Ok(Box::new(crate::disk_reader::DiskReader::new(disks)));
        }
        let directory = self.exports.with_file_name("simulated-files");
        let reader = crate::backup_files::SimulatedReader::start(&directory)?;
        Ok(Box::new(reader))
    }

    fn disks(&self) -> Vec<api::pools::HostDisk> {
        let host = self.version_file.ancestors().nth(2);
        let files = host.and_then(FileDisks::of);
        files.map_or_else(simulated_disks, |it| it.list())
    }

    fn bmc(&self) -> Option<Box<dyn hostd::host::bmc::Bmc>> {
        let host = self.version_file.ancestors().nth(2)?;
        let faults = host.join(crate::bmc::FAULTS);
        Some(Box::new(crate::bmc::SimulatedBmc(faults)))
    }

    fn memory_tier(&self) -> Option<Box<dyn hostd::host::memory_tier::TierBackend>> {
        Some(Box::new(crate::memory_tier::SimulatedTier(self.disks())))
    }

    fn luns(
        &self,
        _: HostId,
        settings: &api::pools::SharedLun,
    ) -> Result<Vec<api::pools::VisibleLun>, ApiError> {
        Ok(crate::datastores::scan(&self.exports, settings))
    }

    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            // Lets the response reach the client first.
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            match action {
                PowerAction::Reboot => self.reboot.cancel(),
                PowerAction::PowerOff => self.power_off.cancel(),
            }
            Ok(())
        })
    }

    fn update(&self, mut upload: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>> {
        Box::pin(async move {
            let failed = |error: io::Error| {
                ApiError::new(ErrorCode::Internal, error.to_string(), "try again")
            };
            let mut image = Vec::new();
            while image.len() <= IMAGE_LEN_MAX
                && let Some(bytes) = upload.try_next().await.map_err(failed)?
            {
                image.extend(bytes);
            }
            let next = describe(&image)?.version;
            SimulatedBoot::new(
                &self.machine.version,
                &self.version_file,
                self.reboot.clone(),
            )
            .stage(&next, &image)
            .map_err(failed)?;
            Ok(HostUpdate {
                running: self.machine.version.clone(),
                next,
            })
        })
    }

    fn boot(&self) -> Option<std::sync::Arc<dyn hostd::boot::BootApi>> {
        let boot = SimulatedBoot::new(
            &self.machine.version,
            &self.version_file,
            self.reboot.clone(),
        );
        Some(std::sync::Arc::new(boot))
    }

    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        self.machine.network_get()
    }

    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        // The settings are validated and stored, but change no device.
        self.machine.network_set(settings)
    }

    fn logs(&self, since: Option<u64>) -> Vec<LogLine> {
        self.machine.logs(since)
    }
}

pub(crate) fn unsupported(action: &str) -> ApiError {
    ApiError::new(
        ErrorCode::Invalid,
        format!("a simulated host cannot {action}"),
        "use `make run` to start a real appliance",
    )
}
