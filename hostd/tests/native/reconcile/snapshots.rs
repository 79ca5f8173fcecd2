//! Snapshots of VMs: their files come, go and are never anybody else's.

use std::collections::BTreeMap;

use api::FaultCode;
use hostd::reconcile::snapshots::Change;
use hostd::storage::Overlay;
use hostd_state::records::vms::snapshots::SnapshotAct::{self, Delete, Revert, Take};

use super::*;

impl World {
    fn ask(&self, act: SnapshotAct, text: &str) -> TaskId {
        self.ask_with(act, text, false)
    }

    fn ask_with(&self, act: SnapshotAct, text: &str, memory: bool) -> TaskId {
        let (vm, task) = (self.vm, TaskId::mint());
        let name = name(text);
        self.agreed.apply(Command::VmSnapshot {
            vm,
            task,
            act,
            name,
            memory,
            skip_freeze: false,
        });
        task
    }

    async fn done(&self, act: SnapshotAct, text: &str) {
        let task = self.ask(act, text);
        self.settle().await;
        assert_eq!(self.task(task), TaskPhase::Succeeded, "{act:?} {text}");
    }

    async fn overlays(&self) -> Vec<u32> {
        let mut overlays = self.hands.volumes.overlays().await.unwrap();
        overlays.sort();
        overlays.iter().map(|overlay| overlay.number).collect()
    }

    /// The numbers of the snapshots that have a copy of the VM's UEFI variables.
    fn kept(&self) -> Vec<u32> {
        let files = self.files("firmware");
        let numbers = files.iter().filter_map(|it| it.split('.').nth(1));
        numbers.filter_map(|it| it.parse().ok()).collect()
    }
}

#[tokio::test]
async fn files_come_with_snapshots_and_go_when_none_needs_them() {
    let world = World::new();
    fs::write(world.variables_path(None, world.vm), "variables").unwrap();
    world.settle().await;
    world.done(Take, "a").await;
    world.done(Take, "b").await;
    assert_eq!(world.overlays().await, [1, 2]);
    assert_eq!(world.kept(), [1, 2]);
    world.done(Revert, "a").await;
    assert_eq!(
        world.overlays().await,
        [1, 3],
        "what was written since is gone"
    );
    world.done(Delete, "b").await;
    assert_eq!(world.overlays().await, [3]);
    world.done(Delete, "a").await;
    assert_eq!(world.overlays().await, [0_u32; 0]);
    assert_eq!(world.kept(), [0_u32; 0]);
}

#[tokio::test]
async fn what_was_begun_when_the_host_went_down_is_done_by_the_next_round() {
    let world = World::new();
    world.settle().await;
    let task = world.ask(Take, "a");
    let overlay = Overlay {
        volume: world.volume,
        number: 1,
    };
    // Made, and nobody was told.
    let made = world
        .hands
        .volumes
        .create_overlay(overlay, 0, 64 << 20, false);
    made.await.unwrap();
    let start = world.start();
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(
        world.task(start),
        TaskPhase::Succeeded,
        "it waited, and runs"
    );
    assert_eq!(world.overlays().await, [1]);
}

#[tokio::test]
async fn a_vm_does_not_start_while_its_disks_change() {
    let (world, _) = World::in_block_pool().await;
    world.drivers().fail(Some(in_use));
    let task = world.ask(Take, "a");
    world.start();
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Running);
    assert_eq!((world.phase(), world.process()), (VmPhase::Starting, None));
    world.drivers().fail(None);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_vm_whose_memory_was_kept_goes_on_from_there_again_and_again() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    let task = world.ask_with(Take, "a", true);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(world.phase(), VmPhase::Running, "it only stood meanwhile");
    assert!(world.hands.launcher.goes_on(world.vm));
    for _ in 0..2 {
        let (vm, task) = (world.vm, TaskId::mint());
        world.agreed.apply(Command::VmKill { vm, task });
        world.settle().await;
        world.done(Revert, "a").await;
        assert_eq!(world.phase(), VmPhase::Suspended);
        world.start();
        world.settle().await;
        assert_eq!(world.phase(), VmPhase::Running);
        assert!(world.hands.launcher.goes_on(world.vm), "it booted");
    }

    let full = Fault::new(FaultCode::NotSuspended, "no space left", "n");
    world.hands.launcher.fail(Some(full));
    let task = world.ask_with(Take, "b", true);
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_snapshot_that_fails_leaves_nothing_and_the_vm_as_it_was() {
    let world = World::new();
    world.settle().await;
    fs::write(world.variables_path(None, world.vm), "variables").unwrap();
    world.set_full(true);
    let task = world.ask(Take, "a");
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(world.overlays().await, [0_u32; 0]);
    assert_eq!(world.kept(), [0_u32; 0]);

    world.set_full(false);
    world.settle().await;
    world.done(Take, "a").await;
    // A damaged overlay cannot be merged.
    let overlay = world.path(None, &format!("volumes/{}.2.qcow2", world.volume));
    let intact = fs::read(&overlay).unwrap();
    fs::write(&overlay, [0; 4096]).unwrap();
    let task = world.ask(Delete, "a");
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(world.overlays().await, [2], "it is needed still");
    fs::write(&overlay, intact).unwrap();
    world.done(Delete, "a").await;
    assert_eq!(world.overlays().await, [0_u32; 0]);
}

