//! Polls a scripted BMC.

use std::sync::Mutex;

use api::FaultCode;
use futures_util::future::BoxFuture;

use super::*;

const PRESENT: &str = "Presence detected";
const FAILED: &str = "Presence detected, Failure detected";

/// A BMC with one power supply.
#[derive(Default)]
struct Script {
    supply: &'static str,
    log: String,
    has_overflowed: bool,
    is_restarting: bool,
    hangs_at: Option<Query>,
    asked: Mutex<Vec<Query>>,
}

impl Bmc for Script {
    fn query(&self, query: Query) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        lock(&self.asked).push(query);
        if self.hangs_at == Some(query) {
            return Box::pin(std::future::pending());
        }
        let (entries, overflow) = (self.log.lines().count(), self.has_overflowed);
        let reply = match query {
            Query::Records if self.is_restarting => Vec::new(),
            Query::Records => {
                b"\0\0\x51\x02\x0f\x20\0\x01\x0a\x01\0\0\x08\x6f\0\0\0\0\x01\0".into()
            }
            Query::Sensors => format!("PS1 | 01h | ok | 10.1 | {}", self.supply).into(),
            Query::LogSummary => format!("Entries : {entries}\nOverflow : {overflow}\n").into(),
            Query::Log => self.log.clone().into(),
            Query::Clock => "03/10/26 12:00:00 UTC".into(),
        };
        Box::pin(std::future::ready(Ok(reply)))
    }
}

fn script(supply: &'static str) -> Script {
    Script {
        supply,
        ..Script::default()
    }
}

