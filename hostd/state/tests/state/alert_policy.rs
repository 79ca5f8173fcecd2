//! Thresholds, rules, silences and acknowledgements.

use api::monitoring::{Alert, Severity};
use api::units::Millis;
use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta, State};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

fn apply(state: &mut State, command: &Command) -> Result<(), String> {
    let applied = state.apply(state.revision() + 1, &Meta::host(Millis(NOW)), command);
    applied.map(drop).map_err(|it| it.to_string())
}

fn change(state: &mut State, change: Value) -> Result<(), String> {
    let change = from_value(change).unwrap();
    apply(state, &Command::AlertPolicy { change })
}

fn cluster() -> State {
    let mut state = State::default();
    apply(&mut state, &Command::LevelRaise { level: LEVEL }).unwrap();
    state
}

fn alert(severity: Severity) -> Alert {
    let alert =
        json!({"id": "full/1", "kind": "full", "severity": severity, "message": "", "hint": ""});
    from_value(alert).unwrap()
}

fn silence(mut spec: Value) -> Value {
    for (field, default) in [("reason", json!("known")), ("ends_at", json!(NOW + HOUR))] {
        let fields = spec.as_object_mut().unwrap();
        fields.entry(field).or_insert(default);
    }
    json!({"silence": {"id": Uuid::nil(), "spec": spec, "by": "ann", "at": NOW}})
}

fn is_muted(state: &State, severity: Severity, now: u64) -> bool {
    let mut alert = alert(severity);
    state.annotate_alert(&mut alert, Millis(now));
    alert.is_muted()
}

#[test]
fn a_silence_ends_by_itself_and_covers_critical_alerts_only_if_it_says_so() {
    let mut state = cluster();
    let other = json!({"kind": "full", "alert": "full/2", "critical": true});
    change(&mut state, silence(other)).unwrap();
    assert!(!is_muted(&state, Severity::Warning, NOW));

    change(&mut state, silence(json!({"kind": "full"}))).unwrap();
    let times = [NOW - 2 * HOUR, NOW, NOW + HOUR - 1, NOW + HOUR];
    let muted = times.map(|now| is_muted(&state, Severity::Warning, now));
    assert_eq!(muted, [false, true, true, false]);
    assert!(!is_muted(&state, Severity::Critical, NOW));

    let both = json!({"alert": "full/1", "critical": true});
    change(&mut state, silence(both)).unwrap();
    assert!(is_muted(&state, Severity::Critical, NOW));
}

#[test]
fn an_acknowledgement_covers_neither_a_rise_nor_a_recurrence() {
    for next in [vec![], vec![alert(Severity::Critical)]] {
        let mut state = cluster();
        let acknowledgement = json!({"by": "ann", "at": NOW});
        let it = json!({"alert": alert(Severity::Warning), "acknowledgement": acknowledgement});
        change(&mut state, json!({"acknowledge": it})).unwrap();
        assert!(is_muted(&state, Severity::Warning, NOW));
        assert!(!is_muted(&state, Severity::Critical, NOW));
        assert_eq!(state.alert_changes(&[alert(Severity::Warning)]), None);

        for current in [next, vec![alert(Severity::Warning)]] {
            let changes = state.alert_changes(&current).unwrap();
            apply(&mut state, &Command::AlertsObserved { changes }).unwrap();
        }
        assert!(!is_muted(&state, Severity::Warning, NOW));
    }
}

#[test]
fn a_rule_is_replaced_only_at_the_expected_revision() {
    let mut state = cluster();
    let rule = |revision: Option<u64>| {
        json!({"rule": {"name": "r", "spec": {
            "metric": "disk_iops", "levels": {"warning": 5}, "selection": {"all": true},
            "revision": revision,
        }}})
    };
    change(&mut state, rule(None)).unwrap();
    let seen = Some(state.revision());
    change(&mut state, rule(seen)).unwrap();
    let refusal = change(&mut state, rule(seen)).unwrap_err();
    assert!(refusal.contains("changed"), "{refusal}");
}

#[test]
fn invalid_changes_are_refused_with_their_cause() {
    let threshold = |kind, levels| json!({"threshold": {"kind": kind, "levels": levels}});
    let rule = |levels, selection| {
        let spec = json!({"metric": "cpu_wait_percent", "levels": levels, "selection": selection});
        json!({"rule": {"name": "r", "spec": spec}})
    };
    let (all, five) = (json!({"all": true}), json!({"warning": 5}));
    #[rustfmt::skip]
    let cases = [
        (threshold("host_down", json!({})), "no alert threshold `host_down`"),
        (threshold("vm_stuck", json!({"critical": 20})), "has no critical threshold"),
        (threshold("pool_nearly_full", json!({"warning": 95})), "below the critical one (95)"),
        (threshold("pool_nearly_full", json!({"warning": 0})), "from 1 to 100"),
        (rule(json!({}), all.clone()), "threshold is required"),
        (rule(json!({"critical": 101}), all), "from 1 to 100"),
        (rule(five.clone(), json!({})), "selection"),
        (rule(five, json!({"projects": ["gone"]})), "no project `gone`"),
        (json!({"rule": {"name": "r", "spec": null}}), "no alert rule `r`"),
        (silence(json!({})), "selects no alerts"),
        (silence(json!({"rule": "r"})), "no alert rule `r`"),
        (silence(json!({"object": Uuid::max()})), "no object"),
        (silence(json!({"kind": "k", "reason": " "})), "needs a reason"),
        (silence(json!({"kind": "k", "reason": "a\nb"})), "control character"),
        (silence(json!({"kind": "k", "ends_at": NOW})), "in the future"),
        (silence(json!({"kind": "k", "ends_at": u64::MAX})), "within a year"),
        (json!({"unsilence": Uuid::nil()}), "no silence"),
    ];
    let mut state = cluster();
    for (it, cause) in cases {
        let refusal = change(&mut state, it).unwrap_err();
        assert!(refusal.contains(cause), "{refusal}");
    }
    assert_eq!(state.alert_policy(), State::default().alert_policy());
}
