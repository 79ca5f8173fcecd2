//! What the audit log retains under a flood.

use api::ids::AuditId;
use api::users::AuditRecord;
use hostd_state::apply::AUDIT_MAX;
use hostd_state::apply::{invariants, snapshot};
use hostd_state::records::audit::{MINOR_MAX, MINOR_PER_ACTOR_MAX};
use hostd_state::{Command, Meta, State};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::{ANNA, raise};

const DAY: u64 = 24 * 3600 * 1000;

#[derive(Default)]
struct Log {
    state: State,
    at: u64,
}

impl Log {
    fn raised() -> Self {
        let mut log = Self::default();
        log.raise();
        log
    }

    fn raise(&mut self) {
        let revision = self.state.revision() + 1;
        (self.state.apply(revision, &Meta::default(), &raise())).unwrap();
    }

    fn apply(&mut self, [who, action, object, outcome]: [&str; 4], command: &Command) {
        let revision = self.state.revision() + 1;
        let record = json!({
            "id": AuditId(Uuid::from_u128(revision.into())), "at": self.at, "who": who,
            "from": "192.0.2.1", "action": action, "object": object, "outcome": outcome,
            "request_id": "",
        });
        let meta = Meta {
            audit: Some(from_value(record).unwrap()),
            ..Meta::default()
        };
        self.state.apply(revision, &meta, command).ok();
    }

    fn note(&mut self, record: [&str; 4]) {
        self.apply(record, &Command::AuditNote);
    }

    fn count(&self, matches: impl Fn(&AuditRecord) -> bool) -> usize {
        self.state.audit().filter(|record| matches(record)).count()
    }

    /// A host that starts from a snapshot must evict the same records.
    fn check(&self) {
        assert!(invariants::violations(&self.state).is_empty());
        let reopened = snapshot::decode(&snapshot::encode(&self.state).unwrap());
        assert!(reopened.unwrap() == self.state);
    }
}

#[test]
fn no_flood_by_one_caller_displaces_other_records() {
    let mut log = Log::raised();
    for record in [
        ["anna", "vm_delete", "db", "ok"],
        ["anna", "token_create", "ci", "ok"],
        ["nobody", "session_create", "anna", "ok"],
        ["bob", "vm_delete", "web", "forbidden"],
        ["eve", "user_create", "root", "forbidden"],
        ["eve", "password_change", "eve", "ok"],
        ["nobody", "setup_create", "root", "unauthenticated"],
    ] {
        log.note(record);
    }
    let before: Vec<_> = log.state.audit().cloned().collect();
    for n in 0..=AUDIT_MAX {
        let object = &n.to_string();
        log.note(["eve", "vm_delete", object, "forbidden"]);
        log.apply(
            ["eve", "user_delete", object, "ok"],
            &Command::UserDelete { user: ANNA },
        );
        log.note(["nobody", "session_create", object, "unauthenticated"]);
        log.note(["nobody", "session_create", "eve", "ok"]);
        log.note(["nobody", "host_join", object, "ok"]);
        log.note([
            "eve",
            ["token_create", "token_delete", "session_delete"][n % 3],
            object,
            "ok",
        ]);
        log.note([
            "eve",
            "grant_create",
            "viewer to token t on the cluster",
            "ok",
        ]);
    }
    assert!(log.state.audit().take(before.len()).eq(&before));
    // Four records of other users, and four shares.
    assert_eq!(log.count(|_| true), 4 + 4 * MINOR_PER_ACTOR_MAX);
    log.check();
}

#[test]
fn a_full_class_takes_from_the_busiest_actor_and_then_from_former_users() {
    let mut log = Log::raised();
    log.note(["anna", "vm_delete", "db", "ok"]);
    log.note(["bob", "vm_delete", "web", "forbidden"]);
    for n in 0..=AUDIT_MAX {
        log.note([
            &format!("eve{}", n % 20),
            "vm_delete",
            &n.to_string(),
            "forbidden",
        ]);
        log.note(["carl", "vm_screenshot", "web", "ok"]);
    }
    assert_eq!(log.count(|it| it.outcome == "ok"), AUDIT_MAX);
    assert_eq!(log.count(|it| it.outcome != "ok"), MINOR_MAX);
    assert_eq!(log.count(|it| it.who == "anna" || it.who == "bob"), 2);
    log.at += 91 * DAY;
    log.note(["carl", "vm_start", "web", "ok"]);
    assert_eq!(log.count(|it| it.who == "anna"), 0);
    log.check();
}

#[test]
fn identical_refusals_are_counted_in_one_record() {
    let mut log = Log::raised();
    let refusal = ["eve", "vm_delete", "x", "forbidden"];
    (0..100).for_each(|_| log.note(refusal));
    log.at += DAY;
    log.note(refusal);
    let repeats: Vec<_> = log.state.audit().map(|it| it.repeats).collect();
    assert_eq!(repeats, [0, 0, 0, 0, 95, 0]);
    log.check();
}

#[test]
fn below_level_4_the_oldest_record_goes_and_the_upgrade_discards_nothing() {
    let mut log = Log::default();
    log.note(["anna", "vm_delete", "db", "ok"]);
    (0..AUDIT_MAX).for_each(|_| log.note(["eve", "vm_delete", "x", "forbidden"]));
    assert_eq!(log.count(|it| it.who == "eve"), AUDIT_MAX);
    assert_eq!(log.count(|it| it.who == "anna"), 0);
    log.raise();
    log.note(["eve", "vm_delete", "y", "forbidden"]);
    log.note(["anna", "vm_delete", "db", "ok"]);
    assert_eq!(log.count(|_| true), AUDIT_MAX + 1);
    log.check();
}
