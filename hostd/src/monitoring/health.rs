//! Watches this host's state partition, kernel and disks, and derives alerts from all hosts'
//! reports.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::Mutex;

use api::FaultCode;
use api::condition::Condition;
use api::events::Noun;
use api::health::{DiskHealth, DiskStatus, HostHealth, KernelMessage, PartitionSpace};
use api::ids::HostId;
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::names::Name;
use api::sensors::HostSensors;
use api::units::Millis;
use futures_util::future::join_all;
use hostd_sys::background;
use hostd_sys::engines;
use hostd_sys::tasks::spawn_blocking;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tracing::{error, info, warn};

use super::alerts::{about, alert};
use super::thresholds::Thresholds;
use super::{Monitor, PEER_TIMEOUT, hardware, lock, memory_tier};
use crate::balancing::fetch;
use crate::host::smart::{self, Reading};
use crate::host::{Roots, SystemApi, crashes, kernel_log};
use crate::loops::Pacer;

pub(super) const PATH: &str = "/monitoring/health";
const CRASH_ALERT_MS: u64 = 86_400_000;
const KERNEL_ALERT_MS: u64 = 3_600_000;
/// When the log gets a warning. The alert has its own threshold.
const FULL_WARNING_PERCENT: u64 = 85;

/// This host's latest measurements, and the other hosts' reports.
pub(crate) struct Health {
    pub(crate) roots: Roots,
    /// The state partition.
    pub(crate) state: PathBuf,
    space: Mutex<Option<PartitionSpace>>,
    conditions: Mutex<Vec<Condition>>,
    pub(crate) sensors: Mutex<HostSensors>,
    crash: Mutex<Option<KernelMessage>>,
    pub(super) memory: Mutex<memory_tier::Samples>,
    /// `None` until the disks have been read once.
    disks: Mutex<Option<Vec<Reading>>>,
    /// Keeping each host's last report prevents a missed reply from resolving an alert.
    reports: Mutex<BTreeMap<HostId, HostHealth>>,
}

impl Health {
    pub(crate) fn new(roots: Roots, state: PathBuf) -> Self {
        Self {
            roots,
            state,
            space: Mutex::default(),
            conditions: Mutex::default(),
            sensors: Mutex::default(),
            crash: Mutex::default(),
            memory: Mutex::default(),
            // A development host never reads its disks.
            disks: Mutex::new((!engines::is_bundled()).then(Vec::new)),
            reports: Mutex::default(),
        }
    }

    pub(crate) fn report(&self) -> HostHealth {
        let readings = self.readings().unwrap_or_default();
        let mut stalled = lock(&self.memory).clone();
        stalled.retain(|_, it| it.is_stalled);
        let mut conditions = lock(&self.conditions).clone();
        conditions.extend_from_slice(&lock(&self.sensors).conditions);
        HostHealth {
            stalled_vms: stalled.into_keys().collect(),
            state_partition: *lock(&self.space),
            conditions,
            last_crash: lock(&self.crash).clone(),
            last_kernel_error: kernel_log::summary().last_serious,
            disks: readings.into_iter().map(|it| it.health).collect(),
        }
    }

    /// The latest readings, or `None` before the first.
    pub(crate) fn readings(&self) -> Option<Vec<Reading>> {
        lock(&self.disks).clone()
    }

    pub(super) async fn load_crash(&self) {
        let (roots, state) = (self.roots.clone(), self.state.clone());
        let loaded =
            spawn_blocking(move || (crashes::archive(&roots, &state), crashes::last(&state)));
        let Ok((new, last)) = loaded.await else {
            return warn!("could not read the records of kernel crashes");
        };
        match &new {
            Ok(Some(crash)) => error!(cause = crash.message, "the kernel crashed before this boot"),
            Ok(None) => {}
            Err(error) => warn!(%error, "could not move the kernel's crash records out of pstore"),
        }
        let last = last.inspect_err(|error| warn!(%error, "could not list the kernel crashes"));
        *lock(&self.crash) = new.ok().flatten().or(last.ok().flatten());
    }

    pub(super) async fn watch_space(&self, data: &Path, mut pacer: Pacer) {
        let is_full = |it: PartitionSpace| it.used_percent() >= FULL_WARNING_PERCENT;
        loop {
            pacer.next().await;
            let (state, data) = (self.state.clone(), data.to_owned());
            if let Ok(Some(space)) = spawn_blocking(move || measure(&state, &data)).await {
                let before = lock(&self.space).replace(space);
                if is_full(space) && !before.is_some_and(is_full) {
                    let percent = space.used_percent();
                    warn!(percent, "the state partition is nearly full");
                }
            } else {
                background::failed(&"the state partition was not measured");
            }
        }
    }

