//! Any sequence of commands, over so few objects and names that they meet.

mod devices;
mod vms;

use api::FaultCode;
use api::affinity::Affinity;
use api::appliances::*;
use api::failover::{OnHang, RestartPriority};
use api::graphics::Graphics;
use api::ids::*;
use api::images::{ImageFormat, ImageKind};
use api::names::{Name, Ref};
use api::networks::{NetworkCreate, NetworkKind};
use api::placement::Placement;
use api::pools::{PoolCreate, PoolKind};
use api::units::{Mib, Millis, Percent};
use api::users::{AuditRecord, Role, Secret, TokenKind};
use api::vms::*;
use api::volumes::{Cloning, VolumeCreate, VolumeUpdate};
use hostd_state::records::hosts::Peer;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::records::vms::snapshots::SnapshotAct;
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
    prop::sample::select(vec!["a", "b", "c", "d", "A", "B", "C", "D"]).prop_map(name)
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
        1 => Just(Report::Failed(fault(FaultCode::Exhausted))),
    ]
}

fn word() -> impl Strategy<Value = Name> + Clone {
    prop::sample::select(vec![name("a"), name("b")])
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
                    ..Default::default()
                })
                .collect(),
            nics: vec![
                ApplianceNic {
                    network: "theirs".into(),
                    ..Default::default()
                };
                nics
            ],
            ..Default::default()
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
                let spec = VolumeCreate { name, size: Mib(size), from_image, cloning, host, pool, kind, local: false, for_vm: None, encrypted: false };
                Command::VolumeCreate { volume, task, host: near, spec }
            }),
        4 => (volume(), report()).prop_map(|(volume, report)| Command::VolumeObserved { volume, report }),
        2 => (volume(), task(), 0u64..5).prop_map(|(volume, task, size)| {
            let update = VolumeUpdate { size: Mib(size), ..VolumeUpdate::default() };
            Command::VolumeGrow { volume, task, update }
        }),
        2 => (volume(), 0u64..5, any::<bool>()).prop_map(|(volume, size, fails)| {
            let fault = fails.then(|| fault(FaultCode::Exhausted));
            Command::VolumeGrown { volume, size: Mib(size), fault }
        }),
        1 => (volume(), prop::collection::vec(1u32..4, 0..3), 0u64..5).prop_map(|(volume, overlays, size)| {
            Command::VolumeSeen { volume, overlays, size: Mib(size), hold: None }
        }),
        4 => volume_move_command(),
        1 => (volume(), task()).prop_map(|(volume, task)| Command::VolumeDelete { volume, task }),
        1 => volume().prop_map(|volume| Command::VolumeRemoved { volume }),
    ]
}

