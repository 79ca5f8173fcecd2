//! Polls this host's BMC and memory controllers, and derives conditions and metrics from them.
//!
//! Everything else reads the last result, so a slow BMC delays only this loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fs, io};

use api::FaultCode;
use api::condition::Condition;
use api::monitoring::Severity;
use api::sensors::SensorComponent::{Fan, Memory, Other, PowerSupply, Temperature};
use api::sensors::SensorStatus::{Failing, Healthy, Unknown, Warning};
use api::sensors::{BmcEvent, BmcState, HostSensors, Sensor, SensorComponent};
use api::units::Millis;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{background, lock};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tracing::{info, warn};

use super::Health;
use crate::host::bmc::{Bmc, Query, output};
use crate::host::{Roots, SystemApi, text};
use crate::loops::Pacer;

/// Reading a log of several thousand events takes more than a minute.
const ANSWER_WITHIN: Duration = Duration::from_secs(180);
const SIMULATED_PERIOD: Duration = Duration::from_secs(1);
/// Some BMCs add records when a part is installed.
const POLLS_PER_RECORDS: u32 = 60;
/// A BMC or a sensor may miss this many polls in a row without consequence.
const MISSES_MAX: u32 = 2;
/// A power supply or fan that stays absent for this many polls, a day, was removed on purpose.
const MISSES_UNTIL_REMOVED: u32 = 1440;
const EVENT_ALERT_MS: u64 = 86_400_000;
const EVENTS_KEPT: usize = 50;

/// Each component's name in messages, and the codes of its warning and of its failure.
const COMPONENTS: [(SensorComponent, &str, [FaultCode; 2]); 5] = [
    (
        PowerSupply,
        "power supply",
        [FaultCode::PowerSupplyWarning, FaultCode::PowerSupplyFailing],
    ),
    (Fan, "fan", [FaultCode::FanWarning, FaultCode::FanFailing]),
    (
        Temperature,
        "temperature",
        [
            FaultCode::TemperatureWarning,
            FaultCode::TemperatureCritical,
        ],
    ),
    (
        Memory,
        "memory",
        [FaultCode::MemoryWarning, FaultCode::MemoryFailing],
    ),
    (
        Other,
        "hardware",
        [FaultCode::HardwareWarning, FaultCode::HardwareFailing],
    ),
];

/// The severity of the alert for a condition of this module.
pub(super) fn severity(code: &FaultCode) -> Option<Severity> {
    match COMPONENTS.iter().find(|it| it.2.contains(code)) {
        Some((.., [_, failure])) if failure == code => Some(Severity::Critical),
        Some(_) => Some(Severity::Warning),
        None => matches!(code, FaultCode::BmcUnresponsive | FaultCode::BmcLogFull)
            .then_some(Severity::Warning),
    }
}

pub(super) async fn watch(health: &Health, system: Arc<dyn SystemApi>, mut pacer: Pacer) {
    let mut poller = Poller::default();
    loop {
        pacer.next().await;
        let (system, roots) = (system.clone(), health.roots.clone());
        let found = spawn_blocking(move || {
            let counts = ["ce_count", "ue_count"].map(|it| memory_errors(&roots, it));
            (system.bmc(), counts)
        });
        let Ok((bmc, [corrected, uncorrected])) = found.await else {
            background::failed(&"the hardware was not read");
            continue;
        };
        poller.report.corrected_memory_errors = corrected;
        poller.report.uncorrected_memory_errors = uncorrected;
        let publish = |report: &HostSensors| lock(&health.sensors).clone_from(report);
        poller.poll(bmc.as_deref(), &publish).await;
        if bmc.is_some_and(|it| it.is_simulated()) {
            pacer.pause(SIMULATED_PERIOD);
        }
    }
}

/// Sums a counter of the kernel's EDAC drivers over all memory controllers.
fn memory_errors(roots: &Roots, counter: &str) -> Option<u64> {
    let controllers = fs::read_dir(roots.sys.join("devices/system/edac/mc")).ok()?;
    let counts = controllers.filter_map(|it| text(it.ok()?.path().join(counter)).parse().ok());
    counts.reduce(u64::saturating_add)
}

#[derive(Default)]
struct Poller {
    report: HostSensors,
    records: Vec<u8>,
    /// Polls that remain until the records are read again.
    records_left: u32,
    /// Each sensor's last known reading, and the number of polls that it has missed since.
    known: BTreeMap<String, (Sensor, u32)>,
    /// The event log, which is read again only when its summary changes.
    log: String,
    log_summary: String,
    failures: Failures,
    log_failures: Failures,
}

/// The number of failed attempts in a row, and the last cause.
#[derive(Default)]
struct Failures(u32, String);

impl Failures {
    fn record(&mut self, result: io::Result<()>) {
        *self = match result.inspect_err(|error| background::failed(error)) {
            Ok(()) => Self::default(),
            Err(error) => Self(self.0 + 1, error.to_string()),
        };
    }
}