    /// A development host leaves the workstation's disks alone.
    pub(super) async fn watch_disks(&self, mut pacer: Pacer) {
        while engines::is_bundled() {
            pacer.next().await;
            match smart::read_all(&self.roots).await {
                Ok(readings) => self.update_disks(readings),
                Err(error) => {
                    background::failed(&error);
                    warn!(%error, "could not read the disks' health");
                }
            }
        }
    }

    fn update_disks(&self, mut readings: Vec<Reading>) {
        let mut disks = lock(&self.disks);
        let known = disks.get_or_insert_default();
        for reading in &mut readings {
            let before = known.iter().find(|it| is_same(&it.health, &reading.health));
            let (disk, status) = (&reading.health, before.map(|it| it.health.status));
            if status == Some(disk.status) {
                continue;
            }
            let (name, serial, problems) = (&disk.name, &disk.serial, disk.problems.join("; "));
            match (disk.status, before) {
                (DiskStatus::Healthy, _) => info!(name, serial, "disk is healthy"),
                (DiskStatus::Warning, _) => warn!(name, serial, problems, "disk has a warning"),
                (DiskStatus::Failing, _) => error!(name, serial, problems, "disk is failing"),
                // A bad disk that stops answering has not recovered.
                (DiskStatus::Unknown, Some(before)) if is_bad(&before.health) => {
                    *reading = before.clone();
                }
                (DiskStatus::Unknown, _) => info!(name, problems, "disk health is unknown"),
            }
        }
        *known = readings;
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let (report, warnings) = (self.report(), kernel_log::summary().warnings);
        let help = "Kernel warnings and errors";
        registry.register("host_kernel_warnings", help, ConstCounter::new(warnings));
        hardware::register_metrics(&lock(&self.sensors), registry);
        let space = report.state_partition;
        for (name, help, value) in [
            (
                "host_state_size_bytes",
                "Size of the state partition",
                space.map(|it| it.total_bytes),
            ),
            (
                "host_state_free_bytes",
                "Available space on the state partition",
                space.map(|it| it.free_bytes),
            ),
            (
                "host_last_crash_timestamp_seconds",
                "Time of the last kernel crash",
                report.last_crash.map(|it| it.at.0 / 1000),
            ),
        ] {
            if let Some(value) = value {
                registry.register(name, help, ConstGauge::new(value.cast_signed()));
            }
        }
        for (name, help, value_of) in DISK_METRICS {
            let gauges = Family::<[(&'static str, String); 1], Gauge>::default();
            for disk in &report.disks {
                if let Some(value) = value_of(disk) {
                    let label = [("disk", disk.name.clone())];
                    gauges.get_or_create(&label).set(value);
                }
            }
            if !report.disks.is_empty() {
                registry.register(name, help, gauges);
            }
        }
    }
}

type DiskMetric = (&'static str, &'static str, fn(&DiskHealth) -> Option<i64>);

const DISK_METRICS: [DiskMetric; 4] = [
    ("disk_healthy", "Whether SMART reports no problem", |it| {
        (it.status != DiskStatus::Unknown).then_some(i64::from(!is_bad(it)))
    }),
    ("disk_temperature_celsius", "Disk temperature", |it| {
        it.temperature_celsius
    }),
    ("disk_wear_percent", "Used share of the endurance", |it| {
        it.wear_percent.map(u64::cast_signed)
    }),
    (
        "disk_media_errors",
        "Media errors in the disk's life",
        |it| it.media_errors.map(u64::cast_signed),
    ),
];

fn is_bad(disk: &DiskHealth) -> bool {
    matches!(disk.status, DiskStatus::Warning | DiskStatus::Failing)
}

/// A disk that does not answer may have no serial number.
fn is_same(before: &DiskHealth, now: &DiskHealth) -> bool {
    before.name == now.name && (now.serial.is_empty() || before.serial == now.serial)
}

/// `None` if the state shares the file system of the data, whose space is watched as local storage.
fn measure(state: &Path, data: &Path) -> Option<PartitionSpace> {
    if state.metadata().ok()?.dev() == data.metadata().ok()?.dev() {
        return None;
    }
    let fs = rustix::fs::statvfs(state).ok()?;
    Some(PartitionSpace {
        total_bytes: fs.f_blocks.saturating_mul(fs.f_frsize),
        free_bytes: fs.f_bavail.saturating_mul(fs.f_frsize),
    })
}

impl Monitor {
    /// Samples this host's conditions, and keeps the time at which each began.
    pub(super) async fn watch_conditions(
        self: Arc<Self>,
        system: Arc<dyn SystemApi>,
        mut pacer: Pacer,
    ) {
        loop {
            // The first pass is delayed, because links are still coming up when the daemon starts.
            pacer.next().await;
            if let Ok(system) = system
                .system()
                .await
                .inspect_err(|it| background::failed(it))
            {
                let mut found = system.conditions;
                let is_witness = self.cluster.read(|state| state.is_witness(self.host));
                found.retain(|it| !is_witness || it.code != FaultCode::NoVirtualization);
                let mut known = lock(&self.health.conditions);
                for condition in &mut found {
                    let earlier = known.iter().find(|it| it.code == condition.code);
                    condition.since = earlier.map_or(condition.since, |it| it.since);
                }
                *known = found;
            }
        }
    }

    /// Polls the hosts that are up.
    pub(super) async fn health_alerts(&self, limits: &Thresholds) -> Vec<Alert> {
        let hosts: Vec<_> = self.cluster.read(|state| {
            let hosts = state.hosts().filter(|it| it.is_up() || it.id == self.host);
            hosts.map(|it| (it.id, it.name.clone())).collect()
        });
        let ids: Vec<HostId> = hosts.iter().map(|(id, _)| *id).collect();
        let replies = join_all(ids.iter().map(|host| self.health_of(*host))).await;
        let mut reports = lock(&self.health.reports);
        reports.retain(|host, _| ids.contains(host));
        let mut found = Vec::new();
        for ((host, name), reply) in hosts.into_iter().zip(replies) {
            reports.extend(reply.map(|report| (host, report)));
            if let Some(report) = reports.get(&host) {
                found.extend(alerts(host, &name, report, limits, Millis::now()));
                for vm in &report.stalled_vms {
                    found.extend(
                        self.cluster
                            .read(|state| memory_tier::stall_alert(state, host, *vm)),
                    );
                }
            }
        }
        found
    }

    async fn health_of(&self, host: HostId) -> Option<HostHealth> {
        match host == self.host {
            true => Some(self.health.report()),
            false => fetch(&*self.others, host, PATH, PEER_TIMEOUT).await.ok(),
        }
    }
}

fn alerts(
    host: HostId,
    name: &Name,
    report: &HostHealth,
    limits: &Thresholds,
    now: Millis,
) -> Vec<Alert> {
    let mut found = Vec::new();
    let mut raise = |kind, severity, problem: String, hint| {
        let alert = alert(kind, severity, format!("host `{name}`: {problem}"), hint);
        found.push(about(alert, Noun::Host, host.0, name));
    };
    let is_within = |it: &KernelMessage, period| now.0.saturating_sub(it.at.0) < period;

    for it in &report.conditions {
        let severity = match &it.code {
            FaultCode::NoVirtualization | FaultCode::NoLink | FaultCode::AddressConflict => {
                Critical
            }
            FaultCode::UplinkDegraded
            | FaultCode::NetworkSettings
            | FaultCode::ClockWrong
            | FaultCode::DiskUnresponsive => Warning,
            FaultCode::PowerAbandoned => Warning,
            code => match hardware::severity(code) {
                Some(severity) => severity,
                None => continue,
            },
        };
        raise(
            it.code.as_str(),
            severity,
            it.cause.clone(),
            it.next.as_str(),
        );
    }
    let percent = report.state_partition.map(PartitionSpace::used_percent);
    if let Some(percent) = percent
        && let Some(severity) = limits.percent("state_partition_nearly_full", host.0, percent)
    {
        let problem = format!("the state partition is {percent}% full");
        let hint = "report this with `lqx support-bundle`; a full partition makes the host leave the quorum";
        raise("state_partition_nearly_full", severity, problem, hint);
    }
    if let Some(crash) = &report.last_crash
        && is_within(crash, CRASH_ALERT_MS)
    {
        let problem = format!("the kernel crashed: {}", crash.message);
        let hint =
            "check the server's hardware log; `lqx support-bundle` has the kernel's last messages";
        raise("host_crashed", Warning, problem, hint);
    }
    if let Some(error) = &report.last_kernel_error
        && is_within(error, KERNEL_ALERT_MS)
    {
        let problem = format!("the kernel reported: {}", error.message);
        let hint = "read `lqx host logs`, and check the hardware that the message names";
        raise("host_kernel_error", Warning, problem, hint);
    }
    for (kind, status, severity) in [
        ("disk_failing", DiskStatus::Failing, Critical),
        ("disk_warning", DiskStatus::Warning, Warning),
    ] {
        let disks: Vec<_> = report
            .disks
            .iter()
            .filter(|it| it.status == status)
            .collect();
        if let Some(disk) = disks.first() {
            let reasons = disk.problems.join("; ");
            let mut problem = format!("disk {} (serial {}): {reasons}", disk.name, disk.serial);
            if disks.len() > 1 {
                problem += &format!(" ({} disks in all)", disks.len());
            }
            let hint = "see `lqx host health`; back up the disk's data and plan its replacement";
            raise(kind, severity, problem, hint);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(serial: &str, status: DiskStatus) -> DiskHealth {
        DiskHealth {
            name: "sda".to_owned(),
            serial: serial.to_owned(),
            status,
            ..DiskHealth::default()
        }
    }

    #[test]
    fn conditions_are_reported_and_raise_alerts() {
        let health = Health::new(Roots::default(), PathBuf::new());
        let codes = [
            FaultCode::NoLink,
            FaultCode::NoDriver,
            FaultCode::UplinkDegraded,
            FaultCode::NetworkSettings,
        ];
        let conditions = codes.map(|code| Condition {
            code,
            cause: String::new(),
            since: Millis(0),
            next: String::new(),
            reason: None,
        });
        *lock(&health.conditions) = conditions.into();
        let name = "a".parse().unwrap();
        let found = alerts(
            HostId::mint(),
            &name,
            &health.report(),
            &Thresholds::default(),
            Millis(0),
        );
        let found: Vec<_> = found.iter().map(|it| (&*it.kind, it.severity)).collect();
        assert_eq!(
            found,
            [
                ("no_link", Critical),
                ("uplink_degraded", Warning),
                ("network_settings", Warning)
            ]
        );
    }

    #[test]
    fn kernel_alerts_expire_and_the_others_follow_their_cause() {
        let message = KernelMessage {
            at: Millis(0),
            message: "Oops".to_owned(),
        };
        let kinds = |free_bytes, now| {
            let report = HostHealth {
                stalled_vms: Vec::new(),
                conditions: Vec::new(),
                state_partition: Some(PartitionSpace {
                    total_bytes: 100,
                    free_bytes,
                }),
                last_crash: Some(message.clone()),
                last_kernel_error: Some(message.clone()),
                disks: vec![
                    disk("1", DiskStatus::Failing),
                    disk("2", DiskStatus::Unknown),
                ],
            };
            let found = alerts(
                HostId::mint(),
                &"a".parse().unwrap(),
                &report,
                &Thresholds::default(),
                Millis(now),
            );
            let found = found
                .iter()
                .map(|it| format!("{} {:?}", it.kind, it.severity));
            found.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(
            kinds(5, 0),
            "state_partition_nearly_full Critical, host_crashed Warning, \
             host_kernel_error Warning, disk_failing Critical"
        );
        assert_eq!(
            kinds(15, KERNEL_ALERT_MS),
            "state_partition_nearly_full Warning, host_crashed Warning, disk_failing Critical"
        );
        assert_eq!(kinds(16, CRASH_ALERT_MS), "disk_failing Critical");
    }

    #[test]
    fn a_bundle_names_smart_data_as_missing_until_the_disks_are_read() {
        let health = Health::new(Roots::default(), PathBuf::new());
        let smart_files = || {
            let files = health.evidence().into_iter();
            let files = files.filter(|(name, _)| name.starts_with("smart"));
            Vec::from_iter(files.map(|(name, content)| (name, content.is_ok())))
        };
        *lock(&health.disks) = None;
        assert_eq!(smart_files(), [("smart".to_owned(), false)]);
        health.update_disks(vec![Reading {
            health: disk("1", DiskStatus::Healthy),
            output: String::new(),
        }]);
        assert_eq!(smart_files(), [("smart/sda.json".to_owned(), true)]);
    }

    #[test]
    fn a_failing_disk_that_stops_answering_stays_failing_until_it_is_replaced() {
        let health = Health::new(Roots::default(), PathBuf::new());
        let update = |serial, status| {
            health.update_disks(vec![Reading {
                health: disk(serial, status),
                output: String::new(),
            }]);
            health.report().disks[0].status
        };
        assert_eq!(update("1", DiskStatus::Failing), DiskStatus::Failing);
        assert_eq!(update("1", DiskStatus::Unknown), DiskStatus::Failing);
        assert_eq!(update("2", DiskStatus::Unknown), DiskStatus::Unknown);
    }
}
