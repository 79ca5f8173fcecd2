//! What each cluster level changed in the decisions of the state machine and the hosts.

use crate::records::State;

/// The level of the previous release, and the lowest at which a daemon acts. Lower levels only
/// replay their logs, until all hosts are updated and the level is raised.
pub const FLOOR: u32 = 7;

macro_rules! features {
    ($($(#[$doc:meta])+ $name:ident = $level:literal,)+) => {
        /// Behaviour that a cluster has only once all of its hosts support it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])+ $name,)+
        }

        impl Feature {
            /// The cluster level that introduced the feature. It never changes after a release.
            pub const fn level(self) -> u32 {
                match self {
                    $(Self::$name => $level,)+
                }
            }
        }
    };
}

features! {
    /// Hosts read the journal of the Raft log.
    Journal = 2,
    /// The cluster decides a host's name.
    HostNames = 2,
    /// The losses of each host are counted.
    Flapping = 2,
    /// Admission keeps capacity free for a failover.
    HaReserve = 2,
    /// VMs leave a host that has lost their pool, and losses are audited.
    PoolFailover = 2,
    /// A large VM mirrors its host's NUMA nodes by default.
    GuestNuma = 2,
    /// Snapshots record the VM's hardware.
    SnapshotHardware = 2,
    /// vCPUs can be removed from a running VM.
    VcpuHotRemove = 2,
    /// The default NIC model depends on the guest OS.
    NicModels = 2,

    /// Hosts report their CPU.
    CpuReports = 3,
    /// Hosts have uplinks and interfaces, and report them.
    HostNetworks = 3,
    /// A host's reserve grows with its size, and guest memory is limited to what the VMM can run.
    MemoryLimits = 3,
    /// Running VMs can migrate.
    LiveMigration = 3,
    /// A VM can be renamed in any power state.
    LiveRename = 3,
    /// Shared pools have linked clones, a running VM can delete snapshots, and failed reverts count.
    PoolSnapshots = 3,
    /// Imports keep BIOS firmware and roll back on failure, and a new image replaces a failed one.
    ImportRetry = 3,
    /// New NICs get anti-spoofing.
    AntiSpoofing = 3,
    /// All hosts word the condition of a stranded VM alike.
    Rewording = 3,

    /// Audit records are retained by class and name the acting token.
    AuditClasses = 4,
    /// Tokens have parents and creators, and can be rotated.
    TokenParents = 4,
    /// All objects have revisions and accept unchanged values.
    Edits = 4,
    /// Events, tasks and alerts are recorded for each object.
    History = 4,
    /// Failover can be suspended for a host.
    Suspensions = 4,
    /// Hosts accept `storage` in `host.toml`, and report whether they use DHCP.
    HostInterfaces = 4,
    /// Every host has the VMM of 0.3.0 or later.
    VmmFixes = 4,
    /// The cluster chooses a VM's NUMA nodes.
    NumaPlacement = 4,
    /// VMs can have later machine types and VMware's devices.
    MachineTypes = 4,
    /// Devices keep their PCI slots.
    PciSlots = 4,
    /// Settings follow a NIC to a new position, and a single address can have any gateway.
    NicSettings = 4,
    /// OVN's central services run on a host with the oldest version.
    OldestCentral = 4,
    /// Hosts report free space, and requests are checked against it.
    Space = 4,
    /// Hosts report their paths to a pool.
    PoolPaths = 4,
    /// Images can be copied from NFS exports.
    NfsImages = 4,
    /// Running VMs clone and revert, disks with snapshots grow, and local disks follow their VM.
    LiveStorage = 4,
    /// Backups tolerate wrong clocks, and restores return to their pools, quotas and schedules.
    BackupUpkeep = 4,

    /// Tasks have parents, and their errors have reasons.
    Jobs = 5,
    /// History records causes, links and more kinds of subjects.
    EventCauses = 5,
    /// The cluster runs updates itself.
    ClusterUpdates = 5,
    /// Objects and the disks of pools can be encrypted.
    Encryption = 5,
    /// Hosts have memory tiers, and VMs have guarantees.
    MemoryTiers = 5,
    /// Hosts report nested virtualization, and VMs can use it.
    Nesting = 5,
    /// VMs have higher maximums, and several PCI functions in a slot.
    LargeVms = 5,
    /// UEFI has a driver for PVSCSI.
    PvscsiBoot = 5,
    /// Disks store their sector size, and a hot-added disk avoids vacated SCSI targets.
    StableDisks = 5,
    /// A start or a new disc waits until its image has been copied.
    ImageWaits = 5,
    /// Snapshots are checked against all the space they need, and thin arrays report theirs.
    ThinSpace = 5,
    /// A portal can have its own target name, and updates check a pool's secrets.
    IscsiSettings = 5,
    /// Moves flatten volumes and drop snapshots.
    Flattening = 5,
    /// A volume records for which VM it was created.
    VolumeOwners = 5,
    /// Pools mark the volumes that lack their contents.
    IncompleteMarks = 5,
    /// Evacuations wait for backups, and interrupted jobs return to the queue.
    BackupRequeue = 5,
    /// Imports take snapshots, use export leases, follow moved VMs and keep the order of NICs.
    WarmImports = 5,

    /// No date kills a VM or deletes a record.
    SteadyClock = 6,
    /// The follow-up steps of a command run again if they have changed further objects.
    SecondPass = 6,
    /// A task ends only after the restart or cleanup that it has caused.
    SettledTasks = 6,
    /// Hosts remove only the data whose removal is recorded.
    Intents = 6,
    /// Hosts list what their storage holds.
    Survey = 6,
    /// Hosts mark the sources of moves, and hold doubtful volumes.
    HeldVolumes = 6,
    /// A VM's files stay in place when its first disk changes.
    FilesLocation = 6,
    /// The firmware state of a running VM moves and is encrypted with its volumes.
    LiveFirmware = 6,
    /// A VM's further volume moves wait their turn.
    MoveQueue = 6,
    /// A local volume must fit into an ext4 file.
    LocalSizeLimit = 6,
    /// Boot entries follow their disks to new positions.
    BootDisk = 6,
    /// New VMs get a machine type that can hot-remove devices from the root bus.
    RootBusEject = 6,
    /// Snapshots record and restore the memory size at boot.
    BootMemory = 6,
    /// An evacuation migrates several VMs at a time.
    ParallelEvacuation = 6,
    /// The cluster assigns the addresses of isolated and NAT networks.
    Addresses = 6,
    /// Templates keep their networks and security groups, and unshare their disks.
    TemplateParts = 6,
    /// Running and suspended VMs become templates, and suspended VMs delete snapshots.
    AnyPowerState = 6,
    /// Repositories have protection marks, and lost backups are reported.
    BackupInventory = 6,
    /// Scheduled backups wait for room in the queue, and leave room for restores.
    BackupBacklog = 6,
    /// Disks have an identity, and a VM adopts the whole definition from a backup or point.
    Adoption = 6,
    /// Recovery points can be 5 minutes apart, and a site's repository is pruned when it grows.
    FrequentPoints = 6,
    /// Snapshots record the hardware, keep detached volumes, and can be deleted in any order.
    WholeSnapshots = 6,
    /// Clones heed their source as a group member, and restores ignore deleted volumes.
    CopyPlacement = 6,
    /// A host that has lost a pool keeps the VMs whose I/O works.
    PartialPoolLoss = 6,
    /// The timeline names cancellations and recovery runs, and a plan remembers its last
    /// successful test.
    Cancellations = 6,

    /// Definitions record their level, and a failback keeps the settings that a site lacks.
    NewerSettings = 7,
    /// Imports keep the link state of NICs, and the tags, rules and identity of their source.
    SourceDetails = 7,
    /// Each pending value is stored alone, with its author.
    PendingValues = 7,
    /// A survey takes a disk's layers from the stored definition, and deletions heed its findings.
    SurveyResults = 7,
    /// A restore replaces no volume that may have been attached only to copy files from it.
    SalvagedDisks = 7,
    /// Refusals and the timeline name what the deletion of another object takes with it.
    NamedLosses = 7,
    /// Disks can be on LSI Logic controllers, and imports keep those and E1000 NICs.
    LsiControllers = 7,
    /// cloud-init keeps the names of the remaining NICs when others are removed or reordered.
    NicNames = 7,
    /// A disc that the guest has ejected stays out when the guest reboots or powers off.
    GuestEject = 7,
    /// A reserve for more host failures than the cluster can survive covers as many as it can.
    PartialReserve = 7,
    /// A VM whose host is away starts on another, and a failed VM can be marked as stopped.
    PowerRequests = 7,
    /// The backups that several schedules make of one VM wait for each other.
    OverlappingSchedules = 7,
    /// Clones and imports skip the volume names that are taken.
    FreeVolumeNames = 7,
    /// Errors and conditions store the reason that code inspects.
    Reasons = 7,
    /// Tasks store what they wait for, and VMs when their transitional phase began.
    Waits = 7,
    /// A cancelled move ends after its cleanup, and a restore in place excludes other changes.
    ExclusiveTasks = 7,
    /// The attached disk of a backup stays while a memory snapshot includes it.
    SnapshotAttachments = 7,
    /// Removing a host first copies the images that only it stores.
    ImageHandover = 7,
    /// VMs, routers, floating IPs, hosts and the cluster exclude each other from an address.
    AddressOwners = 7,
    /// A trunk can include the uplink's untagged frames.
    UntaggedTrunks = 7,
    /// Hosts report the frames that anti-spoofing drops.
    DroppedFrames = 7,
    /// The state remembers which volumes still hold the definition of a deleted VM.
    DeletedDefinitions = 7,
    /// A recovered cluster keeps the recovery points that its catalog lacks for a while.
    UnknownPoints = 7,
    /// Hosts report the size of overlays, and the state keeps the daily usage of storage.
    Risks = 7,
    /// Hosts report blue screens and stopped devices.
    Incidents = 7,
    /// VMs can have VMware Tools and guestinfo, and hosts report guests that may be frozen.
    VmwareTools = 7,

    /// The timeline and a refused shutdown name a run of a recovery plan as such, not as a restore.
    RecoveryRuns = 8,
    /// A shutdown that the guest ignores fails, unless the request allows a power-off.
    GuestShutdowns = 8,
    /// A request that would end a protection needs consent.
    Consent = 8,
    /// Copies of a VM neither start with their host nor share a network with their original, and a
    /// VM does not boot with a disk of its own backup.
    SafeCopies = 8,
    /// Restored and replaced NICs keep their security settings.
    KeptFirewalls = 8,
    /// Two hosts store the images of each template.
    TemplateCopies = 8,
    /// Placement keeps the VMs of a host-local network together.
    LocalNetworks = 8,
    /// A VM that was failed over is disconnected and shut down at its former site.
    FencedVms = 8,
    /// Hosts use a new NFS address at once, and a backup target cannot be in a pool's export.
    NfsAddresses = 8,
    /// Guests cannot impersonate the management network's servers, or reach its storage.
    ManagementNetwork = 8,
    /// Pools are checked against backup targets, former clusters and lost writes.
    PoolChecks = 8,
    /// Backups contain shared folders, and record a freeze that failed.
    CompleteBackups = 8,
    /// An imported VM starts only once its source has a snapshot, and never beside its source.
    GuardedImports = 8,
    /// The answer file of a Windows guest is deleted after the setup.
    AnswerFileExpiry = 8,
    /// The cluster stores the recovery keys of its hosts.
    KeyEscrow = 8,
    /// The join tokens of a restored configuration wait for its confirmation.
    SuspendedTokens = 8,
    /// Guests that ignore a cluster shutdown are suspended.
    ShutdownSuspends = 8,
    /// Deleted objects go to the trash, and deleting permanently needs the action `destroy`.
    Trash = 8,
    /// A revert or a restore in place keeps the state that it replaces.
    UndoPoints = 8,
    /// A lost VM that is restored gets its former ID.
    FormerIds = 8,
    /// Hosts report the other pool that they find in an export.
    FormerPools = 8,
}

impl State {
    /// The cluster level: what all hosts support. It never falls.
    pub fn level(&self) -> u32 {
        self.raised_to.max(1)
    }

    /// Whether the level is too low for this version to act on the state: see [`FLOOR`].
    pub fn is_below_floor(&self) -> bool {
        self.level() < FLOOR
    }

    /// Whether all hosts support `feature`. Until then, they must decide as the older hosts do.
    pub fn has(&self, feature: Feature) -> bool {
        self.level() >= feature.level()
    }
}
