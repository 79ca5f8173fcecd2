//! Any sequence of commands, over so few objects and names that they meet.

mod devices;

use api::affinity::Affinity;
use api::appliances::*;
use api::failover::{OnHang, RestartPriority};
use api::graphics::Graphics;
use api::ids::*;
use api::images::{ImageFormat, ImageKind};
use api::limits::RateLimits;
use api::names::{Name, Ref};
use api::networks::{NetworkCreate, NetworkKind};
use api::placement::Placement;
use api::pools::{PoolCreate, PoolKind};
use api::units::{Mib, Millis, Percent};
use api::users::{AuditRecord, Role, Secret, TokenKind};
use api::vms::*;
use api::volumes::{Cloning, VolumeCreate, VolumeUpdate};
use hostd_state::hosts::Peer;
use hostd_state::vms::plug::VmChange;
use hostd_state::vms::snapshots::SnapshotAct;
use hostd_state::{Command, Idempotency, Meta, Report, VmReport};
use proptest::prelude::*;
use uuid::Uuid;

use crate::common::{self, fault, name, register};
use devices::{
    backing, cdrom, cdroms, disks, macs, nics, numa_nodes, passed, pci_devices, vm_change,
    weaknesses,
};

fn id(kind: u128) -> impl Strategy<Value = Uuid> + Clone {
    (0u128..4).prop_map(move |n| Uuid::from_u128(kind << 32 | n))
}

fn names() -> impl Strategy<Value = api::names::Name> + Clone {
    prop::sample::select(vec!["a", "b", "c", "d"]).prop_map(name)
}

fn refs(kind: u128) -> impl Strategy<Value = Ref> + Clone {
    prop_oneof![names().prop_map(Ref::Name), id(kind).prop_map(Ref::Id)]
}

/// Joins in the course of a sequence.
pub const OTHER: HostId = HostId(Uuid::from_u128(98));
/// With it there is a majority without one of them.
pub const THIRD: HostId = HostId(Uuid::from_u128(97));

fn host() -> impl Strategy<Value = HostId> + Clone {
    prop_oneof![
        20 => Just(common::HOST),
        4 => Just(OTHER),
        1 => Just(HostId(Uuid::from_u128(99))),
    ]
}

/// Mostly wherever it can be.
fn wish() -> impl Strategy<Value = Option<Ref>> + Clone {
    prop::option::weighted(0.1, host().prop_map(|host| Ref::Id(host.0)))
}

/// Mostly fresh, at times one that was there before.
fn task() -> impl Strategy<Value = TaskId> + Clone {
    prop_oneof![
        20 => any::<u128>().prop_map(|n| TaskId(Uuid::from_u128(n))),
        1 => id(9).prop_map(TaskId),
    ]
}

fn vm() -> impl Strategy<Value = VmId> + Clone {
    id(1).prop_map(VmId)
}

fn report() -> impl Strategy<Value = Report> + Clone {
    prop_oneof![
        1 => any::<u8>().prop_map(|p| Report::Progress(Percent(p))),
        4 => Just(Report::Ready),
        1 => Just(Report::Failed(fault("exhausted"))),
    ]
}

fn exit() -> impl Strategy<Value = VmExit> + Clone {
    prop_oneof![
        Just(VmExit::GuestPowerOff),
        Just(VmExit::GuestReset),
        Just(VmExit::GuestPanic),
        Just(VmExit::Watchdog),
        Just(VmExit::TripleFault),
        Just(VmExit::Stopped),
        Just(VmExit::ProcessDied {
            status: "exit 1".into()
        }),
        Just(VmExit::VmmError {
            message: "no".into()
        }),
        Just(VmExit::HostDown),
        Just(VmExit::Suspended),
    ]
}

