//! Sites, replicated VMs and recovery points as the API shows them.

use api::FaultCode;
use api::condition::Condition;
use api::ids::ProjectId;
use api::sites::{RecoveryPoint, Replica, ReplicaRole, Site};
use api::units::Millis;

use super::{findings, mapping, newer_settings};
use crate::records::backups::{BackupRecord, TargetRecord};
use crate::records::sites::{PointStatus, ReplicaRecord, SiteRecord, SiteStorage};
use crate::records::{Fault, Problem, State};

impl State {
    /// A site as the API shows it, without its credentials.
    pub fn site_view(&self, site: &SiteRecord) -> Site {
        let (host, target) = match site.storage {
            SiteStorage::Host(host) => (Some(host), None),
            SiteStorage::Target(target) => (None, Some(target)),
        };
        let peer = site.peer.as_ref();
        let of_repository = || self.backup_target(site.inbound)?.condition.clone();
        Site {
            id: site.id,
            name: site.name.clone(),
            paired: peer.is_some(),
            paused: site.is_paused,
            addresses: peer.map(|it| it.addresses.clone()).unwrap_or_default(),
            fingerprint: peer.map(|it| it.fingerprint.clone()),
            host,
            target,
            quota: site.quota,
            lock_hours: site.lock_hours,
            bandwidth_mib_per_second: site.bandwidth_mib_per_second,
            rules: site.rules.clone(),
            contact_at: site.contact_at,
            condition: site.condition.clone().or_else(of_repository),
            remedy: site.condition.as_ref().and_then(Problem::remedy),
            created_at: site.created_at,
            revision: site.revision,
        }
    }

    /// The project that owns, or will own, a replica's VM.
    pub fn replica_project(&self, replica: &ReplicaRecord) -> ProjectId {
        mapping::project(self, replica)
    }

    /// A replicated VM as the API shows it at the time `now`.
    pub fn replica_view(&self, replica: &ReplicaRecord, now: Millis) -> Replica {
        let site = self.site(replica.site);
        let site = site.expect("a site's replicas are removed with it");
        let (sending, receiving) = (&replica.sending, &replica.receiving);
        let sends = matches!(replica.role, ReplicaRole::Source | ReplicaRole::HandingOver);
        let receives = replica.role == ReplicaRole::Standby && !receiving.is_released;
        let point = self.shown_point(replica);
        let since = point.map_or(replica.role_since, |it| it.taken_at);
        let age = (sends || receives).then_some(now.0.abs_diff(since.0) / 1000);
        let [offered, confirmed] = [&sending.offered, &sending.confirmed]
            .map(|point| point.as_ref().map(|it| it.snapshot.as_str()));
        let is_pending = sends && (sending.sync_requested || offered != confirmed);
        let (unsupported_settings, would_not_boot) = newer_settings::unsupported(self, replica);
        Replica {
            unsupported_settings,
            would_not_boot,
            vm: replica.vm,
            name: self.replica_name(replica).clone(),
            project: self.replica_project(replica),
            site: site.id,
            site_name: site.name.clone(),
            role: replica.role,
            peer_role: replica.peer.as_ref().map(|it| it.role),
            rpo_minutes: replica.rpo_minutes,
            keep_points: replica.keep_points,
            point_at: point.map(|it| it.taken_at),
            lag_seconds: point.and(age),
            sent_bytes: point.map(|it| it.sent_bytes),
            rpo_missed: age.is_some_and(|age| age > u64::from(replica.rpo_minutes) * 60),
            syncing: is_pending || replica.job.is_some(),
            standby_ready: self.is_standby_ready(replica),
            start_held: sending.held_since.is_some(),
            saved_backup: replica.saved_backup.filter(|id| self.backup(*id).is_some()),
            task: replica.job,
            uses: findings::uses(self, replica),
            home: replica.is_home(),
            handed_back: sending.is_handed_back && (sends || sending.is_clean),
            condition: (replica.condition.clone())
                .or_else(|| self.standby_copy_problem(replica))
                .or_else(|| peer_standby_problem(replica, since)),
        }
    }

    /// A point counts only once the receiver has accepted it, and until it is found damaged.
    fn shown_point<'a>(&self, replica: &'a ReplicaRecord) -> Option<&'a PointStatus> {
        match replica.role {
            ReplicaRole::Source
            | ReplicaRole::HandingOver
            | ReplicaRole::FailedOver
            | ReplicaRole::Saving => replica.sending.confirmed.as_ref(),
            ReplicaRole::Standby => (replica.receiving.current_points().iter())
                .rfind(|it| self.backup(it.backup).is_some_and(BackupRecord::is_intact))
                .map(|it| &it.status),
            ReplicaRole::Recovered => replica.receiving.recovered_from.as_ref(),
        }
    }

    fn standby_copy_problem(&self, replica: &ReplicaRecord) -> Option<Condition> {
        let is_standby = replica.role == ReplicaRole::Standby;
        let mut disks = self.vm(replica.vm).filter(|_| is_standby)?.disks.iter();
        disks.find_map(|disk| {
            self.volume(disk.volume)?
                .on_demand
                .as_ref()?
                .problem
                .clone()
        })
    }

    /// The points that this cluster holds of a VM, newest first.
    pub fn recovery_points(&self, replica: &ReplicaRecord) -> Vec<RecoveryPoint> {
        let points = replica.receiving.points.iter().rev().filter_map(|point| {
            let backup = self.backup(point.backup)?;
            Some(RecoveryPoint {
                id: backup.id,
                taken_at: point.status.taken_at,
                received_at: point.received_at,
                sent_bytes: point.status.sent_bytes,
                quiesced: backup.stored.as_ref()?.contents.quiesced,
                condition: backup.condition.clone(),
            })
        });
        points.filter(|it| !self.is_deleting(it.id)).collect()
    }

    /// The backup targets that users have added.
    pub fn listed_backup_targets(&self) -> impl Iterator<Item = &TargetRecord> {
        (self.backup_targets()).filter(|it| self.site_of_target(it.id).is_none())
    }

    /// The backups that users manage: those on their own targets, and those on a site's target
    /// that are exempt from expiry.
    pub fn listed_backups(&self) -> impl Iterator<Item = &BackupRecord> {
        self.live_backups().filter(|backup| {
            let saved = self.replica(backup.vm).and_then(|it| it.saved_backup);
            let is_kept = backup.protected || saved == Some(backup.id) || self.is_spared(backup);
            self.site_of_target(backup.target).is_none() || (is_kept && backup.stored.is_some())
        })
    }
}

/// A source whose points arrive is still at risk if the other site cannot use them.
fn peer_standby_problem(replica: &ReplicaRecord, since: Millis) -> Option<Condition> {
    let peer = replica.peer.as_ref()?;
    let is_source = (replica.role, peer.role) == (ReplicaRole::Source, ReplicaRole::Standby);
    let problem = peer.problem.as_ref().filter(|_| is_source)?;
    let fault = Fault::new(
        FaultCode::StandbyFailed,
        format!("the other site reports: {problem}"),
        "check the alerts at the other site",
    );
    Some(fault.condition(since))
}
