//! One development host. Each boot has its own runtime, so no task outlives the host.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use anyhow::{Context as _, Result, bail, ensure};
use api::client::Fingerprint;
use api::ids::{HostId, VmId};
use api::joining::Invitation;
use api::system::NetworkSettings;
use api::users::Secret;
use hostd::config::{self, HostConfig};
use hostd::daemon::{Backends, Daemon, DaemonConfig, Listeners};
use hostd::host::Roots;
use hostd::host::logs::Ring;
use hostd::http::Context;
use hostd::network::address::{Ipv4Net, ManagementState, Phase};
use hostd::storage::point_in_time::FirmwareState;
use hostd::vms::Launcher as _;
use hostd_fake::{FakeLauncher, FakeLinks, OpenConverter};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{Dispatch, dispatcher};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use uuid::Uuid;

use crate::clock::Clock;
use crate::consoles::SimulatedVms;
use crate::simulated::{self, SimulatedNfs, SimulatedSystem};
use crate::{Timers, counters};

/// A host whose directory has this file reports no KVM.
pub(crate) const NO_KVM: &str = "no-kvm";
/// A host whose directory has this file never ends its trial, so the cluster keeps its level.
pub const ON_TRIAL: &str = "on-trial";
const LOG_LINES: usize = 10_000;
/// Unoptimised futures need more than the default stack.
const STACK_BYTES: usize = 16 << 20;

/// A host on its own thread. Dropping it stops the host.
pub struct DevHost {
    /// The host's directory name and initial host name.
    pub name: String,
    /// The API's address, which stays the same across restarts.
    pub address: SocketAddr,
    /// The API's fingerprint at start-up. Joining a cluster replaces it with the cluster's.
    pub fingerprint: Fingerprint,
    root: PathBuf,
    clock: Clock,
    status: watch::Receiver<Status>,
    power_off: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

enum Status {
    Off,
    Running(Running),
    Failed(String),
}

#[derive(Clone)]
struct Running {
    context: Arc<Context>,
    boot: Boot,
    fingerprint: Fingerprint,
}

/// What outlives a daemon, but not a reboot.
#[derive(Clone)]
struct Boot {
    id: Uuid,
    launcher: FakeLauncher,
}

impl Status {
    fn running(&self) -> Result<Running> {
        match self {
            Self::Running(running) => Ok(running.clone()),
            Self::Off => bail!("the host is not running"),
            Self::Failed(cause) => bail!("the host failed: {cause}"),
        }
    }
}

impl DevHost {
    /// Starts the host in `root/name`. A new host joins `join`, or else waits for `lqx setup`.
    pub async fn start(root: &Path, name: &str, join: Option<Invitation>) -> Result<Self> {
        Self::start_in(None, root, name, join).await
    }

    async fn start_in(
        boot: Option<Boot>,
        root: &Path,
        name: &str,
        join: Option<Invitation>,
    ) -> Result<Self> {
        // Fails only if a provider is already installed.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let root = std::path::absolute(root)?;
        let dir = root.join(name);
        let state = dir.join("state");
        crate::create_private_dir(&state)?;
        if !state.join(config::FILE).exists() {
            let settings = HostConfig {
                install: Uuid::new_v4(),
                host: HostId::mint(),
                name: name.parse()?,
                network: NetworkSettings::default(),
                join,
            };
            settings.write(&state)?;
        }
        let power_off = CancellationToken::new();
        let (report, mut status) = watch::channel(Status::Off);
        let clock = Clock::open(&dir);
        let runner = Runner {
            clock: clock.clone(),
            timers: Timers::load(&root)?,
            api: listen(&dir.join("api-port"))?,
            peers: listen(&dir.join("peer-port"))?,
            exports: root.join("exports"),
            dir,
            power_off: power_off.clone(),
            report,
        };
        let address = runner.api.local_addr()?;
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || runner.run(boot))?;
        let running = status
            .wait_for(|status| !matches!(status, Status::Off))
            .await?
            .running()?;
        Ok(Self {
            name: name.to_owned(),
            address,
            fingerprint: running.fingerprint,
            root,
            clock,
            status,
            power_off,
            thread: Some(thread),
        })
    }

    /// The verification code that the console shows while the host waits for approval.
    pub fn join_code(&self) -> Result<Option<String>> {
        let context = self.status.borrow().running()?.context;
        Ok(context.services()?.joining.status().code)
    }

    /// The token for `lqx setup`, or `None` once an administrator exists. Fails without quorum.
    pub async fn setup_token(&self) -> Result<Option<Secret>> {
        let context = self.status.borrow().running()?.context;
        let cluster = context.cluster()?;
        cluster.linearizable().await?;
        if cluster.read(hostd_state::State::setup_done) {
            return Ok(None);
        }
        let token = context.auth.setup_token.show();
        ensure!(token.is_some(), "the host has no setup token");
        Ok(token.map(Secret))
    }