fn vm_report() -> impl Strategy<Value = VmReport> + Clone {
    prop_oneof![
        1 => Just(VmReport::Starting),
        4 => Just(VmReport::Running),
        1 => Just(VmReport::Paused),
        3 => exit().prop_map(VmReport::Ended),
        1 => Just(VmReport::Ended(VmExit::Suspended)),
        1 => Just(VmReport::LaunchFailed(fault("x"))),
        1 => Just(VmReport::Waits(fault("pool_away"))),
        1 => Just(VmReport::Panicked),
        1 => devices::failure(),
        1 => Just(VmReport::NotSuspended(fault("full"))),
        1 => Just(VmReport::AgentAnswered),
        2 => Just(VmReport::GuestHangs),
        1 => Just(VmReport::GuestGoesOn),
    ]
}

fn boot() -> impl Strategy<Value = BootSpec> + Clone {
    let kernel = (refs(3), prop::option::weighted(0.2, refs(3))).prop_map(|(kernel, initrd)| {
        BootSpec::Kernel {
            kernel,
            initrd,
            cmdline: String::new(),
        }
    });
    let device = prop_oneof![
        (0u8..3).prop_map(BootDevice::Disk),
        (0u8..3).prop_map(BootDevice::Nic),
        (0u8..2).prop_map(BootDevice::Cdrom)
    ];
    let firmware = (prop::collection::vec(device, 0..2), any::<bool>())
        .prop_map(|(order, secure_boot)| BootSpec::Firmware { order, secure_boot });
    prop_oneof![4 => kernel, 2 => firmware]
}

fn on_crash() -> impl Strategy<Value = OnCrash> + Clone {
    prop_oneof![Just(OnCrash::Stay), Just(OnCrash::Restart)]
}

fn cpu() -> impl Strategy<Value = CpuModel> + Clone {
    prop::sample::select(&CpuModel::ALL[..])
}

fn priority() -> impl Strategy<Value = RestartPriority> + Clone {
    use RestartPriority::{High, Low, Normal};
    prop::sample::select(vec![Normal, High, Low])
}

fn word() -> impl Strategy<Value = Name> + Clone {
    prop::sample::select(vec![name("a"), name("b")])
}

/// Mostly none.
fn affinity() -> impl Strategy<Value = Affinity> + Clone {
    let word = || prop::option::weighted(0.1, word());
    (word(), word(), word(), any::<bool>()).prop_map(|(apart, together, zone, strict)| Affinity {
        apart,
        together,
        zone,
        strict,
    })
}

fn others() -> impl Strategy<Value = Vec<Ref>> + Clone {
    prop::collection::vec(refs(1), 0..2)
}

