//! Any sequence of commands keeps the invariants; a refused command changes nothing; changes tell all that changed.

use std::collections::{BTreeMap, BTreeSet};

use api::events::{ChangeOp, Noun};
use api::failover::START_ROWS_MAX;
use api::ids::{HostId, VmId};
use api::units::Millis;
use hostd_state::apply::snapshot;
use hostd_state::records::images::ImageCopy;
use hostd_state::transitions::vms::order::PATIENCE;
use hostd_state::{Command, Meta, State, VmRecord, Want};
use proptest::prelude::*;
use uuid::Uuid;

use crate::common::any;
use crate::common::{self, World};

/// Every object as the API shows it.
fn views(state: &State) -> BTreeMap<(Noun, Uuid), String> {
    let mut all = BTreeMap::new();
    let mut put = |noun, id, view: String| all.insert((noun, id), view);
    for r in state.live_vms() {
        // What may be done also depends on what else there is; it is asked for, not announced. Nor is what its host's processor leaves open,
        // but with the host.
        let mut view = state.vm_view(r);
        view.can.clear();
        view.open_to.clear();
        // These follow from other objects too.
        (view.unprotected, view.storage) = (None, Default::default());
        put(Noun::Vm, r.id.0, format!("{view:?}"));
    }
    for r in state.live_volumes() {
        put(Noun::Volume, r.id.0, format!("{:?}", state.volume_view(r)));
    }
    for r in state.networks() {
        put(
            Noun::Network,
            r.id.0,
            format!("{:?}", state.network_view(r)),
        );
    }
    for r in state.pools() {
        put(Noun::Pool, r.id.0, format!("{:?}", state.pool_view(r)));
    }
    for r in state.live_images() {
        put(Noun::Image, r.id.0, format!("{:?}", state.image_view(r)));
    }
    for r in state.hosts() {
        // Nor is why a VM has not left a host in maintenance.
        let mut view = state.host_view(r);
        let staying = view.maintenance.as_mut().map(|it| &mut it.staying);
        let staying = staying.map(std::mem::take).unwrap_or_default();
        let staying: Vec<VmId> = staying.iter().map(|vm| vm.vm).collect();
        put(Noun::Host, r.id.0, format!("{view:?} {staying:?}"));
    }
    for r in state.applicants() {
        let view = format!("{:?}", state.applicant_view(r));
        let twice = all.insert((Noun::Host, r.id.0), view);
        assert!(twice.is_none(), "host {} waits and is a member", r.id);
    }
    for r in state.join_tokens() {
        all.insert((Noun::JoinToken, r.id.0), format!("{r:?}"));
    }
    let mut put = |noun, id, view: String| all.insert((noun, id), view);
    for r in state.users() {
        put(Noun::User, r.id.0, format!("{r:?}"));
    }
    for r in state.tokens() {
        put(Noun::Token, r.id.0, format!("{r:?}"));
    }
    for r in state.tasks() {
        put(Noun::Task, r.id.0, format!("{r:?}"));
    }
    all
}

/// Where each VM is, as which generation, and whether that has a lease.
fn places(state: &State) -> BTreeMap<VmId, (HostId, u64, bool)> {
    let place = |vm: &VmRecord| (vm.id, (vm.host, vm.generation, vm.leased));
    state.vms().map(place).collect()
}

/// The VMs on hosts in maintenance, and those that have left one and not gone on yet.
fn may_leave(state: &State) -> BTreeSet<VmId> {
    let emptied = |vm: &&VmRecord| {
        let host = state.host(vm.host);
        vm.leaving.is_some() || host.is_some_and(|host| host.maintenance.is_some())
    };
    state.vms().filter(emptied).map(|vm| vm.id).collect()
}

