//! A host with fake hands, served over TLS and over a unix socket.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::client::Client;
use api::hosts::{HostUpdate, Inventory};
use api::ids::{HostId, VmId};
use api::install::{InstallPhase, InstallRequest, InstallStatus};
use api::system::{LogLine, Mode, NetworkSettings, PowerAction, System};
use api::units::{Mib, Millis};
use api::users::{Role, Secret, SessionCreate, SetupRequest, UserCreate};
use api::{ApiError, ErrorCode};
use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use hostd::auth::{Auth, AuthConfig, HashCost, Origin};
use hostd::cluster::{Cluster, ClusterConfig, Founding};
use hostd::daemon::{Backends, DaemonConfig, Node};
use hostd::fake::{FakeLauncher, FakeLinks, FakeMounts, OpenConverter, temporary_directory};
use hostd::host::InstallerApi;
use hostd::host::Roots;
use hostd::host::SystemApi;
use hostd::host::performance::Performance;
use hostd::http::{
    Context, DaemonMode, HostNames, Limits, ServerConfig, Services, TlsIdentity, serve,
};
use hostd::joining::{Joiner, Joining, Neighbours, Pace};
use hostd::metrics::Metrics;
use hostd::outbound::download::Loopback;
use hostd::peers::OtherHosts;
use hostd::peers::Peers;
use hostd::reconcile::{HostBackends, Reconcilers};
use hostd::vms::{Dump, Launcher, VmProcesses};
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta, State};
use hostd_sys::Upload;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, client::conn::http1 as dial, server::conn::http1 as answer};
use hyper_util::rt::TokioIo;
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::journey::hex;

/// The administrator's password in all tests.
pub const PASSWORD: &str = "correct horse battery";
/// What every fake console has to show.
pub const SCROLLBACK: &[u8] = b"Linux version 6.18\r\n";
/// More than is on its way at any time, in bytes.
pub const MUCH: usize = 4 << 20;

/// Everything a test needs; dropped, it is gone.
pub struct Lab {
    pub dir: TempDir,
    pub address: SocketAddr,
    pub socket: PathBuf,
    pub tls: TlsIdentity,
    pub context: Arc<Context>,
    pub system: Arc<FakeSystem>,
    /// Its hands, which outlive the daemon.
    pub launcher: FakeLauncher,
    /// The directory that stands in for the servers of shared pools.
    pub exports: Arc<TempDir>,
    /// What joins the hosts of one cluster: take one out, and it is silent.
    pub routers: Routers,
    /// Cancelled when the daemon is to start anew.
    pub restart: CancellationToken,
    shutdown: CancellationToken,
    server: JoinHandle<()>,
    reconcilers: Option<Reconcilers>,
}

/// What may differ between tests.
pub struct Wish {
    pub mode: Mode,
    pub limits: Limits,
    pub attempts_max: u32,
    /// The highest level that the host offers.
    pub level: u32,
    pub name: &'static str,
    pub launcher: FakeLauncher,
    /// The directory that stands in for the servers of shared pools.
    pub exports: Arc<TempDir>,
}

impl Default for Wish {
    fn default() -> Self {
        Self {
            mode: Mode::Run,
            limits: Limits::default(),
            // Most tests share one address; the throttle has a test of its own.
            attempts_max: 1000,
            level: LEVEL,
            name: "lqx-test",
            launcher: FakeLauncher::default(),
            exports: Arc::new(temporary_directory()),
        }
    }
}

impl Lab {
    pub async fn new() -> Self {
        Self::wish(Wish::default()).await
    }

    pub async fn wish(wish: Wish) -> Self {
        let dir = temporary_directory();
        let host = HostId::mint();
        let cluster = match wish.mode {
            Mode::Run => Some(cluster(&dir, host, wish.level).await),
            Mode::Install => None,
        };
        Self::serve(wish, dir, host, cluster, Routers::default()).await
    }