fn vm_command() -> impl Strategy<Value = Command> {
    let create = (
        names(),
        16u64..800,
        boot(),
        disks(),
        nics(),
        on_crash(),
        (
            any::<bool>(),
            prop::option::weighted(0.3, cpu()),
            prop::option::weighted(0.2, (0u128..3).prop_map(Uuid::from_u128)),
            any::<Option<bool>>(),
            cdroms(),
            prop::sample::select(&Os::ALL[..]),
            prop::sample::select(vec![OnPanic::Stay, OnPanic::Restart, OnPanic::PowerOff]),
            (wish(), priority(), others(), affinity()),
        ),
    )
        .prop_map(
            |(
                name,
                memory,
                boot,
                disks,
                nics,
                on_crash,
                (
                    autostart,
                    cpu,
                    uuid,
                    display,
                    cdroms,
                    os,
                    on_panic,
                    (host, restart_priority, start_after, affinity),
                ),
            )| {
                VmCreate {
                    disks,
                    nics,
                    on_crash,
                    autostart,
                    uuid,
                    cpu,
                    os,
                    on_panic,
                    display,
                    cdroms,
                    host,
                    restart_priority,
                    start_after,
                    on_hang: [OnHang::Stay, OnHang::Restart][usize::from(autostart)],
                    vsock: autostart,
                    dump_on_crash: autostart,
                    graphics: [Graphics::Framebuffer, Graphics::Virtio][usize::from(autostart)],
                    affinity,
                    ..VmCreate::new(name, Mib(memory), boot)
                }
            },
        );
    let update = (
        prop::option::weighted(0.1, 0u64..40),
        prop::option::of(names()),
        prop::option::of(disks()),
        prop::option::of(nics()),
        prop::option::weighted(0.3, cpu()),
        prop::option::weighted(0.3, cdroms()),
        (
            prop::option::weighted(0.2, prop::sample::select(vec![Mib(64), Mib(1200)])),
            prop::option::weighted(0.2, 0u8..6),
            prop::option::weighted(0.1, 0u8..3),
            prop::option::weighted(0.3, others()),
            (
                prop::option::weighted(0.2, passed()),
                prop::option::weighted(0.2, backing()),
                prop::option::weighted(0.3, devices::folders()),
            ),
        ),
    )
        .prop_map(
            |(revision, name, disks, nics, cpu, cdroms, most)| VmUpdate {
                memory_max: most.0,
                vcpus_max: most.1,
                numa_nodes: most.2,
                start_after: most.3,
                passthrough: most.4.0,
                backing: most.4.1,
                folders: most.4.2,
                revision,
                name,
                disks,
                nics,
                cpu,
                cdroms,
                ..VmUpdate::default()
            },
        );
    let deadline = Millis(u64::MAX);
    prop_oneof![
        4 => (vm(), host(), create, macs())
            .prop_map(|(vm, host, spec, macs)| Command::VmCreate { vm, host, spec, macs }),
        3 => (vm(), host(), import_spec(), prop::collection::vec((id(2).prop_map(VolumeId), task()), 0..3), macs()).prop_map(
            |(vm, host, (image, spec), volumes, macs)| Command::VmImport { vm, host, image, spec, volumes, macs }
        ),
        6 => clone_command(),
        2 => (vm(), update, macs()).prop_map(|(vm, update, macs)| Command::VmUpdate { vm, update, macs }),
        3 => (vm(), 0u8..3, cdrom()).prop_map(|(vm, drive, spec)| Command::VmMediumSet { vm, drive, spec }),
        3 => (vm(), host(), wish())
            .prop_map(|(vm, near, host)| Command::VmMove { vm, host: near, spec: VmMove { host } }),
        6 => (vm(), task(), any::<bool>())
            .prop_map(|(vm, task, from_reserve)| Command::VmStart { vm, task, from_reserve }),
        2 => (vm(), task()).prop_map(move |(vm, task)| Command::VmStop { vm, task, deadline }),
        2 => (vm(), task()).prop_map(|(vm, task)| Command::VmSuspend { vm, task }),
        1 => (vm(), task()).prop_map(|(vm, task)| Command::VmKill { vm, task }),
        2 => (vm(), task()).prop_map(move |(vm, task)| Command::VmReboot { vm, task, deadline }),
        1 => (vm(), task()).prop_map(|(vm, task)| Command::VmDelete { vm, task }),
        10 => (vm(), prop_oneof![9 => Just(CURRENT), 1 => 0u64..4], vm_report())
            .prop_map(|(vm, generation, report)| Command::VmObserved { vm, generation, report }),
        1 => vm().prop_map(|vm| Command::VmRemoved { vm }),
        1 => (vm(), host()).prop_map(|(vm, host)| Command::VmLetGo { vm, host }),
        14 => snapshot_command(),
        6 => (vm(), task(), vm_change())
            .prop_map(|(vm, task, change)| Command::VmPlug { vm, task, change }),
        4 => (vm(), Just(CURRENT), prop::option::weighted(0.4, Just(fault("guest_silent")))).prop_map(
            |(vm, generation, fault)| {
                let task = TaskId(Uuid::from_u128(0));
                Command::VmPlugged { vm, generation, task, fault }
            }
        ),
    ]
}

/// Mostly of the VM that has a disk from the beginning, and mostly done.
fn snapshot_command() -> impl Strategy<Value = Command> {
    use SnapshotAct::{Delete, Revert, Take};
    let act = prop::sample::select(vec![Take, Take, Take, Revert, Revert, Delete]);
    let task_of_it = TaskId(Uuid::from_u128(0));
    let first = VmId(Uuid::from_u128(1 << 32));
    let vm = || prop_oneof![6 => Just(first), 1 => vm()];
    let report = prop_oneof![6 => Just(Report::Ready), 1 => report()];
    let ask =
        (vm(), task(), act, names(), any::<bool>()).prop_map(|(vm, task, act, name, memory)| {
            Command::VmSnapshot {
                vm,
                task,
                act,
                name,
                memory,
            }
        });
    let told = (vm(), report, any::<bool>()).prop_map(move |(vm, report, held)| {
        let task = task_of_it;
        Command::VmSnapshotObserved {
            vm,
            task,
            report,
            held,
        }
    });
    prop_oneof![ask, told]
}

