//! Arbitrary VM commands.

use api::FaultCode;

use super::*;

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
        1 => Just(VmReport::LaunchFailed(fault(FaultCode::parse("x")))),
        1 => Just(VmReport::Waits(fault(FaultCode::PoolAway))),
        1 => Just(VmReport::Panicked),
        1 => devices::failure(),
        1 => Just(VmReport::NotSuspended(fault(FaultCode::parse("full")))),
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

pub(super) fn vm_command() -> impl Strategy<Value = Command> {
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
            |(vm, host, (image, spec), volumes, macs)| Command::VmImport { vm, host, image, spec, volumes, macs, isos: vec![] }
        ),
        6 => clone_command(),
        2 => (vm(), update, macs()).prop_map(|(vm, update, macs)| Command::VmUpdate { vm, update, macs }),
        3 => (vm(), 0u8..3, cdrom()).prop_map(|(vm, drive, spec)| Command::VmMediumSet { vm, drive, spec }),
        3 => (vm(), host(), wish())
            .prop_map(|(vm, near, host)| Command::VmMove { vm, host: near, spec: VmMove { host, pool: None, drop_snapshots: false } }),
        6 => (vm(), task(), any::<bool>())
            .prop_map(|(vm, task, from_reserve)| Command::VmStart { vm, task, from_reserve }),
        2 => (vm(), task()).prop_map(move |(vm, task)| Command::VmStop { vm, task, deadline }),
        2 => (vm(), task()).prop_map(|(vm, task)| Command::VmSuspend { vm, task }),
        1 => (vm(), task()).prop_map(|(vm, task)| Command::VmKill { vm, task }),
        2 => (vm(), task()).prop_map(move |(vm, task)| Command::VmReboot { vm, task, deadline }),
        2 => (vm(), task(), any::<bool>()).prop_map(|(vm, task, with_volumes)| match with_volumes {
            false => Command::VmDelete { vm, task },
            true => Command::Storage { change: hostd_state::apply::command::storage::StorageChange::DeleteVm { vm, task } },
        }),
        10 => (vm(), prop_oneof![9 => Just(CURRENT), 1 => 0u64..4], vm_report())
            .prop_map(|(vm, generation, report)| Command::VmObserved { vm, generation, report }),
        1 => vm().prop_map(|vm| Command::VmRemoved { vm }),
        1 => (vm(), host()).prop_map(|(vm, host)| Command::VmLetGo { vm, host }),
        14 => snapshot_command(),
        8 => migration_command(),
        6 => (vm(), task(), vm_change())
            .prop_map(|(vm, task, change)| Command::VmPlug { vm, task, change }),
        4 => (vm(), Just(CURRENT), prop::option::weighted(0.4, Just(fault(FaultCode::GuestSilent)))).prop_map(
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
                skip_freeze: false,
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
    let nas = Ref::Id(Uuid::from_u128(10 << 32));
    let place = prop::sample::select(vec![(None, false), (None, true), (Some(nas), false)]);
    let spec = (names(), prop::option::of(names()), wish(), place);
    let spec = spec.prop_map(|(name, snapshot, host, (pool, local))| VmClone {
        new_disk_identities: false,
        name,
        snapshot,
        host,
        pool,
        local,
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
            network,
            ..VmImport::new(name)
        };
        (ImageId(image), spec)
    })
}

fn migration_command() -> impl Strategy<Value = Command> {
    use hostd_state::transitions::vms::migration::MigrationReport;
    let report = prop::sample::select(vec![
        MigrationReport::Received,
        MigrationReport::Resumed {
            progress: Default::default(),
            total_ms: 9,
            downtime_ms: 1,
        },
        MigrationReport::Failed(fault(FaultCode::MigrationFailed)),
    ]);
    prop_oneof![
        3 => (vm(), task()).prop_map(|(vm, task)| Command::VmMigrate { vm, task, spec: Default::default() }),
        1 => vm().prop_map(|vm| Command::VmMigrateCancel { vm }),
        6 => (vm(), task(), report).prop_map(|(vm, task, report)| Command::VmMigrationObserved { vm, task, report }),
    ]
}