    /// The next start of its daemon, as the first of another cluster.
    pub async fn anew(mut self) -> Self {
        self.restart.cancelled().await;
        let wish = Wish {
            launcher: self.launcher.clone(),
            exports: self.exports.clone(),
            ..Wish::default()
        };
        let host = self.context.host().unwrap();
        let dir = std::mem::replace(&mut self.dir, temporary_directory());
        self.shutdown().await;
        assert!(hostd::joining::carry_out(dir.path()).unwrap());
        std::fs::remove_file(dir.path().join("api.sock")).unwrap();
        let cluster = cluster(&dir, host, wish.level).await;
        Self::serve(wish, dir, host, Some(cluster), Routers::default()).await
    }

    /// Another host of the same cluster. Both see one state; each has its own hands, and one server keeps their shared pools.
    pub async fn beside(&self, name: &str) -> Self {
        let host = HostId::mint();
        let cluster = self.context.cluster().unwrap().clone();
        let key = hex(&Sha256::digest(host.0));
        let joins = Command::HostJoin {
            host,
            name: name.parse().unwrap(),
            version: String::new(),
            inventory: Inventory::default(),
            fingerprint: String::new(),
            peer: Peer {
                address: ([127, 0, 0, 1], 7443).into(),
                key,
            },
            claim: Secret("claim".to_owned()),
            token: None,
        };
        for command in [joins, Command::HostApprove { host }] {
            let meta = Meta::host(Millis::now());
            cluster.propose(meta, command).await.unwrap();
        }
        register(&cluster, host, name).await;
        let dir = temporary_directory();
        let routers = self.routers.clone();
        let wish = Wish {
            exports: self.exports.clone(),
            ..Wish::default()
        };
        Self::serve(wish, dir, host, Some(cluster), routers).await
    }

    async fn serve(
        wish: Wish,
        dir: TempDir,
        host: HostId,
        cluster: Option<Cluster>,
        routers: Routers,
    ) -> Self {
        let names = HostNames {
            name: Some("lqx-test".parse().unwrap()),
            addresses: vec![IpAddr::V4(Ipv4Addr::LOCALHOST)],
        };
        let tls = TlsIdentity::open(&dir.path().join("tls"), &names).unwrap();
        let (restart, system) = (CancellationToken::new(), Arc::new(FakeSystem::default()));
        let metrics = Metrics::default();
        let (mode, reconcilers) = match cluster {
            None => (DaemonMode::Installer(Arc::new(FakeInstaller)), None),
            Some(cluster) => {
                let routers = routers.clone();
                let node = Node {
                    host,
                    joining: start_joining(&wish, dir.path(), host, &cluster, &tls, &restart),
                    tls: tls.clone(),
                    cluster,
                    others: Arc::new(FakeOthers { host, routers }),
                    is_new_cluster: false,
                    metrics: metrics.clone(),
                    loops: Default::default(),
                };
                let services = open_services(&wish, dir.path(), &node, system.clone());
                let backends = HostBackends::new(
                    wish.launcher.clone(),
                    services.volumes.clone(),
                    services.images.clone(),
                    FakeLinks::default(),
                );
                let reconcilers = Reconcilers::spawn(&node.cluster, host, backends);
                (DaemonMode::Installed(Arc::new(services)), Some(reconcilers))
            }
        };
        let auth = Auth::open(AuthConfig {
            hash_cost: HashCost::CHEAPEST,
            setup_token: Some(dir.path().join("setup-token")),
            attempts_max: wish.attempts_max,
            loopback_providers: Loopback::Allowed,
            ..AuthConfig::default()
        });
        let context = Arc::new(Context {
            mode,
            version: "0.0.0-test".to_owned(),
            auth: auth.unwrap(),
            system: system.clone(),
            metrics,
        });
        let tls_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = tls_listener.local_addr().unwrap();
        let socket = dir.path().join("api.sock");
        let shutdown = CancellationToken::new();
        let router = hostd::http::router(context.clone(), shutdown.clone());
        routers.lock().unwrap().insert(host, router);
        let server = tokio::spawn({
            let config = ServerConfig {
                tls_listener: Some(tls_listener),
                tls: Some(tls.clone()),
                unix_listener: Some(UnixListener::bind(&socket).unwrap()),
                context: context.clone(),
                limits: wish.limits,
                shutdown: shutdown.clone(),
            };
            async move { serve(config).await.unwrap() }
        });
        Self {
            dir,
            address,
            socket,
            tls,
            context,
            system,
            launcher: wish.launcher,
            exports: wish.exports,
            routers,
            restart,
            shutdown,
            server,
            reconcilers,
        }
    }