/// Mostly of the VM that has a disk from the beginning.
fn clone_command() -> impl Strategy<Value = Command> {
    let first = VmId(Uuid::from_u128(1 << 32));
    let of = prop_oneof![4 => Just(first), 2 => vm()];
    let spec =
        (names(), prop::option::of(names()), wish()).prop_map(|(name, snapshot, host)| VmClone {
            name,
            snapshot,
            host,
        });
    let volumes = prop::collection::vec((id(2).prop_map(VolumeId), task()), 1..3);
    // Mostly one that is not there yet.
    let new = prop_oneof![3 => Just(VmId(Uuid::from_u128(1 << 32 | 3))), 1 => vm()];
    (new, of, spec, volumes, macs()).prop_map(|(vm, of, spec, volumes, macs)| Command::VmClone {
        vm,
        of,
        spec,
        volumes,
        macs,
    })
}

fn import_spec() -> impl Strategy<Value = (ImageId, VmImport)> + Clone {
    (id(3), names(), prop::option::of(refs(4))).prop_map(|(image, name, network)| {
        let spec = VmImport {
            name,
            networks: Default::default(),
            network,
            memory: None,
            vcpus: None,
            bus: None,
            os: None,
            host: None,
        };
        (ImageId(image), spec)
    })
}

fn appliance() -> impl Strategy<Value = Appliance> + Clone {
    (0u64..3, 0usize..3, 1u64..(3 << 20), 1u8..3).prop_map(|(disks, nics, bytes, vcpus)| {
        Appliance {
            name: "theirs".into(),
            vcpus,
            memory: Mib(64),
            firmware: ApplianceFirmware::Bios,
            os: Os::default(),
            disks: (0..disks)
                .map(|start| ApplianceDisk {
                    start,
                    length: 1 << 19,
                    virtual_bytes: bytes,
                })
                .collect(),
            nics: vec![
                ApplianceNic {
                    network: "theirs".into()
                };
                nics
            ],
            warnings: vec![],
        }
    })
}

fn image_command() -> impl Strategy<Value = Command> {
    let kind = prop_oneof![
        4 => Just(ImageKind::Kernel),
        1 => Just(ImageKind::Initrd),
        2 => Just(ImageKind::Disk),
        2 => Just(ImageKind::Iso),
        2 => Just(ImageKind::Ova),
    ];
    let format = prop_oneof![4 => Just(ImageFormat::Raw), 2 => Just(ImageFormat::Qcow2), 1 => Just(ImageFormat::Vmdk), 1 => Just(ImageFormat::Vhdx)];
    let inside = prop::option::weighted(
        0.7,
        prop_oneof![
            Just(1_u64),
            Just(1 << 20),
            Just((1 << 20) + 1),
            Just(u64::MAX)
        ],
    );
    let image = || id(3).prop_map(ImageId);
    prop_oneof![
        3 => (image(), task(), host(), names(), kind, format).prop_map(|(image, task, host, name, kind, format)| {
            let spec = api::images::ImageCreate {
                name,
                kind,
                format,
                size_bytes: 1 << 20,
                sha256: "0f".repeat(32),
                host: None,
            };
            Command::ImageCreate { image, task, host, spec }
        }),
        3 => (image(), report(), inside)
            .prop_map(|(image, report, virtual_bytes)| Command::ImageObserved { image, report, virtual_bytes }),
        2 => (image(), appliance()).prop_map(|(image, appliance)| Command::ImageExamined { image, appliance }),
        1 => (image(), task()).prop_map(|(image, task)| Command::ImageDelete { image, task }),
        2 => (image(), prop::option::of(host())).prop_map(|(image, host)| Command::ImageRemoved { image, host }),
        4 => (image(), host(), report()).prop_map(|(image, host, report)| Command::ImageCopied { image, host, report }),
    ]
}