    /// The simulated VM launcher of the current boot, for injecting guest events and failures.
    pub fn launcher(&self) -> Result<FakeLauncher> {
        Ok(self.status.borrow().running()?.boot.launcher)
    }

    /// Sets this host's wall clock to the real time plus `seconds`, also for later boots. Monotonic
    /// clocks and the times of files are not affected.
    pub fn shift_clock(&self, seconds: i64) -> Result<()> {
        Ok(self.clock.shift(seconds)?)
    }

    /// The host that does the leader's work outside Raft, as far as this host knows.
    pub fn coordinator(&self) -> Result<Option<HostId>> {
        let context = self.status.borrow().running()?.context;
        Ok(context.cluster()?.coordinator())
    }

    /// The service that opens points in time of this host's VMs.
    pub fn points_in_time(&self) -> Result<Arc<hostd::protection::points_in_time::PointsInTime>> {
        let context = self.status.borrow().running()?.context;
        Ok(context.services()?.points_in_time.clone())
    }

    /// The VMs in which users browse backups on this host.
    pub fn file_readers(&self) -> Result<Arc<hostd::protection::readers::FileReaders>> {
        let context = self.status.borrow().running()?.context;
        Ok(context.services()?.file_readers.clone())
    }

    /// The decrypted UEFI variables and TPM state of a VM on this host.
    pub async fn firmware(&self, vm: VmId) -> Result<FirmwareState> {
        let request = hostd::protection::points_in_time::Request {
            vm,
            quiesce: false,
            consumer: "firmware".to_owned(),
            since: None,
        };
        let point = self.points_in_time()?.open(request).await?;
        Ok(point.firmware.clone())
    }

    /// This host's client for the peer ports of the other hosts.
    pub fn peers(&self) -> Result<Arc<dyn hostd::peers::OtherHosts>> {
        let context = self.status.borrow().running()?.context;
        Ok(context.services()?.others.clone())
    }

    /// Reads this host's copy of the cluster state.
    pub fn read_state<T>(&self, read: impl FnOnce(&hostd_state::State) -> T) -> Result<T> {
        let context = self.status.borrow().running()?.context;
        Ok(context.cluster()?.read(read))
    }

    /// Whether the cluster state has recorded the host's current boot.
    pub fn has_reported_boot(&self) -> Result<bool> {
        let boot = Some(self.status.borrow().running()?.boot.id.to_string());
        self.read_state(|state| state.hosts().any(|host| host.boot_id == boot))
    }

    /// Stops the host and ends its VMs, which releases their file locks as an NFS server would.
    /// Unlike a real power cut, this loses no cached writes.
    pub async fn cut_power(&mut self) -> Result<()> {
        let launcher = self.launcher()?;
        self.stop();
        for process in launcher.list() {
            launcher.kill(process.vm);
            let forgotten = launcher.forget(process.vm).await;
            ensure!(forgotten.is_ok(), "{forgotten:?}");
        }
        Ok(())
    }

    /// Stops the host without evacuating its VMs. Blocks until its ports are closed.
    pub fn stop(&mut self) {
        self.power_off.cancel();
        if let Some(thread) = self.thread.take() {
            // A panic has already been printed.
            let _ = thread.join();
        }
    }

    /// Stops the host if it is running, and boots it again.
    pub async fn restart(&mut self) -> Result<()> {
        self.stop();
        *self = Self::start(&self.root, &self.name, None).await?;
        Ok(())
    }

    /// Restarts only the daemon. The simulated VMs keep running, and the new daemon adopts them.
    pub async fn restart_daemon(&mut self) -> Result<()> {
        let boot = self.status.borrow().running()?.boot;
        self.stop();
        *self = Self::start_in(Some(boot), &self.root, &self.name, None).await?;
        Ok(())
    }
}

