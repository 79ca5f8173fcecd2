//! The stored report of a cluster verification.

use api::units::Percent;
use api::verification::{VerificationCheck, VerificationRequest, VerificationResult};
use hostd_state::Command;
use hostd_state::jobs::verification::VerificationChange;

use crate::common::*;

#[test]
fn a_full_report_counts_every_check_once_and_still_lists_failures() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 5 });
    let host = world.state.hosts().next().unwrap().id;
    let request = VerificationRequest::default();
    let start = Command::from(VerificationChange::Start { host, request });
    let task = world.ok(start).outcome.task.unwrap();
    let (passed, failed) = (VerificationResult::Passed, VerificationResult::Failed);
    for (sequence, result) in [(1, passed), (1, passed), (2, failed)] {
        let check = VerificationCheck {
            check: "boot".to_owned(),
            host: None,
            peer: None,
            object: None,
            result,
            detail: "x".repeat(1000),
            measurements: Default::default(),
        };
        world.ok(Command::from(VerificationChange::Progress {
            task,
            sequence,
            percent: Percent(40),
            checks: vec![check; 1000],
            log: vec!["line".to_owned(); 1000],
        }));
    }
    let view = &world.state.verification().unwrap().view;
    assert_eq!((view.report.passed, view.report.failed), (1000, 1000));
    assert_eq!(view.report.checks.last().unwrap().result, failed);
    assert_eq!((view.log_offset, view.log.len()), (1900, 100));
    assert!(serde_json::to_vec(view).unwrap().len() < 700 << 10);
    assert_eq!(world.state.task(task).unwrap().progress, Percent(40));
}