    /// Nobody yet, over TLS.
    pub fn stranger(&self) -> Client {
        Client::https(&self.address.to_string(), self.tls.fingerprint()).unwrap()
    }

    /// The machine's console: only for root.
    pub fn console(&self) -> Client {
        Client::unix(&self.socket)
    }

    /// The setup token, as the console shows it.
    pub fn setup_token(&self) -> Secret {
        Secret(self.context.auth.setup_token.show().unwrap())
    }

    /// Enrols the administrator and signs in.
    pub async fn admin(&self) -> Client {
        let token = self.setup_token();
        let request = SetupRequest {
            token,
            name: "admin".parse().unwrap(),
            password: Secret(PASSWORD.to_owned()),
        };
        self.stranger().setup_create(&request).await.unwrap();
        self.sign_in("admin").await
    }

    pub async fn sign_in(&self, name: &str) -> Client {
        let request = SessionCreate {
            name: name.parse().unwrap(),
            password: Secret(PASSWORD.to_owned()),
        };
        let session = self.stranger().session_create(&request).await.unwrap();
        self.stranger().with_token(session.secret)
    }

    /// Another user, signed in, and the token's secret for raw requests.
    pub async fn user(&self, admin: &Client, name: &str, role: Role) -> Client {
        let request = UserCreate {
            name: name.parse().unwrap(),
            password: Secret(PASSWORD.to_owned()),
            role,
        };
        admin.user_create(&request).await.unwrap();
        self.sign_in(name).await
    }

    /// A session's secret, for raw requests.
    pub async fn secret(&self, name: &str) -> String {
        let request = SessionCreate {
            name: name.parse().unwrap(),
            password: Secret(PASSWORD.to_owned()),
        };
        self.stranger()
            .session_create(&request)
            .await
            .unwrap()
            .secret
            .0
    }

    /// Goes down in order, and must do so quickly.
    pub async fn shutdown(mut self) {
        self.shutdown.cancel();
        let server = std::mem::replace(&mut self.server, tokio::spawn(async {}));
        tokio::time::timeout(Duration::from_secs(8), server)
            .await
            .unwrap()
            .unwrap();
        self.stop_reconcilers().await;
    }

    /// Ends the VM processes for good, as a power cut would, which releases their volumes' locks.
    pub async fn end_vms(&mut self) {
        self.stop_reconcilers().await;
        for process in self.launcher.list() {
            self.launcher.kill(process.vm);
            self.launcher.forget(process.vm).await.unwrap();
        }
    }