/// What the files of a disk hold, block by block; what is absent is read from below.
type Contents = BTreeMap<u32, BTreeMap<u32, u32>>;

fn read(contents: &Contents, chain: &[u32]) -> BTreeMap<u32, u32> {
    let mut all = BTreeMap::new();
    for file in chain.iter().rev() {
        all.extend(contents[file].clone());
    }
    all
}

/// Snapshots, reverts and deletions in any order, each begun and cut off at times before it is done, others failing: the disk and every
/// snapshot that can be gone back to read as they did.
#[tokio::test]
async fn whatever_is_done_and_cut_off_every_state_reads_as_it_did() {
    let (mut branches, mut merged, mut refused) = (0, 0, 0);
    for seed in 1..60_u32 {
        let world = World::new();
        world.settle().await;
        let mut random = hostd_testing::Random(seed.into());
        let mut roll = |sides: u32| random.below_u64(sides.into()) as u32;
        let mut contents = Contents::from([(0, BTreeMap::new())]);
        let mut kept: BTreeMap<String, BTreeMap<u32, u32>> = BTreeMap::new();
        for turn in 0..60 {
            let files = || {
                let volume = |state: &State| state.volume(world.volume).unwrap().files.clone();
                world.agreed.read(volume)
            };
            let head = files().head();
            contents.get_mut(&head).unwrap().insert(roll(8), turn);
            let mut now = read(&contents, &files().chain(head));
            let text = ["a", "b", "c", "d"][roll(4) as usize];
            let act = [Take, Take, Revert, Delete][roll(4) as usize];
            let command = Command::VmSnapshot {
                vm: world.vm,
                task: TaskId::mint(),
                act,
                name: name(text),
                memory: false,
                skip_freeze: false,
            };
            if !world.agreed.try_apply(command) {
                refused += 1;
                continue;
            }
            let next = || {
                let host = world.host;
                let wanted = |state: &State| hostd::reconcile::snapshots::wanted(state, host);
                world.agreed.read(wanted).pop()
            };
            // A deletion can be deferred, and then follows a later request.
            let mut is_requested = true;
            while let Some(work) = next() {
                let steps = work.disks.len();
                let cuts = roll(3);
                for round in 0..=cuts {
                    // All but the last time the power fails before anybody is told.
                    let done = if round < cuts {
                        roll(2) as usize * steps
                    } else {
                        steps
                    };
                    for change in work.disks.iter().take(done) {
                        match *change {
                            Change::Create { overlay, .. } => {
                                contents.entry(overlay.number).or_default();
                            }
                            Change::Merge { overlay, into, .. } => {
                                let above = contents[&overlay.number].clone();
                                contents.get_mut(&into).unwrap().extend(above);
                                merged += 1;
                            }
                        }
                    }
                    let volume = files();
                    assert_eq!(read(&contents, &volume.chain(volume.head())), now);
                }
                let fails = is_requested && roll(5) == 0;
                let full = Fault::new(FaultCode::NoSpace, "no space left", "n");
                world.agreed.apply(Command::VmSnapshotObserved {
                    vm: world.vm,
                    task: work.task,
                    report: match fails {
                        true => hostd_state::Report::Failed(full),
                        false => hostd_state::Report::Ready,
                    },
                    held: false,
                });
                if std::mem::take(&mut is_requested) && !fails {
                    match act {
                        Take => drop(kept.insert(text.to_owned(), now.clone())),
                        Revert => now = kept[text].clone(),
                        Delete => {}
                    }
                }
                let volume = files();
                contents.retain(|file, _| !volume.is_over(*file));
            }
            let volume = files();
            assert_eq!(read(&contents, &volume.chain(volume.head())), now);
            branches += volume
                .all()
                .filter(|file| volume.over(*file).len() > 1)
                .count();
            let record = world
                .agreed
                .read(|state| state.vm(world.vm).cloned().unwrap());
            for listed in record.snapshots.view().iter().filter(|it| !it.deleting) {
                let snapshot = record.snapshots.named(&listed.name).unwrap();
                let chain = volume.chain(snapshot.disks[0].file);
                assert_eq!(read(&contents, &chain), kept[snapshot.name.as_str()]);
            }
        }
    }
    assert!(
        branches > 50 && merged > 50 && refused > 50,
        "{branches} {merged} {refused}"
    );
}

#[tokio::test]
async fn a_failed_online_deletion_keeps_the_files_and_can_be_repeated() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    world.done(Take, "a").await;
    world.done(Take, "b").await;
    let delete = async |name| {
        let task = world.ask(Delete, name);
        // Starting a merge changes no replicated state.
        world.settle().await;
        world.settle().await;
        (world.task(task), world.overlays().await)
    };
    world.hands.launcher.fail(Some(hostd::vms::fault(
        FaultCode::parse("full"),
        "no space",
        "",
    )));
    let (phase, overlays) = delete("a").await;
    assert!(matches!(phase, TaskPhase::Failed { .. }), "{phase:?}");
    assert_eq!(overlays, [1, 2]);
    world.hands.launcher.fail(None);
    assert_eq!(delete("a").await, (TaskPhase::Succeeded, vec![2]));
    assert_eq!(delete("b").await, (TaskPhase::Succeeded, vec![]));
    assert_eq!(world.phase(), VmPhase::Running);
}