fn volume_command() -> impl Strategy<Value = Command> {
    let volume = || id(2).prop_map(VolumeId);
    let from_image = prop::option::weighted(0.3, refs(3));
    let pool = prop::option::weighted(0.3, refs(10));
    let cloning = prop_oneof![3 => Just(Cloning::Full), 2 => Just(Cloning::Linked)];
    prop_oneof![
        3 => (volume(), task(), host(), names(), 0u64..3, from_image, cloning, wish(), pool)
            .prop_map(|(volume, task, near, name, size, from_image, cloning, host, pool)| {
                let kind = devices::kind(size);
                let spec = VolumeCreate { name, size: Mib(size), from_image, cloning, host, pool, kind };
                Command::VolumeCreate { volume, task, host: near, spec }
            }),
        4 => (volume(), report()).prop_map(|(volume, report)| Command::VolumeObserved { volume, report }),
        2 => (volume(), task(), 0u64..5).prop_map(|(volume, task, size)| {
            let update = VolumeUpdate { revision: None, size: Mib(size) };
            Command::VolumeGrow { volume, task, update }
        }),
        2 => (volume(), 0u64..5, any::<bool>()).prop_map(|(volume, size, fails)| {
            let fault = fails.then(|| fault("exhausted"));
            Command::VolumeGrown { volume, size: Mib(size), fault }
        }),
        1 => (volume(), prop::collection::vec(1u32..4, 0..3), 0u64..5).prop_map(|(volume, overlays, size)| {
            Command::VolumeSeen { volume, overlays, size: Mib(size) }
        }),
        1 => (volume(), task()).prop_map(|(volume, task)| Command::VolumeDelete { volume, task }),
        1 => volume().prop_map(|volume| Command::VolumeRemoved { volume }),
    ]
}

fn network_command() -> impl Strategy<Value = Command> {
    let network = || id(4).prop_map(NetworkId);
    let isolated = (0u8..3).prop_map(|n| NetworkKind::Isolated {
        subnet: format!("10.{n}.0.0/24"),
        dhcp: true,
    });
    let kind = prop_oneof![
        isolated,
        Just(NetworkKind::Uplink {
            uplink: "eth0".into()
        })
    ];
    prop_oneof![
        3 => (network(), task(), names(), kind).prop_map(|(network, task, name, kind)| {
            Command::NetworkCreate { network, task, spec: NetworkCreate { name, kind } }
        }),
        5 => (network(), prop::option::weighted(0.9, host()), report())
            .prop_map(|(network, host, report)| Command::NetworkObserved { network, host, report }),
        1 => (network(), task()).prop_map(|(network, task)| Command::NetworkDelete { network, task }),
        2 => (network(), prop::option::weighted(0.9, host()))
            .prop_map(|(network, host)| Command::NetworkRemoved { network, host }),
    ]
}

fn pool_command() -> impl Strategy<Value = Command> {
    let pool = || id(10).prop_map(PoolId);
    let kind = (0u8..3).prop_map(|n| PoolKind::Nfs {
        server: "nas".into(),
        export: format!("/{n}"),
    });
    prop_oneof![
        2 => (pool(), task(), names(), kind).prop_map(|(pool, task, name, kind)| {
            Command::PoolCreate { pool, task, spec: PoolCreate { name, kind } }
        }),
        5 => (pool(), host(), report())
            .prop_map(|(pool, host, report)| Command::PoolObserved { pool, host, report }),
        1 => (pool(), task()).prop_map(|(pool, task)| Command::PoolDelete { pool, task }),
        2 => (pool(), host()).prop_map(|(pool, host)| Command::PoolLost { pool, host }),
        2 => (pool(), host()).prop_map(|(pool, host)| Command::PoolRemoved { pool, host }),
    ]
}