    pub async fn stop_reconcilers(&mut self) {
        if let Some(reconcilers) = self.reconcilers.take() {
            reconcilers.shutdown().await;
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.shutdown.cancel();
        self.server.abort();
    }
}

/// The daemon's own services on fake backends. None of their loops runs.
fn open_services(wish: &Wish, dir: &Path, node: &Node, system: Arc<FakeSystem>) -> Services {
    let config = DaemonConfig {
        state: dir.to_owned(),
        data: dir.join("data"),
        roots: Roots::below(dir),
        version: "0.0.0-test".to_owned(),
        inventory: Inventory::default(),
        probe_cpu: |_| Err(io::ErrorKind::Unsupported.into()),
        boot_id: "boot".to_owned(),
        address: tokio::sync::watch::channel(Default::default()).1,
        peer_port: 7443,
        loopback_downloads: Loopback::Refused,
        upload_idle_max: Duration::MAX,
        heartbeat: Duration::from_millis(50),
        election: Duration::from_secs(1),
        shutdown: CancellationToken::new(),
    };
    let backends = Backends {
        launcher: wish.launcher.clone(),
        processes: Arc::new(FakeVms {
            agent: Default::default(),
            host: node.host,
            cluster: node.cluster.clone(),
        }),
        links: (),
        converter: Arc::new(OpenConverter),
        mounts: Arc::new(FakeMounts::new(wish.exports.path().to_owned())),
        system,
    };
    let performance = Performance::open(dir, config.roots.clone()).unwrap();
    Services::open(&config, &backends, node, performance).unwrap()
}

fn start_joining(
    wish: &Wish,
    dir: &Path,
    host: HostId,
    cluster: &Cluster,
    tls: &TlsIdentity,
    restart: &CancellationToken,
) -> Joining {
    let joiner = Joiner {
        folder: dir.to_owned(),
        host,
        name: wish.name.parse().unwrap(),
        version: "0.0.0-test".to_owned(),
        inventory: Inventory::default(),
        fingerprint: tls.fingerprint().to_string(),
        key: hex(&Sha256::digest(host.0)),
        port: 7443,
        address: Box::new(|| Some(IpAddr::V4(Ipv4Addr::LOCALHOST))),
        neighbours: Neighbours::default(),
        cluster: cluster.clone(),
        restart: restart.clone(),
        pace: Pace {
            waiting: Duration::from_millis(20),
            refused: Duration::from_millis(20),
        },
    };
    let joining = Joining::open(joiner, None).unwrap();
    let running = joining.clone();
    tokio::spawn(async move { running.run().await });
    joining
}

async fn cluster(dir: &TempDir, host: HostId, level: u32) -> Cluster {
    let config = ClusterConfig {
        dir: dir.path().join("raft"),
        host,
        founding: Founding::Alone,
        peers: Peers::ephemeral(host).unwrap(),
        heartbeat: Duration::from_millis(50),
        // One host alone leads at once; with another one beside it, nobody is lost because the machine is busy.
        election_min: Duration::from_secs(1),
        election_max: Duration::from_secs(2),
        level,
        lease: Duration::from_secs(5),
    };
    let cluster = Cluster::start(config).await.unwrap();
    register(&cluster, host, "lqx-test").await;
    cluster
}

async fn register(cluster: &Cluster, host: HostId, name: &str) {
    let inventory = Inventory {
        cpus: 8,
        memory: Mib(16 * 1024),
        kvm: true,
        ..Inventory::default()
    };
    let register = Command::HostRegister {
        host,
        name: name.parse().unwrap(),
        version: "0.0.0-test".to_owned(),
        inventory,
        fingerprint: String::new(),
    };
    let booted = Command::HostBooted {
        host,
        boot_id: "boot".to_owned(),
    };
    for command in [register, booted] {
        cluster
            .propose(Meta::host(Millis::now()), command)
            .await
            .unwrap();
    }
}

/// Hosts by their APIs.
pub type Routers = Arc<Mutex<BTreeMap<HostId, Router>>>;

/// Real HTTP to the other hosts, over pipes.
#[derive(Debug)]
struct FakeOthers {
    host: HostId,
    routers: Routers,
}

impl OtherHosts for FakeOthers {
    fn send(
        &self,
        host: HostId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, String>> {
        let router = self.routers.lock().unwrap().get(&host).cloned();
        let from = Origin::Peer(self.host);
        Box::pin(async move {
            let router = router.ok_or("nobody is there")?;
            let (ours, theirs) = tokio::io::duplex(64 * 1024);
            let service = service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(from);
                router.clone().oneshot(request.map(Body::new))
            });
            let served = answer::Builder::new().serve_connection(TokioIo::new(theirs), service);
            tokio::spawn(served.with_upgrades());
            let (mut sender, connection) = dial::handshake(TokioIo::new(ours))
                .await
                .map_err(|error| error.to_string())?;
            tokio::spawn(connection.with_upgrades());
            let sent = sender.send_request(request).await;
            sent.map_err(|error| error.to_string())
        })
    }
}

/// The processes of one host's VMs: their consoles show a line and answer what is typed in capitals, and they have counted a little.
struct FakeVms {
    agent: super::agent::LocalAgent,
    host: HostId,
    cluster: Cluster,
}

impl FakeVms {
    fn here(&self, vm: VmId) -> io::Result<()> {
        let host = self.cluster.read(|state| state.vm(vm).map(|vm| vm.host));
        let here = (host == Some(self.host)).then_some(());
        here.ok_or(io::ErrorKind::NotFound.into())
    }
}

