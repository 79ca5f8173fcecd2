//! A host's stamp changes whenever its work does, and not for another host's ordinary VMs.

use std::collections::BTreeMap;

use api::ids::{HostId, VmId};
use hostd_state::State;
use hostd_state::apply::level::LEVEL;
use hostd_state::apply::snapshot;
use hostd_state::records::parts::Part;
use uuid::Uuid;

use crate::common::three::{BETA, on_disks, runs, world};
use crate::common::{HOST, nic, observed};
use crate::replay::recorder::Recorder;
use crate::replay::{self, Player, corpus};

const GUESTS: &[Part] = &[Part::Cluster, Part::OwnGuests, Part::Jobs, Part::Keys];

/// The answers of the queries on which a host's reconcilers act.
fn work(state: &State, host: HostId) -> Vec<String> {
    let vms = state.vms().filter(|it| it.host == host).map(|vm| {
        let answers = (state.has_settled_disks(vm), state.lacks_pci_slots(vm));
        format!("{vm:?} {answers:?} {:?}", state.definition_volume(vm))
    });
    let volumes = state.volumes().filter(|it| it.host == host).map(|it| {
        let answers = [
            state.awaits_restore(it),
            state.awaits_snapshot(it),
            state.is_move_queued(it.id),
            state.is_creation_cancelled(it.id),
            state.has_contents(it.id, it.pool),
        ];
        let original = it.original.map(|it| state.volume(it.volume));
        format!("{it:?} {answers:?} {original:?}")
    });
    let duties = (state.vms()).filter_map(|vm| state.migration_duty(vm.id, host));
    let removals = state.obsolete().filter(|it| state.may_remove(host, *it));
    let pools = state.pools().map(|pool| {
        let revokers = state.hosts().map(|it| state.lock_revoker(pool, it.id));
        let revokes = Vec::from_iter(revokers.map(|it| it == Some(host)));
        (pool.phase_on(host), state.stuck_on(host, pool.id), revokes)
    });
    let rest = [
        format!("{:?}", Vec::from_iter(duties)),
        format!("{:?}", Vec::from_iter(removals)),
        format!("{:?}", Vec::from_iter(pools)),
        format!("{:?}", Vec::from_iter(state.to_let_go(host))),
        format!("{:?}", Vec::from_iter(state.deleted_definitions(host))),
        format!("{:?}", state.shares(host)),
        format!("{:?}", state.agents_unheard(host)),
    ];
    vms.chain(volumes).chain(rest).collect()
}

#[test]
fn no_command_changes_a_hosts_work_without_changing_its_stamp() {
    let jobs = include_str!("../levels/5.tsv");
    let jobs = jobs.replace(r#""level":5"#, &format!(r#""level":{LEVEL}"#));
    let recording = Recorder::new(corpus::generated(4)).record(LEVEL, 40) + &jobs;
    let (mut player, mut before, mut unchanged) = (Player::default(), BTreeMap::new(), 0);
    for (number, instruction, _) in replay::lines(&recording).filter(|it| it.1 != "hash") {
        let revision = player.state.revision();
        player.play(instruction);
        let state = &player.state;
        if state.revision() != revision + 1 {
            before.clear();
        }
        for host in state.hosts().map(|it| it.id) {
            let now = (state.stamp(GUESTS, host), work(state, host));
            if let Some((stamp, work)) = before.insert(host, now.clone())
                && stamp == now.0
            {
                assert_eq!(work, now.1, "line {number}: {instruction}");
                unchanged += 1;
            }
        }
    }
    assert!(unchanged > 100, "only {unchanged} stamps were unchanged");
}

#[test]
fn an_ordinary_vm_changes_only_its_own_hosts_stamp() {
    let (mut world, vm) = (world(), VmId(Uuid::from_u128(77)));
    world.ok(crate::common::raise());
    let stamps = |state: &State| {
        let each = |host| Vec::from_iter(GUESTS.iter().map(|it| (it, state.stamp(&[*it], host))));
        [HOST, BETA].map(each)
    };
    let before = stamps(&world.state);
    let mut spec = on_disks("web", &["root"]);
    spec.nics.push(nic("lan"));
    runs(&mut world, vm, spec);
    let stop = world.stop(vm);
    world.ok(stop);
    world.ok(observed(vm, 1, crate::common::died()));
    let after = stamps(&world.state);
    assert_ne!(before[0], after[0]);
    assert_eq!(before[1], after[1]);

    let loaded = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_ne!(stamps(&loaded)[1], after[1]);
}
