//! Silences, acknowledgements, thresholds and rules.

use hostd_testing::eventually;
use serde_json::{Value, json};

use crate::lab::Lab;

const RULE: &str = "rule_file_system_percent";

/// The alert of the rule, or null.
fn alert(lab: &Lab) -> Value {
    let mut all = lab.json("alerts").as_array().unwrap().clone().into_iter();
    all.find(|it| it["kind"] == RULE).unwrap_or_default()
}

#[test]
fn thresholds_are_changed_and_reset() {
    let lab = Lab::start(1);
    let set = "alerts threshold set pool_nearly_full";
    lab.prints(
        0,
        &format!("{set} --critical 99"),
        "warning 85, critical 99",
    );
    lab.prints(0, &format!("{set} --warning 97"), "warning 97, critical 99");
    lab.prints(1, &format!("{set} --critical 90"), "must be below");
    lab.prints(0, "alerts threshold list", "warning 97, critical 99");
    let reset = "alerts threshold reset pool_nearly_full";
    lab.prints(0, reset, "warning 85, critical 95");
    lab.prints(1, "alerts threshold reset host_down", "no alert threshold");
}

/// The file system of a simulated guest is 20% full.
#[test]
fn the_alert_of_a_rule_is_silenced_and_acknowledged_until_it_becomes_critical() {
    let lab = Lab::start(1);
    lab.ok("vm create web --disk-size 8M --tag db --start");
    let rule = "alerts rule set full file_system_percent --tag db --for 0s";
    lab.ok(&format!("{rule} --warning 10"));
    lab.prints(0, "alerts rule list", "tag db");
    assert!(eventually(|| !alert(&lab).is_null()));
    lab.prints(0, "alerts", "file system use of `/` is 20% (rule `full`)");

    let silence = lab.json("alerts silence --rule full --vm web --for 1h --reason growing");
    lab.prints(
        0,
        "alerts ack --rule full --comment mine",
        "acknowledged by",
    );
    lab.prints(0, "alerts silences", "rule full, web");
    assert_eq!(alert(&lab)["silence"], silence);
    assert_eq!(alert(&lab)["acknowledgement"]["comment"], "mine");
    lab.prints(0, "audit", "rule full, web (");
    lab.prints(0, "audit", "rule_file_system_percent: VM `web`");
    lab.ok(&format!("alerts unacknowledge {RULE}"));
    assert_eq!(alert(&lab)["acknowledgement"], Value::Null);
    lab.ok(&format!("alerts acknowledge {RULE}"));

    lab.ok(&format!("{rule} --warning 10 --critical 20"));
    let risen = alert(&lab);
    let marks = json!([
        risen["severity"],
        risen["silence"],
        risen["acknowledgement"]
    ]);
    assert_eq!(marks, json!(["critical", null, null]));

    let id = silence["id"].as_str().unwrap();
    lab.ok(&format!("alerts unsilence {id}"));
    assert_eq!(lab.json("alerts silences"), json!([]));
    lab.ok("alerts rule delete full");
    assert_eq!(alert(&lab), Value::Null);
    lab.prints(1, "alerts ack --rule full", "no current alert matches");
}

#[test]
fn a_kind_can_be_silenced_in_advance_unless_it_is_mistyped() {
    let lab = Lab::start(1);
    lab.ok("alerts silence host_down --for 1h --reason repair");
    let mistyped = "alerts silence host_dwon --for 1h --reason repair";
    lab.prints(1, mistyped, "no kind of alert `host_dwon`");
}

#[test]
fn an_old_snapshot_raises_an_alert_until_it_is_deleted() {
    let lab = Lab::start(1);
    lab.ok("vm create web --disk-size 8M");
    lab.ok("vm snapshot create web before");
    lab.ok("alerts rule set old snapshot_age_hours --warning 2 --in-project default");
    let is_raised = || lab.ok("alerts").contains("snapshot age of `before` is 2 h");
    assert!(!is_raised());
    lab.cluster.hosts[0].shift_clock(2 * 3600 + 60).unwrap();
    assert!(eventually(is_raised));
    lab.ok("vm snapshot delete web before");
    assert!(!is_raised());
}
