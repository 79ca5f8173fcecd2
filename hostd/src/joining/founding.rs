//! This host becomes the first of another cluster, which begins with what an old one had agreed on.
//!
//! All that could fail is done beside the present log. One rename decides, and the next start of the daemon carries it out.

use std::collections::BTreeSet;
use std::path::Path;

use api::ids::HostId;
use api::joining::Authority;
use api::names::Name;
use api::recovery::RestoreCheck;
use api::survey::StorageSurvey;
use api::units::Millis;
use api::users::AuditRecord;
use api::{ApiError, ErrorCode};
use futures_util::future::join_all;
use hostd_state::transitions::joining::listed;
use hostd_state::{Meta, State};
use hostd_sys::tasks::spawn_blocking;
use tracing::info;

use super::{Joining, files};
use crate::cluster;
use crate::errors::internal;
use crate::peers::Peers;
use crate::protection::configuration_backup::Backup;

impl Joining {
    /// Has this host go on without the others, which are lost for good: all of them are named by `give_up`, and none of them answers. Gives what
    /// is lost with them.
    pub async fn recover(
        &self,
        give_up: &[Name],
        audit: AuditRecord,
    ) -> Result<Vec<String>, ApiError> {
        let _files = self.shared.files.lock().await;
        self.not_joining()?;
        let joiner = &self.shared.joiner;
        let names = |state: &State| {
            let me = state.host(joiner.host)?;
            let others = state.hosts().filter(|host| host.id != me.id);
            Some(others.map(|host| host.name.clone()).collect())
        };
        let others: BTreeSet<Name> = joiner.cluster.read(names).ok_or_else(|| {
            ApiError::new(
                ErrorCode::WrongPhase,
                "this host has never received the cluster state",
                "recover the cluster on another host, or restore a backup",
            )
        })?;
        if others.is_empty() {
            return Err(ApiError::new(
                ErrorCode::WrongPhase,
                "this host is the only member of its cluster",
                "recovery is not needed",
            ));
        }
        if others != give_up.iter().cloned().collect() {
            let others: Vec<&str> = others.iter().map(Name::as_str).collect();
            return Err(ApiError::new(
                ErrorCode::Invalid,
                format!("the other hosts are {}", others.join(", ")),
                "list exactly these hosts; data stored only on their disks will be lost",
            ));
        }
        if let Some(lives) = joiner.cluster.answering().await.first() {
            let name = |state: &State| state.host(*lives).map(|host| host.name.to_string());
            let name = joiner.cluster.read(name);
            return Err(ApiError::new(
                ErrorCode::InUse,
                format!("host `{}` is still reachable", name.unwrap_or_default()),
                "bring enough hosts back to restore quorum, or power off that host and reinstall it before reuse",
            ));
        }
        self.begin_anew(audit, |folder| {
            let state = cluster::last_state(&folder.join("raft"));
            let state = state.map_err(|error| internal(FAILED, &error))?;
            Ok((state, None))
        })
        .await
    }

    /// Has this host, which has nothing of its own yet, become the first of a cluster with the state of a backup. Gives what was only on the
    /// disks of the hosts that are in there.
    pub async fn restore(
        &self,
        backup: Backup,
        audit: AuditRecord,
    ) -> Result<Vec<String>, ApiError> {
        let _files = self.shared.files.lock().await;
        self.not_joining()?;
        self.nothing_own()?;
        // What it says of this host's disk and VMs would be taken for true.
        if backup.state.host(self.shared.joiner.host).is_some() {
            return Err(ApiError::new(
                ErrorCode::WrongPhase,
                "this host was part of the cluster when the backup was made",
                "reinstall the host, then restore the backup",
            ));
        }
        check_administrator(&backup.state)?;
        check_hosts_are_off(&backup.state).await?;
        let joining = self.clone();
        self.begin_anew(audit, move |_| {
            // Something may have been made in the last moment.
            joining.nothing_own()?;
            Ok((backup.state, Some(backup.authority)))
        })
        .await
    }

    /// Ends this host's part in its cluster, and writes what the next start of the daemon begins with: a state, and what certifies the API if
    /// that is to change. If that fails it finds the old cluster.
    async fn begin_anew(
        &self,
        audit: AuditRecord,
        from: impl FnOnce(&Path) -> Result<(State, Option<Authority>), ApiError> + Send + 'static,
    ) -> Result<Vec<String>, ApiError> {
        let joiner = &self.shared.joiner;
        // From here on nothing is acknowledged any more that would be lost.
        joiner.cluster.clone().shutdown().await;
        let (folder, host) = (joiner.folder.clone(), joiner.host);
        let written = spawn_blocking(move || {
            let (mut state, authority) = from(&folder)?;
            let meta = Meta {
                audit: Some(audit),
                ..Meta::host(Millis::now())
            };
            let lost = state.found(host, &meta)?;
            // Only a backup brings its own authority.
            if authority.is_some() {
                state.suspend_tokens();
            }
            let written = files::found(&folder, host, &state, authority.as_ref());
            written.map_err(|error| internal(FAILED, &error))?;
            Ok::<_, ApiError>(lost)
        });
        let written = written.await;
        joiner.restart.cancel();
        let lost = written.map_err(|error| internal(FAILED, &error))??;
        info!(
            lost = lost.len(),
            "new cluster created; restarting the daemon"
        );
        Ok(lost)
    }
}

impl Backup {
    /// Restores the backup in memory, where no reconciler sees it. Blocks.
    pub(crate) fn check(self) -> Result<RestoreCheck, ApiError> {
        let (mut state, mut check) = (self.state, RestoreCheck::default());
        check_administrator(&state)?;
        check.hosts = state.hosts().map(|it| it.name.clone()).collect();
        let returning = state.live_vms().filter(|it| state.outlives_its_host(it));
        check.vms = returning.map(|it| state.qualified_name(it)).collect();
        check.lost = state.found(HostId::mint(), &Meta::host(Millis::now()))?;
        check.pools = state.pools().map(|it| it.name.clone()).collect();
        check.required_keys = state.cluster_keys_in_use();
        check.report = state.restore_report();
        check.report.survey = StorageSurvey::default();
        Ok(check)
    }
}

fn check_administrator(state: &State) -> Result<(), ApiError> {
    if state.setup_done() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Invalid,
        "the cluster in this backup has no administrator",
        "there is nothing to restore; run setup on this host",
    ))
}

/// Refuses to start a second cluster on the storage of a running one. Hosts are recognized by their
/// keys, so a reinstalled machine may have an old address. Silence proves nothing: the
/// administrator still has to power off the hosts that this one cannot reach.
async fn check_hosts_are_off(state: &State) -> Result<(), ApiError> {
    let peers = Peers::ephemeral(HostId::mint());
    let peers = &peers.map_err(|error| internal("could not probe the former hosts", &error))?;
    let mut probes = Vec::new();
    for host in state.hosts() {
        if let Some(peer) = host.peer.clone() {
            let (id, name) = (host.id, format!("`{}` at {}", host.name, peer.address.ip()));
            probes.push(async move { peers.answers(id, peer).await.then_some(name) });
        }
    }
    let running: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    if running.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::InUse,
        format!(
            "hosts of the backup are still running: {}",
            listed(&running)
        ),
        "power off all former hosts; to test the backup instead, run `lqx cluster check-backup`",
    ))
}

const FAILED: &str = "could not save the new cluster state; the existing cluster is unchanged";