/// A host that was removed may still run what was up there, and one that has lost a pool may, too. Nobody else does before that host's leases are
/// over, or it has let go.
fn ghosts(before: &State, after: &State, command: &Command) -> Result<(), TestCaseError> {
    for vm in after.vms() {
        let Some(was) = before.vm(vm.id) else {
            continue;
        };
        let wanted = matches!(vm.want(), Want::Up { .. });
        let removed = after.host(was.host).is_none();
        prop_assert!(!removed || !was.is_up() || !wanted, "{command:?}");
        prop_assert!(vm.left_on.is_none() || !wanted, "{command:?}");
        if let Some(ghost) = was.left_on.filter(|ghost| vm.left_on != Some(*ghost)) {
            let over = matches!(
                command,
                Command::HostLost { host, .. } | Command::VmLetGo { host, .. } if *host == ghost
            );
            prop_assert!(over, "{command:?}");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn any_sequence_keeps_the_invariants(sequence in any::sequence()) {
        let mut world = World::default();
        for (meta, command) in sequence {
            let before = views(&world.state);
            let were = places(&world.state);
            let may_leave = may_leave(&world.state);
            let old = world.state.clone();
            let command = any::at(&world.state, command);
            // Checks the invariants, and that a refusal changes nothing.
            let applied = world.apply_with(meta, command.clone());
            let after = views(&world.state);
            let Ok(applied) = applied else { continue };
            ghosts(&old, &world.state, &command)?;
            for (vm, (host, generation, leased)) in places(&world.state) {
                let Some((was, earlier, had_lease)) = were.get(&vm) else { continue };
                let lost = matches!(command, Command::HostLost { host, .. } if host == *was);
                let moved = host != *was;
                // A start leaves a host that is down or in maintenance.
                let is_away = old.host(*was).is_some_and(|it| !it.is_up() || it.maintenance.is_some());
                let by_hand = matches!(command, Command::VmMove { .. })
                    || (matches!(command, Command::VmStart { .. }) && is_away && !old.vm(vm).unwrap().is_up());
                let taken = lost && *had_lease || may_leave.contains(&vm);
                let taken = taken && generation > *earlier;
                let bereft = match command {
                    Command::HostRemove { host, .. } | Command::PoolLost { host, .. } => host == *was,
                    // It had found no place when its host was removed.
                    Command::HostLost { host, .. } | Command::VmLetGo { host, .. } => {
                        old.vm(vm).unwrap().left_on == Some(host)
                    }
                    _ => false,
                };
                let migrated = matches!(command, Command::VmMigrationObserved { .. })
                    && old.vm(vm).unwrap().migrations.destination() == Some(host)
                    && generation > *earlier;
                prop_assert!(!moved || by_hand || migrated || taken || bereft, "{command:?}");
                let gained = leased && !had_lease;
                prop_assert!(!gained || generation > *earlier, "{command:?}");
            }
            let mut different = BTreeSet::new();
            for key in before.keys().chain(after.keys()) {
                if before.get(key) != after.get(key) {
                    different.insert(*key);
                }
            }
            let mut told = BTreeSet::new();
            for change in &applied.changes {
                prop_assert_eq!(change.revision, world.state.revision());
                let there = after.contains_key(&(change.noun, change.id));
                if change.noun != Noun::Audit {
                    prop_assert_eq!(there, change.op == ChangeOp::Put, "{:?}", change);
                }
                prop_assert!(told.insert((change.noun, change.id)), "told twice: {:?}", change);
            }
            let silent: Vec<_> = different.difference(&told).collect();
            prop_assert!(silent.is_empty(), "{:?} changed {:?} silently", command, silent);
        }
        // A VM that is shown as protected fails over, unless it is being stopped.
        let runs = world.state.vms().filter(|it| it.is_up() && it.intent != api::vms::VmIntent::Stopped);
        for vm in runs.filter(|it| world.state.unprotected(it).is_none()) {
            let loss = world.state.host_loss(vm.host, true, world.at).unwrap();
            let why = loss.vms.into_iter().find(|it| it.vm == vm.id).unwrap().why;
            prop_assert_eq!(why, None);
        }
        // Nothing happens any more but that time passes, and nobody waits for ever.
        let host = world.state.hosts().next().unwrap().id;
        let late = |times: u64| Millis(times * (1_000_000 + PATIENCE.0 * START_ROWS_MAX as u64));
        for times in 1..4 {
            let meta = Meta::host(late(times));
            world.apply_with(meta, Command::HostHeard { host }).unwrap();
            prop_assert!(!world.state.is_due(late(times)));
        }
        prop_assert!(!world.state.vms().any(|vm| vm.awaits_its_turn()));
    }

    #[test]
    fn a_snapshot_read_back_is_the_state_and_goes_on_as_it_would_have(
        sequence in any::sequence(),
        cut in 0usize..120,
    ) {
        let mut straight = State::default();
        let mut restored = State::default();
        for (at, (meta, command)) in sequence.into_iter().enumerate() {
            if at == cut {
                let bytes = snapshot::encode(&restored).unwrap();
                restored = snapshot::decode(&bytes).unwrap();
                prop_assert_eq!(&restored, &straight);
            }
            let revision = straight.revision() + 1;
            let command = any::at(&straight, command);
            let one = straight.apply(revision, &meta, &command);
            let other = restored.apply(revision, &meta, &command);
            prop_assert_eq!(one, other);
        }
        prop_assert_eq!(snapshot::encode(&restored).unwrap(), snapshot::encode(&straight).unwrap());
    }
}

/// A property that is only ever tried on refusals says nothing.
#[test]
fn the_sequences_reach_every_phase() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let keys = [
        "vm Stopped",
        "vm Starting",
        "vm Running",
        "vm Paused",
        "vm Stopping",
        "vm Suspending",
        "vm Suspended",
        "vm Failed",
        "vm Deleting",
        "vm reboots",
        "vm in the trash",
        "vm being purged",
        "vm was up before",
        "vm on another host",
        "vm with a snapshot",
        "vm put back",
        "vm with a lease",
        "vm stranded",
        "vm started elsewhere",
        "vm awaits its turn",
        "vm started without another",
        "vm migrates, switched false",
        "vm migrates, switched true",
        "vm leaves its host",
        "vm has left its host",
        "vm could not leave its host",
        "vm waits for a lease that nobody renews",
        "copy wanted",
        "copy ready",
        "copy failed",
        "host Up",
        "host Silent",
        "host Joining",
        "host that is unsteady",
        "network Creating, hosts differ true",
        "network Failed, hosts differ true",
        "network Deleting, hosts differ false",
        "volume Ready, attached true",
        "volume Deleting, attached false",
        "volume in a pool, written by a VM that is up",
        "volume copied as it is",
        "volume copied from a snapshot",
        "pool Creating",
        "pool Ready",
        "pool Failed",
        "pool Deleting",
    ];
    let mut reached: BTreeMap<String, u32> = BTreeMap::new();
    let (mut carried_out, mut refused) = (0u32, 0u32);
    for round in 0..10_000 {
        // Some are rare.
        if round >= 200 && keys.iter().all(|key| reached.contains_key(*key)) {
            break;
        }
        let sequence = any::sequence().new_tree(&mut runner).unwrap().current();
        let mut state = State::default();
        for (meta, command) in sequence {
            let command = any::at(&state, command);
            match state.apply(state.revision() + 1, &meta, &command) {
                Ok(_) => carried_out += 1,
                Err(_) => refused += 1,
            }
            for vm in state.vms() {
                *reached.entry(format!("vm {:?}", vm.phase)).or_default() += 1;
                if state.is_trashed(vm.id.0) {
                    let key = match state.trash_entry(vm.id.0) {
                        Some(_) => "vm in the trash",
                        None => "vm being purged",
                    };
                    *reached.entry(key.into()).or_default() += 1;
                }
                if vm.restart_after_stop {
                    *reached.entry("vm reboots".into()).or_default() += 1;
                }
                if vm.host != common::HOST {
                    *reached.entry("vm on another host".into()).or_default() += 1;
                }
                if vm.leased {
                    *reached.entry("vm with a lease".into()).or_default() += 1;
                }
                if vm.is_stranded() {
                    *reached.entry("vm stranded".into()).or_default() += 1;
                }
                if vm.failover.is_some() {
                    *reached.entry("vm started elsewhere".into()).or_default() += 1;
                }
                if let Some(turn) = &vm.turn {
                    let key = match turn.over {
                        true => "vm started without another",
                        false => "vm awaits its turn",
                    };
                    *reached.entry(key.into()).or_default() += 1;
                }
                if let Some(active) = vm.migrations.active {
                    *reached
                        .entry(format!("vm migrates, switched {}", active.switched))
                        .or_default() += 1;
                }
                if let Some(leaving) = vm.leaving {
                    let key = match leaving.from == vm.host {
                        true => "vm leaves its host",
                        false => "vm has left its host",
                    };
                    *reached.entry(key.into()).or_default() += 1;
                }
                if vm.left_on.is_some() {
                    let key = "vm waits for a lease that nobody renews";
                    *reached.entry(key.into()).or_default() += 1;
                }
                if vm.generation > 1 {
                    *reached.entry("vm was up before".into()).or_default() += 1;
                }
            }
            for vm in state.vms() {
                if !vm.snapshots.taken.is_empty() {
                    *reached.entry("vm with a snapshot".into()).or_default() += 1;
                }
                if vm.snapshots.reverts > 0 {
                    *reached.entry("vm put back".into()).or_default() += 1;
                }
            }
            for host in state.hosts() {
                if host
                    .maintenance
                    .as_ref()
                    .is_some_and(|it| !it.stay.is_empty())
                {
                    let key = "vm could not leave its host";
                    *reached.entry(key.into()).or_default() += 1;
                }
                if host.is_unsteady() {
                    *reached.entry("host that is unsteady".into()).or_default() += 1;
                }
                let phase = state.host_view(host).phase;
                *reached.entry(format!("host {phase:?}")).or_default() += 1;
            }
            for image in state.images() {
                for copy in image.copies.values() {
                    let key = match copy {
                        ImageCopy::Wanted => "copy wanted",
                        ImageCopy::Ready => "copy ready",
                        ImageCopy::Failed(_) => "copy failed",
                    };
                    *reached.entry(key.into()).or_default() += 1;
                }
            }
            for network in state.networks() {
                let says = network.phase_on(common::HOST) != network.phase;
                let key = format!("network {:?}, hosts differ {says}", network.phase);
                *reached.entry(key).or_default() += 1;
            }
            for volume in state.volumes() {
                let used = state.volume_view(volume).attached_to.is_some();
                let key = format!("volume {:?}, attached {used}", volume.phase);
                *reached.entry(key).or_default() += 1;
            }
            for original in state.volumes().filter_map(|volume| volume.original) {
                let head = state.volume(original.volume).unwrap().files.head();
                let key = match original.file == head {
                    true => "volume copied as it is",
                    false => "volume copied from a snapshot",
                };
                *reached.entry(key.into()).or_default() += 1;
            }
            for pool in state.pools() {
                let key = format!("pool {:?}", pool.phase);
                *reached.entry(key).or_default() += 1;
            }
            for disk in state.vms().filter(|vm| vm.is_up()).flat_map(|vm| &vm.disks) {
                if !disk.read_only && state.volume(disk.volume).unwrap().pool.is_some() {
                    let key = "volume in a pool, written by a VM that is up";
                    *reached.entry(key.into()).or_default() += 1;
                }
            }
        }
    }
    for key in keys {
        assert!(
            reached.contains_key(key),
            "never reached: {key} of {reached:?}"
        );
    }
    assert!(
        carried_out > refused / 4,
        "{carried_out} carried out, {refused} refused"
    );
}
