//! The steps, and the generators of sequences. A run skips the steps that do not apply.

use anyhow::{Context as _, Result};
use hostd_testing::Random;

use self::Step::*;
use crate::fields::SETTINGS;

pub type Sequence = Vec<Step>;

/// A number is a disk's position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Gives one setting its other value.
    Set(&'static str),
    /// The same for all settings, except those that would hide the firmware state.
    SetAll,
    SecureBoot,
    BootOrder,
    /// Changes the cloud-init settings, and adds or removes the OVF environment.
    Seeds,
    HotAdd,
    /// Stores a change for the next start, suspends and resumes the VM, and reboots it.
    NextStart,
    /// Stores Secure Boot for the next start, and detaches a disk before that start.
    PendingAndDetach,
    /// Adds a NIC to the stopped VM, and removes it from the running VM.
    HotRemove,
    /// Switches between leaving the VM running and leaving it stopped after each step.
    Power,
    Rename,
    MoveProject,
    RemoveDisk(usize),
    InsertDisk,
    /// Attaches a detached volume again.
    Reattach,
    /// Attaches a volume that a restore has replaced, as a further disk.
    AttachReplaced,
    /// Moves the first disk to the end, by an update.
    Reorder,
    /// The same by `vm apply`.
    ReorderByApply,
    /// Detaches and renames a volume, and attaches a new one with its name.
    ReuseName,
    /// Two volumes exchange their names.
    SwapNames,
    MoveVolume(usize),
    /// Moves the first two disks of the running VM, which are requested together.
    MoveRunning,
    Grow,
    /// Adds or removes a second NIC.
    SecondNic,
    NicNetwork,
    NicGroup,
    NicLink,
    /// Renames a network, security group, resource pool and VM. New objects get their names.
    RenameReferences,
    /// Replaces a security group by another of the same name.
    RecreateGroup,

    Snapshot,
    MemorySnapshot,
    Revert,
    /// The number is a snapshot's position, from the oldest.
    RevertTo(usize),
    RevertHardware,
    DeleteSnapshot(usize),
    DeleteFork,
    CloneSnapshot,
    DeleteSnapshots,
    CloneVm,
    /// Compares the answers in each power state with the table of conflicts.
    Conflicts,
    Backup,
    Restore,
    RestoreDeleting,
    RestoreInstantly,
    RestoreCopy,
    /// Purges the VM, and restores it with its identity.
    Replace,
    /// The same, but the deletion keeps the volumes, and so has to merge the snapshots.
    ReplaceKeeping,

    /// An operator deletes the VM with its volumes and its backup, and restores them from the trash.
    Trash,
    /// The same, but each volume is deleted after the VM.
    TrashApart,
    /// An operator reverts to the oldest snapshot, and undoes that.
    UndoRevert,
    /// The same for a restore in place that deletes the replaced volumes.
    UndoRestore,

    /// Protects or reprotects the VM if necessary, and sends a point.
    Replicate,
    Failover,
    UnplannedFailover,
    /// An unplanned failover to the oldest point.
    EarlierFailover,
    /// The four commands of the runbook.
    Failback,
    /// Deletes the VM at its source, and then recovers it.
    FailoverDeleted,

    /// Selects the kind of `p1` for the whole run. `linked` is NFS with a linked clone.
    On(&'static str),
    Migrate,
    /// Runs a new schedule that keeps one backup.
    Schedule,
    /// Runs a snapshot schedule that is renamed, and then one that replaces it.
    ScheduleSnapshots,
    /// Lets a snapshot expire while the clocks jump, and keeps one that expires in a day.
    ExpireSnapshot,
    /// Runs power schedules, takes an owner's right, and lets the clocks jump to a shutdown.
    SchedulePower,
    /// Protects all backups.
    Protect,
    /// Copies the configuration, the pools and the repository, for the next six events.
    Save,
    /// All hosts are lost, and a new one restores the configuration.
    RestoreConfiguration,
    /// The same, and the VM is then updated from the definition in its pool.
    RestoreAndRegister,
    /// The same, but `p2` is evacuated before its unknown volumes are adopted.
    RestoreAndEvacuate,
    /// A pool returns to its copy, even while the VM runs. It is then surveyed.
    RollBack(&'static str),
    /// The same for `p1`, but somebody tries to start the VM before the survey.
    RollBackUnnoticed,
    RollBackRepository,
    /// The backup target gets the location of that copy, whose index is newer than its data.
    MoveRepository,
    /// A spare host tries to restore the configuration while the VM is suspended.
    Drill,
    /// Another cluster opens the pools and the repository, and tries to delete protected backups.
    SecondCluster,
    /// All hosts are lost, and a new cluster registers the VM from its pool.
    Register,
    /// A clock is two days ahead: that of the `first` or `second` host of `main`, or that of `dr`.
    Ahead(&'static str),
    Behind(&'static str),
    /// Somebody signs in at a host that is ten years ahead. All clocks are then corrected.
    FarFuture,

    /// All daemons restart just after the request for the next job.
    KillDaemon,
    /// The next job is cancelled, and requested again as soon as its task has ended.
    Cancel,
    /// Moves all volumes of `p2` to `p1`.
    Evacuate,
    /// Makes a template on a second host, and removes that host.
    RemoveHost,
    /// Attaches a disk of the backup, and returns to a memory snapshot that includes it.
    AttachBackup,
    TwoSchedules,
    /// Takes a snapshot or clone without waiting for a backup.
    Overlap,
    /// Grows `main` to three hosts, and cuts the power of the VM's. The other steps expect at most
    /// two hosts, so it comes last.
    LoseHost,
}

#[rustfmt::skip]
const DISORDER: &[Step] = &[
    KillDaemon, Cancel, Evacuate, RemoveHost, AttachBackup, TwoSchedules, Overlap,
    PendingAndDetach, RestoreAndEvacuate,
];
#[rustfmt::skip]
const JOBS: &[Step] = &[
    Backup, Restore, RestoreDeleting, RestoreCopy, MoveVolume(0), MoveVolume(1), MoveRunning,
    Evacuate, Snapshot, Revert, DeleteSnapshots, CloneVm, UndoRevert, UndoRestore, TrashApart,
];

const STORAGE: &[Step] = &[On("nfs"), On("linked"), On("lun"), On("ceph")];
#[rustfmt::skip]
const PREPARATIONS: &[Step] = &[
    Migrate, Schedule, Protect, Save, ScheduleSnapshots, ExpireSnapshot, SchedulePower,
];
#[rustfmt::skip]
const EVENTS: &[Step] = &[
    RestoreConfiguration, RollBack("p1"), RollBack("p2"), RollBackUnnoticed, Register,
    RestoreAndRegister,
    RollBackRepository, MoveRepository, Drill, SecondCluster, Ahead("first"), Ahead("second"),
    Ahead("dr"), Behind("first"), Behind("second"), Behind("dr"), FarFuture,
];
/// The events that can take a pool and the configuration out of step.
const POOL_EVENTS: &[Step] = EVENTS.split_at(6).0;

/// The ways in which storage can depart from its copy.
#[rustfmt::skip]
const DEPARTURES: &[&[Step]] = &[
    &[Save, Grow], &[Save, Snapshot, Grow], &[Snapshot, Save, DeleteSnapshots],
    &[Snapshot, Save, Revert], &[MemorySnapshot, Save, Snapshot],
    &[Snapshot, Save, DeleteSnapshots, Snapshot], &[Save, MoveVolume(1)], &[Save, MoveVolume(0)],
    &[MoveVolume(0), Save, MoveVolume(0)], &[Save, InsertDisk], &[Save, Migrate], &[Save, Backup],
    &[Backup, Save, RestoreDeleting], &[Backup, Save, Replace], &[Save, Trash],
];

#[rustfmt::skip]
const QUICK_EVENTS: &[&[Step]] = &[
    &[On("linked"), Schedule, Save, Protect, Grow, MoveVolume(1), InsertDisk, RestoreConfiguration],
    &[On("lun"), Save, Snapshot, Migrate, RestoreConfiguration],
    &[On("ceph"), MoveVolume(1), Snapshot, Save, DeleteSnapshots, RestoreConfiguration, Drill],
    &[Snapshot, Backup, Save, DeleteSnapshots, Backup, MoveRepository, RollBack("p2"), Backup],
    &[Snapshot, Backup, Protect, SecondCluster, Register, Revert],
    &[Behind("second"), Ahead("second"), FarFuture],
    &[Snapshot, ScheduleSnapshots, SchedulePower, Revert],
    &[Set("on_host_loss"), Snapshot, LoseHost],
    &[On("lun"), Snapshot, Backup, TrashApart, KillDaemon, UndoRevert, UndoRestore, Revert],
    &[On("ceph"), Snapshot, Backup, Trash, Cancel, UndoRevert, UndoRestore, Revert],
    &[SchedulePower, ExpireSnapshot, Save, RestoreConfiguration, Ahead("first"), Revert],
];

/// Sequences that have revealed faults.
#[rustfmt::skip]
pub const REGRESSIONS: &[&[Step]] = &[
    &[On("lun"), Snapshot, Register, Revert], &[On("lun"), Grow, Register],
    &[On("lun"), Save, Snapshot, RestoreConfiguration, MoveVolume(0)],
    &[Snapshot, RemoveDisk(1), Register, RevertHardware],
    &[On("lun"), Snapshot, RemoveDisk(1), Migrate, Revert],
    &[Backup, RemoveDisk(1), Register, MoveProject],
    &[Migrate, Failover, Behind("first"), Failback], &[Failover, MoveRunning],
    &[Save, RestoreConfiguration, Failover, Replicate],
    &[Snapshot, Save, Revert, RestoreConfiguration, Revert],
    &[Snapshot, Save, Revert, RollBack("p1"), Revert],
    &[Migrate, CloneVm, Backup, MoveVolume(1), Replace],
    &[Save, InsertDisk, RollBack("p1"), MoveProject, Register],
    &[Save, MoveRunning, RestoreConfiguration, RollBack("p2"), RollBack("p1"), Save, RestoreAndRegister],
    &[On("ceph"), Save, Seeds, Snapshot, RestoreAndRegister, RestoreAndRegister],
    &[On("lun"), Save, Snapshot, RestoreConfiguration, SecondCluster, Migrate],
    &[Save, RestoreConfiguration, ReorderByApply, MemorySnapshot, Schedule, RestoreConfiguration, Register],
    &[Snapshot, Save, Revert, RestoreConfiguration, RollBack("p2")],
    &[Snapshot, Save, Grow, RollBackUnnoticed], &[On("lun"), InsertDisk, SwapNames, Register],
    &[On("ceph"), MoveVolume(0), Save, MoveVolume(1), Behind("second"), RollBackUnnoticed],
    &[On("lun"), Backup, RestoreInstantly, Register],
    &[On("linked"), MoveVolume(0), Save, RestoreConfiguration, Snapshot, InsertDisk, RestoreAndRegister, Revert],
    &[On("linked"), MoveVolume(0), Save, RestoreConfiguration, Snapshot, Register, Revert],
    &[Save, RestoreConfiguration, Backup, Save, RestoreInstantly, RollBack("p1"), Register, Save, RestoreAndRegister],
    &[Snapshot, Save, Snapshot, Snapshot, RestoreConfiguration, Revert, DeleteSnapshots],
    &[Save, Snapshot, Snapshot, RevertTo(0), Snapshot, RevertTo(1), DeleteSnapshot(1), RestoreAndRegister, RevertTo(1)],
    &[Snapshot, Save, Snapshot, RestoreConfiguration, Revert, Backup, ReplaceKeeping],
    &[Backup, Restore, AttachReplaced, RestoreDeleting],
    &[Cancel, MoveVolume(1), KillDaemon, Backup, TwoSchedules, Overlap, PendingAndDetach, AttachBackup],
    &[Save, InsertDisk, RestoreAndEvacuate, RemoveHost],
    &[MemorySnapshot, Conflicts, Revert], &[On("lun"), Conflicts], &[On("ceph"), Conflicts],
    &[Set("on_host_loss"), MoveVolume(0), LoseHost],
];

#[rustfmt::skip]
const CHANGES: &[Step] = &[
    SetAll, SecureBoot, BootOrder, Seeds, HotAdd, Power, Rename, MoveProject, RemoveDisk(0),
    RemoveDisk(1), InsertDisk, Reattach, Reorder, ReorderByApply, ReuseName, SwapNames,
    MoveVolume(0), MoveVolume(1), Grow, SecondNic, NicNetwork, NicGroup, NicLink, RenameReferences,
    RecreateGroup, NextStart, HotRemove, MoveRunning,
];

/// A capture and two returns. Changes go before each return.
type Frame = [&'static [Step]; 3];

#[rustfmt::skip]
const FRAMES: &[Frame] = &[
    [&[Failover], &[Failback], &[Failover]],
    [&[Backup], &[RestoreDeleting], &[RestoreDeleting]],
    [&[Backup], &[Replace], &[Replace]],
    [&[MemorySnapshot], &[Revert], &[Revert, DeleteSnapshots]],
    [&[Snapshot], &[Revert], &[Revert, DeleteSnapshots]],
    [&[Backup], &[Restore], &[RestoreInstantly]],
    [&[Snapshot], &[CloneSnapshot, RevertHardware], &[DeleteFork, RevertHardware]],
    [&[Snapshot, Backup], &[RestoreDeleting], &[Revert, DeleteSnapshots]],
    [&[MemorySnapshot, Backup], &[Trash, UndoRevert], &[TrashApart, UndoRestore, Revert]],
    [&[Backup], &[RestoreCopy], &[CloneVm]],
    [&[Replicate], &[Replicate], &[FailoverDeleted]],
    [&[Replicate], &[Failover], &[Failback]],
    [&[Replicate], &[UnplannedFailover, Failback], &[Replicate, EarlierFailover]],
];

const WALK_STEPS: usize = 24;
const TREE_STEPS: usize = 8;

const SALVAGE: &[Step] = &[Backup, Restore, RestoreDeleting, AttachReplaced];

fn single_settings() -> impl Iterator<Item = Step> {
    SETTINGS.iter().map(|it| Set(it.0))
}

fn captures_and_returns() -> Sequence {
    FRAMES.concat().concat()
}

fn fill([capture, first, second]: Frame, changes: [&[Step]; 2]) -> Sequence {
    [capture, changes[0], first, changes[1], second].concat()
}

/// Puts every change before a failback, before a second failover and before a restore in place.
/// The other short frames get a sample.
pub fn quick(random: &mut Random) -> Vec<Sequence> {
    let mut deck = || random.shuffled(CHANGES.to_vec());
    let mut sequences = Vec::new();
    for hands in deck().chunks(8).zip(deck().chunks(8)) {
        sequences.push(fill(FRAMES[0], hands.into()));
    }
    for hand in deck().chunks(8) {
        sequences.push(fill(FRAMES[1], [hand, &[]]));
    }
    for (frame, hand) in FRAMES[2..9].iter().zip(deck().chunks(2)) {
        sequences.push(fill(*frame, [hand, &[]]));
    }
    sequences.extend(QUICK_EVENTS.iter().map(|it| it.to_vec()));
    sequences
}

/// Every change in every frame. `SetAll` stands for the settings that it changes.
pub fn triples() -> Vec<Sequence> {
    let changes = [CHANGES, &[Set("firmware"), Set("tpm")]].concat();
    let with = |change| {
        let change = match change {
            Reattach => vec![RemoveDisk(0), Reattach],
            other => vec![other],
        };
        (FRAMES.iter()).map(move |frame| fill(*frame, [&change, &change]))
    };
    changes.into_iter().flat_map(with).collect()
}

pub fn walk(random: &mut Random) -> Sequence {
    let step = |_| {
        let choices = match random.below(10) {
            0 => single_settings().collect(),
            1..5 => CHANGES.to_vec(),
            _ => captures_and_returns(),
        };
        choices[random.below(choices.len())]
    };
    (0..WALK_STEPS).map(step).collect()
}

/// Every departure before every pool event, on every kind of pool.
pub fn event_triples(random: &mut Random) -> Vec<Sequence> {
    let mut sequences = Vec::new();
    for storage in STORAGE {
        for departure in DEPARTURES {
            let with = |event: &Step| {
                [&[*storage], *departure, &[*event, Backup, Revert, Snapshot]].concat()
            };
            sequences.extend(POOL_EVENTS.iter().map(with));
        }
    }
    random.shuffled(sequences)
}

pub fn walk_with_events(random: &mut Random) -> Sequence {
    let mut steps = vec![STORAGE[random.below(STORAGE.len())], Save];
    let (departures, mut captures) = (DEPARTURES.concat(), captures_and_returns());
    // Most events do not apply after a failover.
    if random.below(4) > 0 {
        captures.retain(|it| !it.crosses_sites());
    }
    while steps.len() < WALK_STEPS {
        let choices = match random.below(12) {
            0 => PREPARATIONS,
            1..3 => POOL_EVENTS,
            3..5 => EVENTS,
            5..7 => CHANGES,
            7..10 => &departures,
            _ => &captures,
        };
        steps.push(choices[random.below(choices.len())]);
    }
    steps
}

/// Jobs that are interrupted or overlap, between changes and recoveries. A host is lost at the end.
pub fn disorderly(random: &mut Random) -> Sequence {
    if random.below(3) == 0 {
        return tree(random);
    }
    let mut steps = vec![STORAGE[random.below(STORAGE.len())], Backup, Save];
    while steps.len() < WALK_STEPS / 2 {
        let kind = random.below(8);
        let mut one_of = |choices: &[Step]| choices[random.below(choices.len())];
        match kind {
            0..3 => steps.extend([one_of(&[KillDaemon, Cancel]), one_of(JOBS)]),
            3..6 => steps.push(one_of(&DISORDER[2..])),
            6 => steps.push(one_of(JOBS)),
            _ => steps.push(one_of(&[InsertDisk, Grow, Power, RemoveDisk(1)])),
        }
    }
    steps.extend([Set("on_host_loss"), LoseHost]);
    steps
}

/// A random tree of snapshots and a recovery, or restores among the volumes that they replace.
pub fn tree(random: &mut Random) -> Sequence {
    if random.below(4) == 0 {
        let steps = (0..TREE_STEPS).map(|_| SALVAGE[random.below(SALVAGE.len())]);
        return std::iter::once(Backup).chain(steps).collect();
    }
    // The configuration knows this many snapshots, which are never deleted.
    let known = random.below(2);
    let mut steps = vec![STORAGE[random.below(STORAGE.len())]];
    steps.extend(vec![Snapshot; known].into_iter().chain([Save]));
    let mut count = known;
    for _ in 0..TREE_STEPS {
        steps.push(match random.below(5) {
            0..2 if count > 0 => RevertTo(random.below(count)),
            2 if count > known => {
                count -= 1;
                DeleteSnapshot(known + random.below(count + 1 - known))
            }
            _ => {
                count += 1;
                Snapshot
            }
        });
    }
    // A test often ends with a revert to a snapshot that is then deleted.
    if count > known && random.below(2) == 0 {
        let index = known + random.below(count - known);
        steps.extend([RevertTo(index), DeleteSnapshot(index)]);
    }
    let events = [RestoreConfiguration, RestoreAndRegister, Register];
    let event = events[random.below(events.len())];
    steps.extend([event, RevertTo(random.below(2)), Backup, ReplaceKeeping]);
    steps
}

pub fn storage(steps: &[Step]) -> &'static str {
    match steps.first() {
        Some(On(kind)) => kind,
        _ => "nfs",
    }
}

impl Step {
    pub fn needs_own_lab(self) -> bool {
        [STORAGE, PREPARATIONS, EVENTS, DISORDER, &[LoseHost]]
            .concat()
            .contains(&self)
    }

    pub fn crosses_sites(self) -> bool {
        matches!(
            self,
            Replicate | Failover | UnplannedFailover | EarlierFailover | Failback | FailoverDeleted
        )
    }

    pub fn shifts_clock(self) -> bool {
        matches!(
            self,
            Ahead(_) | Behind(_) | FarFuture | ExpireSnapshot | SchedulePower
        )
    }

    /// Whether the step asks to remove or overwrite data in a pool of `main`.
    pub fn may_delete(self) -> bool {
        self.crosses_sites()
            || matches!(
                self,
                MoveVolume(_)
                    | MoveRunning
                    | Evacuate
                    | Revert
                    | RevertTo(_)
                    | RevertHardware
                    | DeleteSnapshot(_)
                    | DeleteFork
                    | DeleteSnapshots
                    | ScheduleSnapshots
                    | ExpireSnapshot
                    | Restore
                    | RestoreDeleting
                    | RestoreInstantly
                    | Replace
                    | ReplaceKeeping
                    | UndoRevert
                    | UndoRestore
            )
    }

    pub fn is_change(self) -> bool {
        matches!(self, Set(_)) || CHANGES.contains(&self)
    }

    pub fn name(self) -> String {
        let name = format!("{self:?}").replace('(', ":");
        name.replace([')', '"'], "")
    }
}

pub fn print(steps: &[Step]) -> String {
    Vec::from_iter(steps.iter().map(|it| it.name())).join(",")
}

pub fn parse(text: &str) -> Result<Sequence> {
    let all = [
        CHANGES,
        &[Conflicts, AttachReplaced, ReplaceKeeping, LoseHost],
        &Vec::from_iter((0..=TREE_STEPS).flat_map(|it| [RevertTo(it), DeleteSnapshot(it)])),
        &captures_and_returns(),
        STORAGE,
        PREPARATIONS,
        EVENTS,
        DISORDER,
    ]
    .concat();
    let find = |name| {
        let mut all = all.iter().copied().chain(single_settings());
        (all.find(|it| it.name() == name)).with_context(|| format!("unknown step `{name}`"))
    };
    text.split_terminator(',').map(find).collect()
}