impl VmProcesses for FakeVms {
    fn connect(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move {
            self.here(vm)?;
            let (ours, mut guest) = UnixStream::pair()?;
            tokio::spawn(async move {
                guest.write_all(SCROLLBACK).await?;
                let mut typed = [0; 256];
                loop {
                    match guest.read(&mut typed).await? {
                        0 => return io::Result::Ok(()),
                        // It gets a new process.
                        _ if typed.starts_with(b"renew") => return Ok(()),
                        length => {
                            guest
                                .write_all(&typed[..length].to_ascii_uppercase())
                                .await?
                        }
                    }
                }
            });
            Ok(ours)
        })
    }

    fn leave_memory(&self, vm: VmId, mib: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(match mib {
            _ if self.here(vm).is_err() => Err("no process".to_owned()),
            40 => Err("no balloon".to_owned()),
            _ => Ok(()),
        }))
    }

    fn output(&self, vm: VmId) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let printed = self.here(vm).map(|()| b"\x1b[1mKernel panic\r\n".to_vec());
        Box::pin(std::future::ready(printed))
    }

    fn vmm_log(&self, vm: VmId) -> io::Result<Vec<u8>> {
        self.here(vm).map(|()| b"\x1b[1mvmm: failed\n".to_vec())
    }

    fn vmm_logs(&self) -> io::Result<std::collections::BTreeSet<VmId>> {
        let all = |state: &State| Vec::from_iter(state.vms().map(|vm| vm.id));
        Ok(self.cluster.read(all).into_iter().collect())
    }

    fn interrupt(&self, vm: VmId) -> BoxFuture<'_, Result<(), String>> {
        let here = self.here(vm).map_err(|_| "no process".to_owned());
        Box::pin(std::future::ready(here))
    }

    fn renew(&self, vm: VmId) -> BoxFuture<'_, Result<Duration, String>> {
        let here = self.here(vm).map_err(|_| "no process".to_owned());
        Box::pin(std::future::ready(here.map(|()| Duration::from_millis(7))))
    }

    fn dump(&self, vm: VmId) -> BoxFuture<'_, Result<Dump, String>> {
        let here = self.here(vm).map_err(|_| "no process".to_owned());
        let is_torn = |state: &State| state.vm(vm).is_some_and(|vm| vm.name.as_str() == "torn");
        let is_torn = self.cluster.read(is_torn);
        let pieces = (0..100).map(|number| Ok(Bytes::from(vec![number; 100_000])));
        let end = is_torn.then(|| Err(io::ErrorKind::BrokenPipe.into()));
        let memory = stream::iter(pieces.chain(end)).boxed();
        Box::pin(std::future::ready(here.map(|()| memory)))
    }

    fn agent(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move { self.here(vm).and_then(|()| self.agent.connect()) })
    }

    fn display(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move {
            self.here(vm)?;
            let (ours, mut guest) = UnixStream::pair()?;
            tokio::spawn(async move {
                // A red pixel beside a blue one, for who asks for it as all servers do.
                guest.write_all(b"RFB 003.008\n\x01\x01").await?;
                guest.write_all(&[0, 0, 0, 0, 0, 2, 0, 1]).await?;
                guest.write_all(&[0; 20]).await?;
                let mut asked = [0; 12 + 2 + 20 + 8 + 10];
                guest.read_exact(&mut asked).await?;
                guest
                    .write_all(&[0, 0, 0, 1, 0, 0, 0, 0, 0, 2, 0, 1, 0, 0, 0, 0])
                    .await?;
                guest.write_all(&[255, 0, 0, 0, 0, 0, 255, 0]).await?;
                guest.read(&mut asked).await
            });
            Ok(ours)
        })
    }

    /// Behind port 7 is a program that says what it heard as soon as it has heard all, behind port 9 one that says [`MUCH`] and does not listen; behind the others none.
    fn port(&self, vm: VmId, port: u32) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move {
            self.here(vm)?;
            let (ours, mut guest) = UnixStream::pair()?;
            match port {
                7 => {}
                9 => {
                    let deaf = guest.into_std()?;
                    deaf.shutdown(Shutdown::Read)?;
                    guest = UnixStream::from_std(deaf)?;
                    tokio::spawn(async move { guest.write_all(&vec![b'!'; MUCH]).await });
                    return Ok(ours);
                }
                _ => return Err(io::ErrorKind::ConnectionReset.into()),
            }
            tokio::spawn(async move {
                let mut heard = Vec::new();
                guest.read_to_end(&mut heard).await?;
                guest.write_all(&heard).await
            });
            Ok(ours)
        })
    }

    fn leased_address(&self, _: &str) -> Option<String> {
        Some("10.77.0.9".to_owned())
    }

    fn counters(&self, _: VmId) -> BoxFuture<'_, BTreeMap<String, u64>> {
        let counters = BTreeMap::from([("disk.root.reads_total".to_owned(), 5)]);
        Box::pin(std::future::ready(counters))
    }
}