fn volume_move_command() -> impl Strategy<Value = Command> {
    use hostd_state::transitions::moves::MoveReport::{CleanedUp, Starting, Synchronized};
    let volume = || id(2).prop_map(VolumeId);
    let report = prop::sample::select(vec![Starting(1), Synchronized(1), CleanedUp]);
    prop_oneof![
        4 => (volume(), task(), prop::option::of(refs(10))).prop_map(|(volume, task, pool)| {
            Command::VolumeMove { volume, task, spec: api::volumes::VolumeMove { pool, drop_snapshots: true, ..Default::default() } }
        }),
        8 => (volume(), task(), report)
            .prop_map(|(volume, task, report)| Command::VolumeMoveObserved { volume, task, report }),
        1 => volume().prop_map(|volume| Command::VolumeMoveCancel { volume }),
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
            Command::NetworkCreate { network, task, spec: NetworkCreate { name, kind, options: api::networks::NetworkOptions::default()} }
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
        (user(), prop::option::of(role())).prop_map(|(user, role)| Command::UserUpdate {
            user,
            update: api::users::UserUpdate {
                role,
                ..Default::default()
            }
        }),
        (user(), prop::option::of(id(6).prop_map(TokenId))).prop_map(|(user, own_token)| {
            Command::UserPasswordSet {
                user,
                password_hash: Secret("new".into()),
                own_token,
            }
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

fn trash_command() -> impl Strategy<Value = Command> {
    use api::projects::ObjectKind::{Image, Vm, Volume};
    use hostd_state::jobs::trash::TrashChange;
    use hostd_state::records::access::ObjectId;
    let object = || {
        prop_oneof![
            3 => id(1).prop_map(|id| ObjectId { kind: Vm, id }),
            2 => id(2).prop_map(|id| ObjectId { kind: Volume, id }),
            1 => id(3).prop_map(|id| ObjectId { kind: Image, id }),
        ]
    };
    let change = prop_oneof![
        6 => (object(), any::<bool>(), task())
            .prop_map(|(object, volumes, task)| TrashChange::Delete { object, volumes, task }),
        6 => (object(), any::<bool>()).prop_map(|(object, drop_nics)| TrashChange::Restore {
            id: object.id,
            spec: api::trash::TrashRestore { drop_nics, ..Default::default() },
            macs: vec!["52:54:00:aa:00:00".into()],
        }),
        3 => (prop::collection::vec(object().prop_map(|it| it.id), 1..3), task())
            .prop_map(|(ids, task)| TrashChange::Purge { ids, task }),
        1 => (vm(), task()).prop_map(|(vm, task)| TrashChange::Merge { vm, task }),
        1 => (0..2_u32).prop_map(|hours| TrashChange::Settings(api::trash::TrashSettingsUpdate {
            retention_hours: Some(hours),
            undo_hours: None,
        })),
    ];
    change.prop_map(Command::from)
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        10 => vms::vm_command(),
        4 => image_command(),
        4 => volume_command(),
        4 => network_command(),
        3 => pool_command(),
        2 => trash_command(),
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
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        }),
        ..Meta::default()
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
        Command::VolumeMoveObserved {
            volume,
            task,
            report,
        } => {
            let moving = state
                .volumes()
                .find_map(|it| Some((it.id, it.moving.as_ref()?.task)));
            let (volume, task) = moving.unwrap_or((volume, task));
            Command::VolumeMoveObserved {
                volume,
                task,
                report,
            }
        }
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
                api::vms::VmClone {
                    name,
                    snapshot: Some(snapshot),
                    host,
                    ..
                },
            volumes,
            macs,
        } => {
            let taken = state.vm(of).and_then(|vm| vm.snapshots.taken.last());
            let snapshot = taken.map_or(snapshot, |taken| taken.name.clone());
            let spec = VmClone {
                new_disk_identities: false,
                name,
                snapshot: Some(snapshot),
                host,
                pool: None,
                local: false,
            };
            Command::VmClone {
                vm,
                of,
                spec,
                volumes,
                macs,
            }
        }
        Command::VmMigrationObserved { vm, task, report } => {
            let active = state.vm(vm).and_then(|vm| vm.migrations.active);
            let task = active.map_or(task, |active| active.task);
            Command::VmMigrationObserved { vm, task, report }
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
    let disk = |volume: VolumeId| DiskSpec::new(Ref::Id(volume.0));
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
    let rest = prop::collection::vec((meta(), command()), 0..120);
    (rest, any::<bool>()).prop_map(move |(mut rest, is_level_2)| {
        let mut all = furnish.clone();
        // A cluster at level 2 evacuates by suspending, and refuses newer commands.
        if is_level_2 {
            all[0].1 = Command::LevelRaise { level: 2 };
            rest.retain(|(meta, command)| {
                hostd_state::apply::level::needs(meta, command) <= Some(2)
            });
        } else if rest.len().is_multiple_of(3) {
            all.insert(1, (Meta::host(Millis(1)), crate::encryption::import(&[1])));
            for (index, (_, command)) in all.iter_mut().chain(&mut rest).enumerate() {
                encrypt(command, index);
            }
        }
        all.extend(rest);
        all
    })
}

/// Makes some of the commands use encryption.
fn encrypt(command: &mut Command, index: usize) {
    match command {
        Command::VolumeCreate { spec, .. } => spec.encrypted = index % 4 < 2,
        Command::VolumeMove { spec, .. } => {
            spec.encrypted = [None, Some(true), Some(false)][index % 3];
            spec.rekey = index % 4 == 1;
        }
        Command::AuditNote => *command = crate::encryption::require_in(ProjectId::DEFAULT),
        _ => {}
    }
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