type Publish<'a> = &'a (dyn Fn(&HostSensors) + Sync);

impl Poller {
    async fn poll(&mut self, bmc: Option<&dyn Bmc>, publish: Publish<'_>) {
        let result = match bmc {
            Some(bmc) => self.read_sensors(bmc).await,
            None if self.report.read_at.is_some() => Err(io::Error::other("it has disappeared")),
            None => Ok(()),
        };
        let answering = bmc.filter(|_| result.is_ok());
        self.report.bmc = match answering {
            Some(bmc) if bmc.is_simulated() => BmcState::Simulated,
            Some(_) => BmcState::Responding,
            None if result.is_ok() => BmcState::Absent,
            None => BmcState::Unresponsive,
        };
        self.failures.record(result);
        // A long or unreadable log must not hold back the news of a failure, so it comes second,
        // and is retried only hourly once it keeps failing.
        self.assess(Millis::now());
        publish(&self.report);
        if let Some(bmc) = answering
            && (self.log_failures.0 <= MISSES_MAX || self.records_left == 0)
        {
            let result = self.read_log(bmc).await;
            self.log_failures.record(result);
            self.assess(Millis::now());
            publish(&self.report);
        }
    }

    async fn read_sensors(&mut self, bmc: &dyn Bmc) -> io::Result<()> {
        if self.records_left == 0 {
            match ask(bmc, Query::Records).await {
                Ok(records) => self.records = records,
                Err(error) if self.records.is_empty() => return Err(error),
                Err(error) => warn!(%error, "could not refresh the BMC's list of sensors"),
            }
            self.records_left = POLLS_PER_RECORDS;
        }
        self.records_left -= 1;
        let sensors = output::sensors(&self.records, &ask_text(bmc, Query::Sensors).await?);
        // A restarting BMC lists only some sensors, which must not end the alerts of the others.
        let has_shrunk = sensors.len() < self.report.sensors.len();
        if has_shrunk && (sensors.is_empty() || self.failures.0 < MISSES_MAX) {
            self.records_left = 0;
            return Err(io::Error::other("sensors are missing from its list"));
        }
        (self.report.sensors, self.report.read_at) = (sensors, Some(Millis::now()));
        self.bridge_gaps();
        Ok(())
    }

    async fn read_log(&mut self, bmc: &dyn Bmc) -> io::Result<()> {
        let summary = ask_text(bmc, Query::LogSummary).await?;
        if summary != self.log_summary {
            self.log = ask_text(bmc, Query::Log).await?;
            self.log_summary = summary;
        }
        let clock = ask_text(bmc, Query::Clock).await?;
        let now = Millis::now();
        let mut events = output::events(&self.log, &clock, now).into_iter();
        self.report.events = events.by_ref().take(EVENTS_KEPT).collect();
        let alerting = events.filter(|it| raises_alert(it, now));
        self.report.events.extend(alerting.take(EVENTS_KEPT));
        Ok(())
    }

    /// Keeps a reading for a few missed polls. After that, a power supply or fan gets a warning,
    /// because many BMCs report a dead or pulled one like an empty bay.
    fn bridge_gaps(&mut self) {
        let is_listed = |name: &String| self.report.sensors.iter().any(|it| it.name == *name);
        self.known.retain(|name, _| is_listed(name));
        for sensor in &mut self.report.sensors {
            if sensor.status != Unknown {
                self.known.insert(sensor.name.clone(), (sensor.clone(), 0));
            } else if let Some((last, misses)) = self.known.get_mut(&sensor.name) {
                *misses += 1;
                if *misses <= MISSES_MAX {
                    sensor.clone_from(last);
                } else if *misses <= MISSES_UNTIL_REMOVED
                    && matches!(sensor.component, PowerSupply | Fan)
                {
                    sensor.status = last.status.max(Warning);
                    sensor.reading += &format!(" (was: {})", last.reading);
                }
            }
        }
    }