/// A machine that only remembers what it was told.
#[derive(Default)]
pub struct FakeSystem {
    pub powered: Mutex<Vec<PowerAction>>,
    /// The version that came last.
    pub next: Mutex<Vec<u8>>,
    network: Mutex<NetworkSettings>,
}

impl SystemApi for FakeSystem {
    fn guest_tools(&self) -> io::Result<Vec<u8>> {
        super::agent::tools_cd()
    }

    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>> {
        Box::pin(async {
            Ok(System {
                version: String::new(),
                mode: Mode::Run,
                host: None,
                hostname: None,
                kernel: "6.18".to_owned(),
                uptime_seconds: 7,
                fingerprint: None,
                addresses: vec!["https://192.0.2.7".to_owned()],
                revision: 0,
                memory_promised: Mib(0),
                memory_total: Mib(16 * 1024),
                vms: Default::default(),
                secure_boot: false,
                tpm: false,
                witness: false,
                product: String::new(),
                serial: String::new(),
                hosts: 0,
                leader: None,
                conditions: Vec::new(),
            })
        })
    }

    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        self.powered.lock().unwrap().push(action);
        Box::pin(async { Ok(()) })
    }

    fn update(&self, mut file: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>> {
        Box::pin(async move {
            let mut bytes = Vec::new();
            while let Some(chunk) = file.next().await {
                bytes.extend(chunk.unwrap());
            }
            *self.next.lock().unwrap() = bytes;
            Ok(HostUpdate {
                running: "1".to_owned(),
                next: "2".to_owned(),
            })
        })
    }

    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        let network = self.network.lock().unwrap().clone();
        Box::pin(async { Ok(network) })
    }

    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        *self.network.lock().unwrap() = settings.clone();
        Box::pin(async { Ok(settings) })
    }

    fn logs(&self, since: Option<u64>) -> Vec<LogLine> {
        let line = |seq| LogLine {
            seq,
            at: Millis(seq),
            level: "info".to_owned(),
            message: "started".to_owned(),
        };
        (1..=3).filter(|seq| Some(*seq) > since).map(line).collect()
    }
}

struct FakeInstaller;

impl InstallerApi for FakeInstaller {
    fn cancel_seed_search(&self) {}

    fn status(&self) -> BoxFuture<'_, Result<InstallStatus, ApiError>> {
        Box::pin(async {
            Ok(InstallStatus {
                version: "0.0.0-test".to_owned(),
                disks: Vec::new(),
                phase: InstallPhase::Waiting,
                uefi: true,
                awaits_seed: false,
                firmware_raid_disks: Vec::new(),
            })
        })
    }

    fn start(&self, request: InstallRequest) -> BoxFuture<'_, Result<InstallStatus, ApiError>> {
        Box::pin(async move {
            let message = format!("there is no disk `{}`", request.disk);
            Err(ApiError::new(
                ErrorCode::NotFound,
                message,
                "choose one of the disks that are there",
            ))
        })
    }
}

/// The console's uid 0 is only to be had by root.
pub fn is_root() -> bool {
    let root = rustix::process::geteuid().is_root();
    if !root {
        eprintln!(
            "skipped: the console's socket trusts uid 0 only, and this test does not run as root"
        );
    }
    root
}
