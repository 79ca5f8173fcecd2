//! Runs the daemon on an installed host: real disks, network and VM processes, consoles and init.

use std::io::Write as _;
use std::net::Ipv6Addr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::client::Client;
use api::ids::HostId;
use api::system::Mode;
use hostd_state::State;
use hostd_sys::background;
use hostd_sys::tasks::spawn;
use tokio::net::TcpListener;
use tracing::{info, warn};

use super::{Backends, Daemon, DaemonConfig, Listeners};
use super::{Base, consoles, end_when_init_asks, join, local_socket};
use crate::auth::offline_reset;
use crate::boot::trial::Probes;
use crate::boot::unlock;
use crate::cluster::Cluster;
use crate::config::HostConfig;
use crate::host::discover::Install;
use crate::host::ntp;
use crate::host::power::Power;
use crate::host::receiving::Updates;
use crate::host::system::Machine;
use crate::host::{filesystems, inventory, time};
use crate::http::tls::TlsIdentity;
use crate::install::grow;
use crate::joining::Own;
use crate::loops::table::{self, Place};
use crate::loops::{Driver, Pacer};
use crate::network::address::{self, Management};
use crate::network::bridge::BridgeLinks;
use crate::peers;
use crate::reconcile::sdn::Sdn;
use crate::storage::convert_process::ConvertProcess;
use crate::storage::mounts::KernelMounts;
use crate::vms::Supervisors;
use crate::vms::launch::LaunchConfig;

const STATE: &str = "/state";
const DATA: &str = "/data";
const PORT: u16 = 443;
/// Init listens there: each byte says that this daemon works.
const HEARTBEAT_FIFO: &str = "/run/limiquantix/heartbeat";
const HEARTBEAT: Duration = Duration::from_millis(250);
const ELECTION: Duration = Duration::from_secs(1);

pub(super) async fn run(base: &Base, install: &Install) -> Result<()> {
    let is_boot = !filesystems::is_mounted(&base.roots, Path::new(DATA));
    if is_boot && let Err(error) = grow::partition(&base.roots, install) {
        warn!(%error, "could not extend the data partition");
    }
    let unlocked =
        tokio::task::block_in_place(|| unlock::state(&base.roots, install, &base.shutdown))
            .context("unlocking the state partition")?;
    filesystems::mount_partition(&base.roots, &unlocked.state, Path::new(STATE))
        .context("mounting the state partition")?;
    let data = unlock::data(&install.data).context("unlocking the data partition")?;
    filesystems::mount_partition(&base.roots, &data, Path::new(DATA))
        .context("mounting the data partition")?;
    if is_boot && let Err(error) = grow::file_system(&data, Path::new(DATA)) {
        warn!(%error, "could not extend the data file system");
    }
    let settings = HostConfig::read(Path::new(STATE))?;
    let host = settings.host;
    info!(install = %install.id, %host, name = %settings.name, "booted from the installed disk");

    crate::network::names::assign(Path::new(STATE)).await;
    let (management, address) = Management::start_with_state(
        settings.network,
        Some(settings.name.hostname()),
        "/run/resolv.conf".into(),
        Some(STATE.into()),
    )
    .context("configuring the management address")?;
    let links =
        BridgeLinks::open(Arc::new(management.clone())).context("initializing networking")?;
    let supervisors =
        Supervisors::start(LaunchConfig::appliance()).context("starting the VM supervisors")?;
    let leases = links.leases();
    let updates = Updates::new(install.clone(), DATA.as_ref());
    let backends = Backends {
        launcher: supervisors.clone(),
        processes: Arc::new(supervisors.processes(links.leases())),
        links,
        converter: Arc::new(ConvertProcess::appliance()),
        mounts: Arc::new(KernelMounts),
        system: Arc::new(Machine {
            roots: base.roots.clone(),
            version: base.version.clone(),
            mode: Mode::Run,
            hostname: Some(settings.name),
            state: Some(STATE.into()),
            updates: Some(updates.clone()),
            management: Some(management.clone()),
            logs: base.logs.clone(),
            power: Power::of_machine(),
        }),
    };
    let config = DaemonConfig {
        state: STATE.into(),
        data: DATA.into(),
        roots: base.roots.clone(),
        version: base.version.clone(),
        inventory: inventory::inventory(&base.roots),
        probe_cpu: crate::host::cpu::report,
        boot_id: time::boot_id(&base.roots),
        address: management.watch(),
        peer_port: peers::PORT,
        loopback_downloads: crate::outbound::download::Loopback::Refused,
        upload_idle_max: Duration::from_hours(24),
        heartbeat: base.cmdline.heartbeat.unwrap_or(HEARTBEAT),
        election: base.cmdline.election.unwrap_or(ELECTION),
        shutdown: base.shutdown.clone(),
    };
    let daemon = Daemon::start_with(config, backends, |links, cluster| {
        Sdn::new(links, leases, cluster, host, "/run/lqx/sdn".into())
            .context("initializing the firewall")
    })
    .await?;
    let power_requests = end_when_init_asks(daemon.context.system.clone());
    let probes = Probes {
        cluster: daemon.cluster.clone(),
        management: management.clone(),
    };
    let trial = updates.boot.supervise(
        host,
        probes,
        daemon.context.system.clone(),
        daemon.services.vms.clone(),
    );
    let bind = |port| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port));
    let listeners = Listeners {
        api: bind(PORT).await.context("listening for the API")?,
        peers: bind(peers::PORT)
            .await
            .context("listening for other hosts")?,
        local: Some(local_socket()?),
    };
    let (cluster, neighbours) = (daemon.cluster.clone(), daemon.identity.neighbours.clone());
    let announced = announced(host, &management, &cluster, &daemon.tls);
    let options = &daemon.services.options;
    let loops = daemon.services.loops.clone();
    let mut driver = Driver::new(Place::Appliances, &cluster, host, loops.clone());
    let parts = || (management.clone(), cluster.clone(), host);
    driver.start(&table::ROUTING, options.routing.clone(), |it, pacer| {
        it.maintain(management.clone(), pacer)
    });
    driver.start(&table::CLOCK, options.clone(), |it, _| {
        ntp::run(it, cluster.clone(), host)
    });
    driver.start(
        &table::NETWORK_REPORT,
        parts(),
        crate::host::network::keep_reporting,
    );
    driver.start(&table::DISCOVERY, neighbours, async move |it, _| {
        it.run(announced).await
    });
    driver.start(&table::CLUSTER_ADDRESS, parts(), |it, _| share_address(it));
    let reset = offline_reset::apply(STATE.into(), Client::unix(super::SOCKET));
    let tasks = [power_requests, spawn(reset), spawn(trial)];
    // The heartbeat must outlast the shutdown below, or init would kill the daemon during it.
    let mut heartbeat = Driver::new(Place::Appliances, &cluster, host, loops);
    heartbeat.start(&table::INIT_HEARTBEAT, cluster.clone(), beat);
    let consoles = consoles(base);

    daemon.serve(listeners).await?;

    drop(driver);
    for task in tasks {
        task.abort();
    }
    join(consoles).await;
    supervisors.shutdown().await;
    cluster.shutdown().await;
    drop(heartbeat);
    address.abort();
    info!("hostd exiting; VMs keep running");
    Ok(())
}