impl Drop for DevHost {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Binds the loopback port recorded in `file`, choosing a free one on first use. The port stays
/// reserved while the host is stopped.
fn listen(file: &Path) -> Result<TcpListener> {
    let port = match file.exists() {
        true => fs::read_to_string(file)?
            .trim()
            .parse()
            .with_context(|| format!("invalid port in {}", file.display()))?,
        false => 0,
    };
    let listener = hostd_testing::ports::reserve(port)
        .and_then(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
        .with_context(|| format!("binding port {port}, recorded in {}", file.display()))?;
    listener.set_nonblocking(true)?;
    fs::write(file, listener.local_addr()?.port().to_string())?;
    Ok(listener)
}

/// Restarts the daemon until the host is powered off, as init does on the appliance.
struct Runner {
    clock: Clock,
    timers: Timers,
    dir: PathBuf,
    exports: PathBuf,
    api: TcpListener,
    peers: TcpListener,
    power_off: CancellationToken,
    report: watch::Sender<Status>,
}

impl Drop for Runner {
    /// Closing the listeners is not enough, because a child process shares them until its `exec`.
    fn drop(&mut self) {
        for listener in [&self.api, &self.peers] {
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Both);
        }
    }
}

impl Runner {
    fn run(self, mut current: Option<Boot>) {
        while !self.power_off.is_cancelled() {
            let boot = current.take().unwrap_or_else(|| Boot {
                id: Uuid::new_v4(),
                launcher: FakeLauncher::default(),
            });
            if let Err(error) = self.boot(boot.clone()) {
                eprintln!("host {} failed: {error:#}", self.dir.display());
                self.report
                    .send_replace(Status::Failed(format!("{error:#}")));
                return;
            }
            self.report.send_replace(Status::Off);
            let marker = self.dir.join("state").join(crate::boot::KEEP_BOOT);
            current = fs::remove_file(marker).is_ok().then_some(boot);
        }
    }

    fn boot(&self, boot: Boot) -> Result<()> {
        self.clock.enter()?;
        let speed_up = self.timers.speed_up;
        hostd_sys::timers::speed_up(speed_up);
        let logs = Ring::new(LOG_LINES);
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("hostd.log"))?;
        let subscriber = tracing_subscriber::registry()
            .with(EnvFilter::new(
                "info,openraft=warn,openraft::replication=off",
            ))
            .with(logs.layer())
            .with(
                tracing_subscriber::fmt::layer()
                    .with_ansi(false)
                    .with_writer(file),
            );
        let dispatch = Dispatch::new(subscriber);
        let _logging = dispatcher::set_default(&dispatch);
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_stack_size(STACK_BYTES)
            .on_thread_start(move || {
                hostd_sys::timers::speed_up(speed_up);
                // Each runtime thread writes to this host's log until the thread exits.
                std::mem::forget(dispatcher::set_default(&dispatch));
            })
            .enable_all()
            .build()?
            .block_on(self.serve(boot, logs))
    }

    async fn serve(&self, boot: Boot, logs: Ring) -> Result<()> {
        let address = watch::Sender::new(ManagementState {
            phase: Phase::Up,
            address: Some(Ipv4Net {
                address: Ipv4Addr::LOCALHOST,
                prefix: 8,
            }),
            ..ManagementState::default()
        });
        let mut inventory = simulated::inventory();
        if self.dir.join(NO_KVM).exists() {
            (inventory.kvm, inventory.cpu_models) = (false, Vec::new());
        }
        let config = DaemonConfig {
            state: self.dir.join("state"),
            data: self.dir.join("data"),
            // These directories hold only simulated counters, which hides the workstation's hardware.
            roots: Roots::below(&self.dir),
            version: simulated::installed_version(&self.dir.join("state"))?,
            inventory,
            probe_cpu: |_| Ok(simulated::cpu()),
            boot_id: boot.id.to_string(),
            address: address.subscribe(),
            peer_port: self.peers.local_addr()?.port(),
            loopback_downloads: hostd::outbound::download::Loopback::Allowed,
            upload_idle_max: self.timers.upload_idle_max,
            heartbeat: self.timers.election / 4,
            election: self.timers.election,
            shutdown: self.power_off.child_token(),
        };
        let launcher = boot.launcher.clone();
        let system = SimulatedSystem::new(
            &config,
            self.api.local_addr()?,
            self.exports.clone(),
            logs,
            self.power_off.clone(),
        )?;
        let backends = Backends {
            launcher: launcher.clone(),
            processes: Arc::new(SimulatedVms(launcher.clone(), Default::default())),
            links: FakeLinks::default(),
            converter: Arc::new(OpenConverter),
            mounts: Arc::new(SimulatedNfs(self.exports.clone(), self.dir.clone())),
            system: Arc::new(system),
        };
        let listeners = Listeners {
            api: self.api.try_clone()?.try_into()?,
            peers: self.peers.try_clone()?.try_into()?,
            local: None,
        };
        tokio::spawn(self.clock.clone().follow_file());
        tokio::spawn(counters::run(config.roots.clone(), launcher.clone()));
        let daemon = Daemon::start(config, backends).await?;
        let cluster = daemon.cluster.clone();
        if !self.dir.join(ON_TRIAL).exists() {
            cluster.stay();
        }
        self.report.send_replace(Status::Running(Running {
            context: daemon.context.clone(),
            boot,
            fingerprint: daemon.tls.fingerprint(),
        }));
        let served = daemon.serve(listeners).await;
        cluster.shutdown().await;
        served
    }
}