fn user_command() -> impl Strategy<Value = Command> {
    let user = || id(5).prop_map(UserId);
    let role = || prop_oneof![Just(Role::Viewer), Just(Role::Operator), Just(Role::Admin)];
    let kind = prop_oneof![Just(TokenKind::Session), Just(TokenKind::Api)];
    prop_oneof![
        (user(), names()).prop_map(|(user, name)| Command::Setup {
            user,
            name,
            password_hash: Secret("h".into()),
        }),
        (user(), names(), role()).prop_map(|(user, name, role)| Command::UserCreate {
            user,
            name,
            role,
            password_hash: Secret("h".into()),
        }),
        user().prop_map(|user| Command::UserDelete { user }),
        (id(6), kind, user(), role(), 0u64..1000).prop_map(|(token, kind, user, role, days)| {
            Command::TokenCreate {
                token: TokenId(token),
                kind,
                name: name("t"),
                user,
                role,
                hash: Secret(format!("hash-{days}")),
                expires_at: Millis(days * 1_000),
            }
        }),
        id(6).prop_map(|token| Command::TokenRevoke {
            token: TokenId(token)
        }),
        Just(Command::AuditNote),
    ]
}

fn join(host: HostId, text: &str, key: &str, token: Option<String>) -> Command {
    common::join(host, text, key, token.as_deref())
}

fn host_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        Just(register(common::HOST, "alpha", 2048)),
        Just(register(common::HOST, "beta", 2048)),
        // It never has less than it had: what was promised stays so.
        Just(register(OTHER, "alpha", 1024)),
        Just(register(OTHER, "gamma", 1024)),
        (
            prop_oneof![3 => Just(OTHER), 1 => id(8).prop_map(HostId)],
            "(a|b|alpha|gamma)",
            "[a-c]",
            prop::option::of("[tu]")
        )
            .prop_map(|(host, name, key, token)| join(host, &name, &key, token)),
        host().prop_map(|host| Command::HostApprove { host }),
        (host(), any::<bool>()).prop_map(|(host, force)| Command::HostRemove { host, force }),
        id(8).prop_map(|host| Command::HostRemove {
            host: HostId(host),
            force: false
        }),
        (id(7), "[tu]", 0u32..3, 0u64..1_000_000).prop_map(|(token, hash, uses, at)| {
            Command::JoinTokenCreate {
                token: JoinTokenId(token),
                hash: Secret(hash),
                uses,
                expires_at: Millis(at),
            }
        }),
        id(7).prop_map(|token| Command::JoinTokenRevoke {
            token: JoinTokenId(token)
        }),
        (host(), "[a-c]").prop_map(|(host, boot_id)| Command::HostBooted { host, boot_id }),
        (host(), 1u16..3, "[a-c]").prop_map(|(host, port, key)| {
            let address = ([192, 0, 2, 1], port).into();
            Command::HostReachable {
                host,
                peer: Peer { address, key },
            }
        }),
        (host(), numa_nodes()).prop_map(|(host, nodes)| Command::HostNuma { host, nodes }),
        (host(), weaknesses())
            .prop_map(|(host, weaknesses)| Command::HostWeaknesses { host, weaknesses }),
        (host(), pci_devices()).prop_map(|(host, devices)| Command::HostPci { host, devices }),
        host().prop_map(|host| Command::HostSilent { host }),
        host().prop_map(|host| Command::HostHeard { host }),
        (host(), 0u64..4).prop_map(|(host, term)| Command::HostLost {
            host,
            term: term / 3
        }),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        10 => vm_command(),
        4 => image_command(),
        4 => volume_command(),
        4 => network_command(),
        3 => pool_command(),
        2 => user_command(),
        3 => host_command(),
        1 => (host(), any::<bool>()).prop_map(|(host, on)| Command::HostMaintenance { host, on }),
        1 => (0..6_u32).prop_map(|hosts| Command::ReserveSet { hosts }),
        1 => prop::sample::select(vec![Placement::Spread, Placement::Pack]).prop_map(|placement| Command::PlacementSet { placement }),
        1 => (host(), prop::option::of(word())).prop_map(|(host, zone)| Command::HostZoneSet { host, zone }),
    ]
}

