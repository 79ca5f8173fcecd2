//! The condition of a VM whose frames anti-spoofing drops.

use std::collections::BTreeSet;
use std::time::Duration;

use api::FaultCode;
use api::condition::Condition;
use hostd_state::records::vms::DropReason::{self, DhcpReply, IpAddress, MacAddress};
use hostd_state::records::vms::NicDrops;
use hostd_state::rules::vms::dropped_frames::DropLog;
use hostd_state::{Command, VmReport};
use serde_json::{Value, from_value, json};

use crate::common::*;

const MAC: &str = "02:00:00:00:01:01";
/// The rounds of a host's loop in one minute.
const MINUTE: usize = 4;

struct Host {
    world: World,
    log: DropLog,
    now: Duration,
}

impl Host {
    fn new(level: Command) -> Self {
        let mut world = World::with_web();
        world.ok(level);
        world.ok(patch(WEB, json!({"nics": [{"network": LAN, "mac": MAC}]})));
        let start = world.start(WEB);
        world.ok(start);
        world.ok(observed(WEB, 1, VmReport::Running));
        let (log, now) = Default::default();
        Self { world, log, now }
    }

    /// Runs rounds that see these drops, and returns the number of reports.
    fn run(&mut self, rounds: usize, reasons: &[DropReason]) -> usize {
        let seen = BTreeSet::from_iter(reasons.iter().map(|it| NicDrops::new(MAC, *it)));
        let mut count = 0;
        for _ in 0..rounds {
            self.now += Duration::from_secs(15);
            let reports = self.log.reports(&self.world.state, HOST, &seen, self.now);
            for (vm, generation, report) in reports {
                self.world.ok(observed(vm, generation, report));
                count += 1;
            }
        }
        count
    }

    fn condition(&self) -> Option<Condition> {
        self.world.state.vm_view(self.world.vm(WEB)).condition
    }

    fn secure(&mut self, spec: Value) {
        let change = json!({"nic_security": {"vm": WEB, "mac": MAC, "spec": spec}});
        let change = from_value(change).unwrap();
        self.world.ok(Command::Sdn { change });
    }
}

#[test]
fn a_dropped_dhcp_reply_shows_until_anti_spoofing_is_off() {
    let mut host = Host::new(raise());
    assert_eq!(host.run(1, &[DhcpReply]), 1);
    let condition = host.condition().unwrap();
    assert_eq!(condition.code, FaultCode::AntiSpoofingDrops);
    assert!(condition.cause.contains(MAC) && condition.cause.contains("DHCP server"));
    let command = format!("`lqx vm nic security 'web' {MAC} --anti-spoofing off`");
    assert!(condition.next.contains(&command), "{condition:?}");

    host.secure(json!({"anti_spoofing": false}));
    assert_eq!(host.condition(), None);
    assert_eq!(host.run(1, &[DhcpReply]), 0);
}

#[test]
fn a_wrong_address_must_persist_and_a_declaration_clears_it() {
    let mut host = Host::new(raise());
    for _boot in 0..10 {
        assert_eq!(host.run(MINUTE, &[IpAddress]), 0);
        assert_eq!(host.run(2 * MINUTE, &[]), 0);
    }
    assert_eq!(host.run(3 * MINUTE, &[IpAddress]), 1);
    assert!(host.condition().unwrap().next.contains("--address"));

    host.secure(json!({"anti_spoofing": true, "addresses": ["10.77.0.99"]}));
    // The kernel still lists the last drops from before the change.
    host.run(2, &[IpAddress]);
    host.run(1, &[]);
    assert_eq!(host.condition(), None);
}

#[test]
fn the_condition_outlasts_pauses_and_a_restart_of_the_daemon() {
    let mut host = Host::new(raise());
    host.run(1, &[MacAddress]);
    let shown = host.condition();
    assert_eq!(host.run(59 * MINUTE, &[]), 0);
    assert_eq!(host.run(1, &[MacAddress, DhcpReply]), 0);
    host.log = DropLog::default();
    assert_eq!(host.run(59 * MINUTE, &[]), 0);
    assert_eq!(host.condition(), shown);
    assert_eq!(host.run(2 * MINUTE, &[]), 1);
    assert_eq!(host.condition(), None);
}

#[test]
fn a_guest_causes_at_most_two_reports_per_hour() {
    for pause in [0, 1, 13, 61] {
        let (mut host, mut reports) = (Host::new(raise()), 0);
        for reason in DropReason::ALL.iter().cycle().take(30) {
            reports += host.run(1, &[*reason]) + host.run(pause * MINUTE, &[]);
        }
        let hours = host.now.as_secs().div_ceil(3600) as usize;
        assert!((1..=2 * hours).contains(&reports), "{pause}: {reports}");
    }
}

#[test]
fn other_conditions_come_first_and_a_stopped_vm_has_none() {
    let mut host = Host::new(raise());
    host.run(1, &[MacAddress]);
    host.world.ok(observed(WEB, 1, VmReport::NoRoom));
    assert_eq!(host.condition().unwrap().code, FaultCode::NoRoom);
    host.world.ok(observed(WEB, 1, VmReport::RoomFound));
    assert_eq!(host.condition().unwrap().code, FaultCode::AntiSpoofingDrops);

    let ended = VmReport::Ended(api::vms::VmExit::GuestPowerOff);
    host.world.ok(observed(WEB, 1, ended));
    assert_eq!((host.run(1, &[MacAddress]), host.condition()), (0, None));
}

#[test]
fn nothing_is_reported_while_older_hosts_remain() {
    let mut host = Host::new(Command::LevelRaise { level: 6 });
    assert_eq!(host.run(1, &[MacAddress]), 0);
}