    /// Derives the conditions: at most one for each component, with its worst problem first.
    fn assess(&mut self, now: Millis) {
        let before = std::mem::take(&mut self.report.conditions);
        let mut found = Vec::new();
        let mut add = |code: FaultCode, cause: String, next: &str| {
            let since = before.iter().find(|it| it.code == code).map(|it| it.since);
            if since.is_none() {
                warn!(code = code.as_str(), cause, "a hardware problem began");
            }
            found.push(Condition {
                code,
                cause,
                since: since.unwrap_or(now),
                next: next.to_owned(),
                reason: None,
            });
        };
        for (component, noun, codes) in COMPONENTS {
            let sensors = self.report.sensors.iter();
            let sensors = sensors.map(|it| (it.component, it.status, &it.name, &it.reading));
            let events = self.report.events.iter().filter(|it| raises_alert(it, now));
            let events = events.map(|it| (it.component, it.status, &it.sensor, &it.message));
            let mut problems = Vec::from_iter(sensors.chain(events));
            problems.retain(|it| it.0 == component && it.1 >= Warning);
            if let Some((_, status, name, reading)) = problems.iter().rev().max_by_key(|it| it.1) {
                let reading = match reading.split_once(", ") {
                    Some((first, rest)) if output::rate(first) == Healthy => rest,
                    _ => reading.as_str(),
                };
                let mut cause = format!("{noun} problem: {name}: {reading}");
                if problems.len() > 1 {
                    cause += &format!(" (and {} more)", problems.len() - 1);
                }
                let next = "check or replace the part; the host's Health tab lists all sensors";
                add(codes[usize::from(*status == Failing)].clone(), cause, next);
            }
        }
        let parts = [(&self.failures, "sensors"), (&self.log_failures, "log")];
        if let Some((failures, part)) = parts.iter().find(|(it, _)| it.0 > MISSES_MAX) {
            let cause = format!("could not read the BMC's {part}: {}", failures.1);
            let next = "reset the BMC; until then, hardware failures may go unnoticed";
            add(FaultCode::BmcUnresponsive, cause, next);
        }
        if output::has_overflowed(&self.log_summary) {
            let cause = "the BMC's event log is full and has dropped events".to_owned();
            let next = "save and clear the log in the BMC's web interface";
            add(FaultCode::BmcLogFull, cause, next);
        }
        for old in before {
            if !found.iter().any(|it| it.code == old.code) {
                info!(code = old.code.as_str(), "a hardware problem ended");
            }
        }
        self.report.conditions = found;
    }
}

async fn ask(bmc: &dyn Bmc, query: Query) -> io::Result<Vec<u8>> {
    let reply = tokio::time::timeout(ANSWER_WITHIN, bmc.query(query)).await;
    reply.map_err(|_| io::Error::other(format!("no answer in {} s", ANSWER_WITHIN.as_secs())))?
}

async fn ask_text(bmc: &dyn Bmc, query: Query) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&ask(bmc, query).await?).into_owned())
}

/// Memory, processor and bus errors often leave no trace but an event. For other parts, the sensor
/// shows whether the problem persists.
fn raises_alert(event: &BmcEvent, now: Millis) -> bool {
    let kinds = ["Memory", "Processor", "Critical Interrupt"];
    let is_recent = |at: Millis| now.0.saturating_sub(at.0) < EVENT_ALERT_MS;
    event.status >= Warning
        && event.at.is_some_and(is_recent)
        && kinds.iter().any(|it| event.sensor.starts_with(it))
}

pub(super) fn register_metrics(report: &HostSensors, registry: &mut Registry) {
    for (kind, count) in [
        ("corrected", report.corrected_memory_errors),
        ("uncorrected", report.uncorrected_memory_errors),
    ] {
        if let Some(count) = count {
            let name = format!("host_memory_{kind}_errors");
            registry.register(name, "ECC errors since the boot", ConstCounter::new(count));
        }
    }
    if matches!(report.bmc, BmcState::Pending | BmcState::Absent) {
        return;
    }
    let is_up = report.bmc != BmcState::Unresponsive;
    let gauge = ConstGauge::new(i64::from(is_up));
    registry.register("host_bmc_up", "Whether the BMC answers", gauge);
    let mut family = |name: &str, help: &str, value_of: &dyn Fn(&Sensor) -> Option<f64>| {
        let gauges = Family::<[(&'static str, String); 2], Gauge<f64, AtomicU64>>::default();
        // Old readings would look current.
        for sensor in report.sensors.iter().filter(|_| is_up) {
            let component = COMPONENTS.iter().find(|it| it.0 == sensor.component);
            if let (Some(value), Some((_, noun, _))) = (value_of(sensor), component) {
                let component = ("component", noun.replace(' ', "_"));
                let labels = [component, ("sensor", sensor.name.clone())];
                gauges.get_or_create(&labels).set(value);
            }
        }
        registry.register(format!("host_sensor_{name}"), help, gauges);
    };
    family("status", "0 is healthy, 1 a warning, 2 a failure", &|it| {
        let rank = [Healthy, Warning, Failing].iter();
        rank.zip([0.0, 1.0, 2.0])
            .find_map(|(status, value)| (*status == it.status).then_some(value))
    });
    for (name, unit) in [
        ("celsius", "degrees C"),
        ("rpm", "RPM"),
        ("percent", "percent"),
        ("volts", "Volts"),
        ("amperes", "Amps"),
        ("watts", "Watts"),
    ] {
        let value = |it: &Sensor| it.value.filter(|_| it.unit.as_deref() == Some(unit));
        family(name, "Reading of a BMC sensor", &value);
    }
}

#[cfg(test)]
mod tests;
