//! Rules on a real state, with measurements and times that the test supplies.

use std::time::Instant;

use api::ids::{HostId, TaskId};
use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta, VmReport};
use serde_json::{Value, from_value, json};

use super::super::Survey;
use super::super::thresholds::Thresholds;
use super::*;

const HOST: HostId = HostId(Uuid::from_u128(1));

/// Running VMs, of which the even ones have the tag `db`.
#[derive(Default)]
struct Lab {
    state: State,
    measured: Measurements,
    timers: Timers,
    raised: Raised,
}

fn vm(number: u128) -> VmId {
    VmId(Uuid::from_u128(1000 + number))
}

impl Lab {
    fn with_vms(count: u128) -> Self {
        let mut lab = Self::default();
        lab.apply(&Command::LevelRaise { level: LEVEL });
        lab.apply(&Command::HostRegister {
            host: HOST,
            name: "a".parse().unwrap(),
            version: "0".into(),
            inventory: api::hosts::Inventory {
                memory: api::units::Mib(16 << 20),
                cpus: 4096,
                kvm: true,
                ..Default::default()
            },
            fingerprint: String::new(),
        });
        for number in 0..count {
            let spec = json!({
                "name": format!("vm-{number}"), "memory": 64, "vcpus": 1, "boot": {"firmware": {}},
                "tags": [if number % 2 == 0 { "db" } else { "web" }],
            });
            let vm = vm(number);
            lab.apply(&Command::VmCreate {
                vm,
                host: HOST,
                spec: from_value(spec).unwrap(),
                macs: Vec::new(),
            });
            lab.apply(&Command::VmStart {
                vm,
                task: TaskId::mint(),
                from_reserve: false,
            });
            for report in [VmReport::Starting, VmReport::Running] {
                lab.observe(vm, report);
            }
        }
        lab
    }

    fn apply(&mut self, command: &Command) {
        let (revision, meta) = (self.state.revision() + 1, Meta::host(Millis(1)));
        self.state.apply(revision, &meta, command).unwrap();
    }

    fn observe(&mut self, vm: VmId, report: VmReport) {
        self.apply(&Command::VmObserved {
            vm,
            generation: 1,
            report,
        });
    }

    fn rule(&mut self, name: &str, spec: Value) {
        let change = from_value(json!({"rule": {"name": name, "spec": spec}})).unwrap();
        self.apply(&Command::AlertPolicy { change });
    }

    fn latency_rule(&mut self, warning: u32) {
        let spec = json!({
            "metric": "disk_latency_ms", "levels": {"warning": warning, "critical": 100},
            "selection": {"tags": ["db"]}, "seconds": 120,
        });
        self.rule("Slow", spec);
    }

    fn set_latency(&mut self, numbers: std::ops::Range<u128>, ms: f32) {
        for number in numbers {
            let figures = self.measured.contention.vms.entry(vm(number));
            figures.or_default().disk_latency_ms = ms;
        }
    }

    fn evaluate(&mut self, minute: u64) -> Vec<Alert> {
        let alerts = self.timers.evaluate(&Round {
            state: &self.state,
            measured: &self.measured,
            raised: &self.raised,
            now: Millis(minute * 60_000),
            elapsed: Duration::from_secs(minute * 60),
        });
        self.raised = Raised::from_iter(alerts.iter().map(|it| (it.id.clone(), it.severity)));
        alerts
    }

    /// One letter for each minute, in which the first two VMs have the given latency.
    fn severities(&mut self, first_minute: u64, latencies: &[u16]) -> String {
        let letters = (first_minute..).zip(latencies).map(|(minute, ms)| {
            self.set_latency(0..2, f32::from(*ms));
            match &self.evaluate(minute)[..] {
                [] => '-',
                [it] if it.severity == Warning => 'w',
                [_] => 'C',
                more => panic!("{more:?}"),
            }
        });
        String::from_iter(letters)
    }
}

#[test]
fn neither_a_spike_nor_a_dip_changes_an_alert() {
    let mut lab = Lab::with_vms(2);
    lab.latency_rule(20);
    assert_eq!(lab.severities(0, &[500, 500, 1, 20, 20, 20]), "-----w");
    assert_eq!(lab.severities(6, &[1, 1, 20, 100, 100, 100]), "wwwwwC");
    assert_eq!(lab.severities(12, &[99, 99, 100, 99, 1, 1, 1]), "CCCCCw-");
}

