//! The main loop of a started daemon, shared by the appliance and the development cluster.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hostd_sys::tasks::spawn_blocking;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::identity::keep_identity;
use super::{DaemonConfig, HostIdentity, Listeners};
use crate::balancing::Balancer;
use crate::cluster::Cluster;
use crate::http::tls::TlsIdentity;
use crate::http::{self, Context, ServerConfig, Services};
use crate::loops::{Driver, table};
use crate::peers::PeerServer;
use crate::verification::Verifier;

/// After the Raft log has failed, how often its disk is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The daemon then restarts after this time even if no probe has succeeded.
const PROBE_TIMEOUT: Duration = Duration::from_secs(600);
/// More than the log needs for its next entries.
const PROBE_BYTES: usize = 1 << 20;

/// A started daemon that does not accept connections yet.
pub struct Daemon {
    /// This host's Raft node. The caller shuts it down after [`Daemon::serve`].
    pub cluster: Cluster,
    /// The API's certificate.
    pub tls: TlsIdentity,
    /// The state shared by API handlers.
    pub context: Arc<Context>,
    pub(super) services: Arc<Services>,
    pub(super) config: DaemonConfig,
    pub(super) identity: HostIdentity,
    /// Stops the reconcilers.
    pub(super) stop_loops: CancellationToken,
    /// Drains the guests before a power-off.
    pub(super) draining: JoinHandle<()>,
    /// The loops that run on every host.
    pub(super) driver: Driver,
}

impl Daemon {
    /// Serves clients and other hosts until shutdown. VMs keep running afterwards.
    pub async fn serve(self, listeners: Listeners) -> Result<()> {
        let Self {
            cluster,
            config,
            services,
            identity: HostIdentity {
                settings, peers, ..
            },
            mut driver,
            ..
        } = self;
        let api = http::router(self.context.clone(), config.shutdown.clone());
        let stopping = config.shutdown.clone();
        let verifier = {
            let (context, shutdown) = (self.context.clone(), config.shutdown.clone());
            Verifier {
                cluster: cluster.clone(),
                host: services.host,
                connect: Arc::new(move |caller, from| {
                    http::server::client_as(&context, caller, from, shutdown.clone())
                }),
            }
        };
        let hosts = PeerServer {
            listener: listeners.peers,
            router: cluster
                .service()
                .merge(services.balancer.service())
                .merge(services.monitor.service())
                .merge(http::going_down::service(self.context.system.clone()))
                .merge(services.replicator.service())
                .merge(services.updates.service())
                .merge(services.keys.service())
                .fallback_service(api),
            limits: http::Limits::default(),
            metrics: self.context.metrics.clone(),
            shutdown: config.shutdown.clone(),
        };
        let (vms, system) = (services.vms.clone(), self.context.system.clone());
        (services.monitor).start_loops(&mut driver, config.roots.clone(), vms, system);
        let server = ServerConfig {
            tls_listener: Some(listeners.api),
            tls: Some(self.tls.clone()),
            unix_listener: listeners.local,
            context: self.context,
            limits: http::Limits::default(),
            shutdown: config.shutdown.clone(),
        };
        driver.start(&table::CERTIFICATES, self.tls.clone(), |tls, _| {
            tls.follow_settings(cluster.clone())
        });
        driver.start(&table::IDENTITY, self.tls, |tls, pacer| {
            let (folder, address) = (config.state.clone(), config.address);
            keep_identity(folder, tls, settings, address, cluster.clone(), pacer)
        });
        driver.start(&table::JOINING, services.joining.clone(), async |it, _| {
            it.run().await
        });
        driver.start(
            &table::BALANCING,
            services.balancer.clone(),
            Balancer::repeat,
        );
        driver.start(&table::VERIFICATION, verifier, |it, pacer| {
            it.run(stopping, pacer)
        });

        tokio::select! {
            served = async { tokio::try_join!(http::serve(server), peers.serve(hosts)) } => {
                served.context("serving the API")?;
            }
            () = driver.propagate_panics() => {}
            reason = await_log_failure(&cluster, &config.state) => {
                anyhow::bail!("the Raft log failed: {reason}");
            }
        }

        self.stop_loops.cancel();
        self.draining.abort();
        driver.shutdown().await;
        services.monitor.save().await;
        Ok(())
    }
}

/// Waits until the Raft log has failed and its disk accepts writes again.
///
/// Only a restart recovers the log, but it would fail on a full disk. Until then this daemon still
/// knows the pools, and makes VMs that have failed over to other hosts release their volumes.
async fn await_log_failure(cluster: &Cluster, state: &Path) -> String {
    let reason = cluster.fatal().await;
    let probe = || {
        let state = state.to_owned();
        spawn_blocking(move || probe_writes(&state))
    };
    let writes = async {
        while let Err(error) = probe().await? {
            warn!(%error, "the state partition is not writable");
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        Ok::<_, tokio::task::JoinError>(())
    };
    let _ = tokio::time::timeout(PROBE_TIMEOUT, writes).await;
    reason
}

/// Fails unless the folder has free space and is writable.
fn probe_writes(folder: &Path) -> std::io::Result<()> {
    let path = folder.join("trial");
    let written = std::fs::File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0; PROBE_BYTES])?;
        file.sync_all()
    });
    let removed = std::fs::remove_file(&path);
    written.and(removed)
}