/// What this host is to others in its network.
fn announced(
    host: HostId,
    management: &Management,
    cluster: &Cluster,
    tls: &TlsIdentity,
) -> impl Fn() -> Option<Own> + use<> {
    let (management, cluster, tls) = (management.clone(), cluster.clone(), tls.clone());
    move || {
        let address = management.state().address?.address;
        cluster.read(|state| {
            Some(Own {
                name: state.host(host)?.name.clone(),
                address,
                fingerprint: tls.fingerprint().to_string(),
                announces: state.setup_done(),
                looks: state.hosts().count() == 1,
            })
        })
    }
}

/// This host answers at the cluster's address as long as it leads, or stands in for a witness.
async fn share_address((management, cluster, host): (Management, Cluster, HostId)) {
    let wanted = || {
        let leads = cluster.coordinator() == Some(host);
        leads.then(|| cluster.read(State::address)).flatten()
    };
    if let Err(error) = address::shared::keep(management, wanted).await {
        background::failed(&error);
        warn!(error = %crate::report::chain(&error), "this host cannot hold the cluster address");
    }
}

/// Tells init that we work: tasks get their turn, and the state can be looked at. If that stops, init ends us and starts us anew, because leases
/// are extended no more then.
async fn beat(cluster: Cluster, mut pacer: Pacer) {
    let mut options = std::fs::File::options();
    let options = options.write(true).custom_flags(libc::O_NONBLOCK);
    let mut heartbeat = match options.open(HEARTBEAT_FIFO) {
        Ok(heartbeat) => heartbeat,
        Err(error) => {
            background::failed(&error);
            return warn!(%error, "could not send heartbeats to init");
        }
    };
    loop {
        pacer.next().await;
        cluster.read(|_| ());
        // Full only if init reads no more.
        if let Err(error) = heartbeat.write_all(b".") {
            background::failed(&error);
        }
    }
}