fn meta() -> impl Strategy<Value = Meta> {
    let request = ("[kl]", "[de]").prop_map(|(key, digest)| Idempotency { key, digest });
    let request = prop::option::weighted(0.1, request);
    let audit = prop::option::weighted(0.2, any::<u128>());
    let by = prop::option::of(id(5).prop_map(UserId));
    (0u64..1_000_000, by, request, audit).prop_map(|(at, by, request, audit)| Meta {
        at: Millis(at),
        by,
        request,
        audit: audit.map(|id| AuditRecord {
            id: AuditId(Uuid::from_u128(id)),
            at: Millis(at),
            who: "anna".into(),
            from: "console".into(),
            action: "vm_start".into(),
            object: "web".into(),
            outcome: String::new(),
            request_id: "r".into(),
        }),
        term: 0,
    })
}

/// Stands for the VM's generation at that time.
const CURRENT: u64 = u64::MAX;

/// The command with the generation that its reporter would know.
pub fn at(state: &hostd_state::State, command: Command) -> Command {
    match command {
        Command::VmObserved {
            vm,
            generation: CURRENT,
            report,
        } => Command::VmObserved {
            vm,
            generation: state.vm(vm).map_or(1, |vm| vm.generation),
            report,
        },
        // The first change that waits, and if a NIC is to go, one that is there.
        Command::VmPlugged {
            vm,
            generation: CURRENT,
            task,
            fault,
        } => {
            let record = state.vm(vm);
            let waits = record.and_then(|vm| vm.plugs.first()).map(|plug| plug.task);
            Command::VmPlugged {
                vm,
                generation: record.map_or(1, |vm| vm.generation),
                task: waits.unwrap_or(task),
                fault,
            }
        }
        // One that there is, if there is one.
        Command::VmClone {
            vm,
            of,
            spec:
                VmClone {
                    name,
                    snapshot: Some(snapshot),
                    host,
                },
            volumes,
            macs,
        } => {
            let taken = state.vm(of).and_then(|vm| vm.snapshots.taken.last());
            let snapshot = taken.map_or(snapshot, |taken| taken.name.clone());
            let spec = VmClone {
                name,
                snapshot: Some(snapshot),
                host,
            };
            Command::VmClone {
                vm,
                of,
                spec,
                volumes,
                macs,
            }
        }
        // What its host works on, if it does.
        Command::VmSnapshotObserved {
            vm,
            task,
            report,
            held,
        } => {
            let record = state.vm(vm);
            let work = record.and_then(|vm| vm.snapshots.work.as_ref());
            let task = work.map_or(task, |work| work.task);
            Command::VmSnapshotObserved {
                vm,
                task,
                report,
                held,
            }
        }
        Command::VmPlug {
            vm,
            task,
            change: VmChange::RemoveNic { mac, force },
        } => {
            let nic = state.vm(vm).and_then(|vm| vm.nics.last());
            let mac = nic.map_or(mac, |nic| nic.mac.clone());
            let change = VmChange::RemoveNic { mac, force };
            Command::VmPlug { vm, task, change }
        }
        command => command,
    }
}