#[test]
fn a_new_leader_keeps_raised_alerts_until_their_values_have_stayed_low() {
    let mut lab = Lab::with_vms(2);
    lab.latency_rule(20);
    assert_eq!(lab.severities(0, &[100, 100, 100]), "--C");
    let message = "VM `vm-0`: disk latency is 100 ms (rule `Slow`)";
    assert_eq!(lab.evaluate(2)[0].message, message);
    lab.timers = Timers::default();
    assert_eq!(lab.severities(3, &[1, 1, 1]), "CC-");
}

#[test]
fn an_alert_outlasts_missing_measurements_but_not_a_changed_rule() {
    let mut lab = Lab::with_vms(2);
    lab.latency_rule(20);
    assert_eq!(lab.severities(0, &[30, 30, 30]), "--w");
    lab.measured = Measurements::default();
    assert_eq!([3, 12, 13].map(|it| lab.evaluate(it).len()), [1, 1, 0]);

    assert_eq!(lab.severities(14, &[30, 30, 30]), "--w");
    lab.latency_rule(25);
    assert_eq!(lab.severities(17, &[30]), "w");
    lab.latency_rule(31);
    assert_eq!(lab.severities(18, &[30]), "-");
}

#[test]
fn many_vms_share_an_alert_and_displace_none() {
    let mut lab = Lab::with_vms(120);
    lab.latency_rule(20);
    lab.set_latency(20..120, 30.0);
    assert_eq!([0, 2].map(|it| lab.evaluate(it).len()), [0, 50]);
    let first = lab.raised.clone();
    lab.set_latency(0..20, 200.0);
    lab.evaluate(3);
    for is_new_leader in [false, true] {
        if is_new_leader {
            lab.timers = Timers::default();
        }
        let shared = lab.evaluate(5).pop().unwrap();
        assert!(shared.message.starts_with("10 more"), "{shared:?}");
        assert_eq!(shared.severity, Critical);
        assert!(first.keys().all(|id| lab.raised.contains_key(id)));
    }
}

/// Every rule selects half of the VMs, and one VM in a hundred reaches each threshold.
#[test]
#[ignore = "a measurement"]
fn figures_of_evaluating_50_rules_for_3000_vms() {
    let mut lab = Lab::with_vms(3000);
    for (number, metric) in (0..50).zip(AlertMetric::ALL.iter().cycle()) {
        let spec = json!({
            "metric": metric, "levels": {"warning": 20, "critical": 90}, "seconds": 0,
            "selection": {"tags": ["db"], "projects": ["default"]},
        });
        lab.rule(&format!("rule-{number}"), spec);
    }
    for number in 0..3000 {
        let value = if number % 100 == 0 { 50.0 } else { 1.0 };
        let it = lab.measured.contention.vms.entry(vm(number)).or_default();
        (it.cpu_percent, it.cpu_wait_percent, it.disk_iops) = (value, value, value);
        (it.cpu_throttled_percent, it.memory_stall_percent) = (value, value);
        (it.disk_latency_ms, it.disk_throttled_percent) = (value, value);
        (it.network_drops_per_second, it.network_throttled_percent) = (value, value);
        let watched = Watched {
            disk_mib_per_second: Some(value),
            network_mib_per_second: Some(value),
            file_system: Some(("/".to_owned(), value)),
        };
        lab.measured.watched.insert(vm(number), watched);
    }
    let survey = Survey {
        capacity: Vec::new(),
        reachable: [HOST].into(),
    };
    let mut times = Vec::from_iter((0..21).map(|minute| {
        let (start, voting, now) = (Instant::now(), BTreeMap::new(), Millis(1));
        let limits = Thresholds::new(lab.state.alert_policy(), lab.raised.clone());
        let mut alerts = super::super::alerts::evaluate(&lab.state, &voting, &survey, &limits, now);
        alerts.extend(lab.evaluate(minute));
        (alerts.iter_mut()).for_each(|it| lab.state.annotate_alert(it, now));
        start.elapsed()
    }));
    times.sort();
    let (count, median, longest) = (lab.raised.len(), times[10], times[20]);
    println!("{count} alerts of rules: median {median:.1?}, longest {longest:.1?}");
}
