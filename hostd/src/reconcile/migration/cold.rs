//! Copies the local files of a stopped VM to another host.

use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use hostd_state::Fault;
use hostd_state::records::vms::migration::ActiveMigration;
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::{Worker, disconnected, failed};
use crate::peers::tunnel::Tunnel;
use crate::vms::MigratingBackends;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_RETRY: Duration = Duration::from_millis(200);

// Each side keeps its tunnel open until the outcome is committed, so that the other side does not
// report a lost connection in place of the real cause of a failure.
impl<B: MigratingBackends> Worker<B> {
    pub(super) async fn send_cold(&self, migration: ActiveMigration) -> Result<(), Fault> {
        info!(task = %migration.task, to = %migration.to, "sending a stopped VM");
        let (duty, mut tunnel) = (Duty::Send(migration), None);
        let sent = self.during(duty, self.copy_out(migration, &mut tunnel));
        // After the switch-over the duty has ended, and nothing is reported.
        let Err(fault) = sent.await;
        self.commit(duty, migration.task, MigrationReport::Failed(fault))
            .await;
        Ok(())
    }

    pub(super) async fn receive_cold(&self, migration: ActiveMigration) -> Result<(), Fault> {
        info!(task = %migration.task, from = %migration.from, "receiving a stopped VM");
        let (duty, mut tunnel) = (Duty::Receive(migration), None);
        let received = self.during(duty, self.copy_in(migration, &mut tunnel));
        let report = match received.await {
            Ok(()) => MigrationReport::Received,
            Err(fault) => MigrationReport::Failed(fault),
        };
        self.commit(duty, migration.task, report).await;
        Ok(())
    }

    async fn copy_out(
        &self,
        migration: ActiveMigration,
        tunnel: &mut Option<Tunnel>,
    ) -> Result<Infallible, Fault> {
        self.wait_until(|| {
            self.process().is_none()
                && (self.cluster).read(|state| state.migration_is_prepared(self.vm, migration.to))
        })
        .await;
        let opened = timeout(CONNECT_TIMEOUT, self.open_file_tunnel(migration)).await;
        let opened = opened.map_err(|_| failed("the destination did not accept the connection"))?;
        let tunnel = tunnel.insert(opened);
        self.send_files(migration, tunnel, &AtomicU64::new(0))
            .await?;
        // The destination sends nothing, so this returns only when the connection ends.
        tunnel.read_u8().await.map_err(disconnected)?;
        Err(failed("the destination sent unexpected data"))
    }

    /// Retries, because the destination may not have seen the move start yet.
    async fn open_file_tunnel(&self, migration: ActiveMigration) -> Tunnel {
        let name = migration.task.to_string();
        loop {
            let address =
                (self.cluster).read(|state| state.migration_address(self.host, migration.to));
            match self
                .peers
                .open_tunnel_at(migration.to, address, &name)
                .await
            {
                Ok(tunnel) => return tunnel,
                Err(_) => sleep(CONNECT_RETRY).await,
            }
        }
    }

    /// Returns when all files are durable on this host.
    async fn copy_in(
        &self,
        migration: ActiveMigration,
        tunnel: &mut Option<Tunnel>,
    ) -> Result<(), Fault> {
        let name = migration.task.to_string();
        let mut listener = self.peers.listen_for_tunnels(migration.from, &name);
        let tunnel = tunnel.insert(listener.accept().await.map_err(disconnected)?);
        drop(listener);
        self.check_vacant(migration.task).await?;
        let plan = self.transfer_plan()?;
        self.backends.volumes.receive_files(&plan, tunnel).await
    }
}