/// Polls `count` times, and returns the codes of the conditions.
async fn poll(poller: &mut Poller, bmc: &Script, count: u32) -> Vec<String> {
    for _ in 0..count {
        poller.poll(Some(bmc), &|_| ()).await;
    }
    let conditions = poller.report.conditions.iter();
    conditions.map(|it| it.code.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_failure_outlasts_a_hung_bmc_and_ends_with_the_repair() {
    let (mut poller, mut bmc) = (Poller::default(), script(FAILED));
    assert_eq!(poll(&mut poller, &bmc, 1).await, ["power_supply_failing"]);
    bmc.hangs_at = Some(Query::Sensors);
    assert_eq!(poll(&mut poller, &bmc, 2).await, ["power_supply_failing"]);
    let codes = poll(&mut poller, &bmc, 1).await;
    assert_eq!(codes, ["power_supply_failing", "bmc_unresponsive"]);
    let severities = Vec::from_iter(
        codes
            .iter()
            .filter_map(|it| severity(&FaultCode::parse(it))),
    );
    assert_eq!(severities, [Severity::Critical, Severity::Warning]);
    assert_eq!(poller.report.bmc, BmcState::Unresponsive);
    assert!(poll(&mut poller, &script(PRESENT), 1).await.is_empty());
    assert_eq!(poller.report.bmc, BmcState::Responding);
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_published_while_the_log_is_being_read() {
    let (mut poller, mut bmc) = (Poller::default(), script(FAILED));
    bmc.hangs_at = Some(Query::Log);
    let published = Mutex::new(0);
    let publish = |it: &HostSensors| *lock(&published) = it.conditions.len();
    let polling = poller.poll(Some(&bmc), &publish);
    let result = tokio::time::timeout(Duration::from_secs(1), polling).await;
    assert!(result.is_err());
    assert_eq!(*lock(&published), 1);
}

#[tokio::test(start_paused = true)]
async fn sensors_stay_current_if_the_log_or_the_records_are_unreadable() {
    let (mut poller, mut bmc) = (Poller::default(), script(PRESENT));
    bmc.hangs_at = Some(Query::Log);
    assert_eq!(poll(&mut poller, &bmc, 10).await, ["bmc_unresponsive"]);
    assert_eq!(poller.report.bmc, BmcState::Responding);
    let asked = lock(&bmc.asked).clone();
    assert_eq!(asked.iter().filter(|it| **it == Query::Log).count(), 3);
    (bmc.hangs_at, bmc.supply) = (Some(Query::Records), FAILED);
    let codes = poll(&mut poller, &bmc, POLLS_PER_RECORDS).await;
    assert_eq!(codes, ["power_supply_failing"]);
}

#[tokio::test]
async fn a_restarting_bmc_without_sensors_ends_no_alert() {
    let (mut poller, mut bmc) = (Poller::default(), script(FAILED));
    poll(&mut poller, &bmc, POLLS_PER_RECORDS).await;
    bmc.is_restarting = true;
    assert_eq!(poll(&mut poller, &bmc, 1).await, ["power_supply_failing"]);
    assert!(poll(&mut poller, &script(PRESENT), 1).await.is_empty());
}

#[tokio::test]
async fn an_empty_bay_is_a_problem_only_for_a_day_after_it_was_occupied() {
    let (mut poller, empty) = (Poller::default(), script(""));
    assert!(poll(&mut poller, &empty, 5).await.is_empty());
    assert!(poll(&mut poller, &script(PRESENT), 1).await.is_empty());
    assert!(poll(&mut poller, &empty, MISSES_MAX).await.is_empty());
    assert_eq!(poll(&mut poller, &empty, 1).await, ["power_supply_warning"]);
    assert_eq!(
        poller.report.conditions[0].cause,
        "power supply problem: PS1: Absent (was: Presence detected)"
    );
    let codes = poll(&mut poller, &empty, MISSES_UNTIL_REMOVED).await;
    assert!(codes.is_empty());
}

#[tokio::test]
async fn only_recent_events_without_a_lasting_sensor_raise_alerts() {
    let (mut poller, mut bmc) = (Poller::default(), script(PRESENT));
    let unplugged = "2 | 03/10/26 | 11:00:00 | Power Supply PS1 | AC lost | Asserted\n";
    bmc.log = "1 | 03/09/26 | 11:00:00 | Memory A1 | Uncorrectable ECC | Asserted\n".to_owned();
    bmc.log += unplugged;
    assert!(poll(&mut poller, &bmc, 3).await.is_empty());
    for query in [Query::Records, Query::Log] {
        let count = lock(&bmc.asked).iter().filter(|it| **it == query).count();
        assert_eq!(count, 1, "{query:?}");
    }

    // A flood of other events does not hide the error.
    bmc.log += "3 | 03/10/26 | 11:00:00 | Memory B2 | Correctable ECC | Asserted\n";
    bmc.log += &unplugged.repeat(4000);
    bmc.has_overflowed = true;
    let codes = poll(&mut poller, &bmc, 1).await;
    assert_eq!(codes, ["memory_warning", "bmc_log_full"]);
    assert_eq!(poller.report.events.len(), EVENTS_KEPT + 1);
    assert!(poll(&mut poller, &script(PRESENT), 1).await.is_empty());
}

#[tokio::test]
async fn a_host_without_a_bmc_has_no_problem_and_counts_memory_errors() {
    let dir = tempfile::tempdir().unwrap();
    let roots = Roots::below(dir.path());
    assert_eq!(memory_errors(&roots, "ce_count"), None);
    for (name, count) in [("mc0", "2\n"), ("mc1", "5\n"), ("power", "")] {
        let controller = roots.sys.join("devices/system/edac/mc").join(name);
        fs::create_dir_all(&controller).unwrap();
        fs::write(controller.join("ce_count"), count).unwrap();
    }
    let mut poller = Poller::default();
    poller.report.corrected_memory_errors = memory_errors(&roots, "ce_count");
    for _ in 0..5 {
        poller.poll(None, &|_| ()).await;
    }
    assert_eq!(poller.report.bmc, BmcState::Absent);
    assert!(poller.report.conditions.is_empty());
    let (mut registry, mut metrics) = (Registry::default(), String::new());
    register_metrics(&poller.report, &mut registry);
    prometheus_client::encoding::text::encode(&mut metrics, &registry).unwrap();
    assert!(metrics.contains("host_memory_corrected_errors_total 7"));
    assert!(!metrics.contains("bmc"), "{metrics}");
}