/// Something to begin with, so that most of what follows is not refused, then anything.
pub fn sequence() -> impl Strategy<Value = Vec<(Meta, Command)>> {
    let furnish = vec![
        (Meta::host(Millis(1)), common::raise()),
        (Meta::host(Millis(1)), register(common::HOST, "alpha", 2048)),
        (
            Meta::host(Millis(2)),
            Command::ImageCreate {
                image: ImageId(Uuid::from_u128(3 << 32)),
                task: TaskId(Uuid::from_u128(1)),
                host: common::HOST,
                spec: api::images::ImageCreate {
                    name: name("a"),
                    kind: ImageKind::Kernel,
                    format: ImageFormat::Raw,
                    size_bytes: 1,
                    sha256: "0f".repeat(32),
                    host: None,
                },
            },
        ),
        (
            Meta::host(Millis(3)),
            Command::ImageObserved {
                image: ImageId(Uuid::from_u128(3 << 32)),
                report: Report::Ready,
                virtual_bytes: None,
            },
        ),
    ];
    let web = VmId(Uuid::from_u128(1 << 32));
    let root = VolumeId(Uuid::from_u128(2 << 32));
    let nas = PoolId(Uuid::from_u128(10 << 32));
    let pool_ready = |host| Command::PoolObserved {
        pool: nas,
        host,
        report: Report::Ready,
    };
    let shared = VolumeId(Uuid::from_u128(2 << 32 | 1));
    let volume = |volume: VolumeId, text, pool| Command::VolumeCreate {
        volume,
        task: TaskId(volume.0),
        host: common::HOST,
        spec: VolumeCreate {
            pool,
            ..VolumeCreate::empty(name(text), Mib(1))
        },
    };
    let ready = |volume| Command::VolumeObserved {
        volume,
        report: Report::Ready,
    };
    let disk = |volume: VolumeId| DiskSpec {
        volume: Ref::Id(volume.0),
        read_only: false,
        limits: RateLimits::default(),
        bus: None,
        queues: None,
        on_error: Default::default(),
    };
    let rest = [
        join(OTHER, "gamma", "c", None),
        Command::HostApprove { host: OTHER },
        register(OTHER, "gamma", 1024),
        join(THIRD, "delta", "d", None),
        Command::HostApprove { host: THIRD },
        register(THIRD, "delta", 700),
        Command::PoolCreate {
            pool: nas,
            task: TaskId(Uuid::from_u128(3)),
            spec: PoolCreate {
                name: name("a"),
                kind: PoolKind::Nfs {
                    server: "nas".into(),
                    export: "/".into(),
                },
            },
        },
        pool_ready(common::HOST),
        pool_ready(OTHER),
        pool_ready(THIRD),
        volume(root, "a", None),
        ready(root),
        volume(shared, "b", Some(Ref::Id(nas.0))),
        ready(shared),
        Command::VmCreate {
            vm: web,
            host: common::HOST,
            spec: VmCreate {
                disks: vec![disk(root)],
                ..plain("a")
            },
            macs: vec![],
        },
        Command::VmCreate {
            vm: VmId(Uuid::from_u128(1 << 32 | 1)),
            host: common::HOST,
            spec: VmCreate {
                memory: Mib(400),
                disks: vec![disk(shared)],
                start_after: vec![Ref::Id(web.0)],
                ..plain("b")
            },
            macs: vec![],
        },
        Command::VmCreate {
            vm: VmId(Uuid::from_u128(1 << 32 | 2)),
            host: common::HOST,
            spec: VmCreate {
                memory: Mib(300),
                host: Some(Ref::Id(OTHER.0)),
                ..plain("c")
            },
            macs: vec![],
        },
        // So that the second could go there.
        Command::ImageCopied {
            image: ImageId(Uuid::from_u128(3 << 32)),
            host: OTHER,
            report: Report::Ready,
        },
        Command::VmStart {
            vm: VmId(Uuid::from_u128(1 << 32 | 1)),
            task: TaskId(Uuid::from_u128(4)),
            from_reserve: false,
        },
        common::observed(VmId(Uuid::from_u128(1 << 32 | 1)), 1, VmReport::Running),
    ];
    let mut furnish = furnish;
    // Once more, and it is unsteady.
    let lost = [common::away(OTHER), common::away(OTHER)].concat();
    let rest = rest.into_iter().chain(lost);
    furnish.extend(rest.map(|command| (Meta::host(Millis(4)), command)));
    prop::collection::vec((meta(), command()), 0..120).prop_map(move |rest| {
        let mut all = furnish.clone();
        all.extend(rest);
        all
    })
}

fn plain(text: &str) -> VmCreate {
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(Uuid::from_u128(3 << 32)),
        initrd: None,
        cmdline: String::new(),
    };
    VmCreate {
        on_crash: OnCrash::Restart,
        autostart: true,
        memory_max: Some(Mib(1000)),
        vcpus_max: Some(4),
        ..VmCreate::new(name(text), Mib(600), boot)
    }
}
