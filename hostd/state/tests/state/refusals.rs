//! What is refused, in which words: a code for programs, a sentence and a hint for people.

use crate::common::*;
use api::FaultCode;
use api::ids::*;
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::limits::{NicLimits, RateLimits};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind};
use api::units::{Mib, Millis};
use api::users::{Role, Secret, TokenKind};
use api::vms::*;
use api::volumes::{Cloning, VolumeCreate};
use expect_test::{Expect, expect};
use hostd_state::{Command, Report};
use uuid::Uuid;

fn check(refused: String, expected: Expect) {
    expected.assert_eq(&refused);
}

#[test]
fn what_a_vm_may_not_be() {
    let mut world = World::with_web();
    world.volume(ROOT, "root");
    let broken = VolumeId(Uuid::from_u128(80));
    let make = world.volume_create(broken, "broken", 64);
    world.ok(make);
    world.ok(Command::VolumeObserved {
        volume: broken,
        report: Report::Failed(fault(FaultCode::NoSpace)),
    });
    let with = |change: &dyn Fn(&mut VmCreate)| {
        let mut spec = vm_spec("db", 256);
        change(&mut spec);
        create(DB, spec)
    };
    let kernel = |kernel: &str, initrd: Option<&str>, cmdline: &str| BootSpec::Kernel {
        kernel: by_name(kernel),
        initrd: initrd.map(by_name),
        cmdline: cmdline.into(),
    };
    let mac = |mac: &str| NicSpec {
        mac: Some(mac.into()),
        ..nic("lan")
    };
    let rate = |rate| RateLimits {
        operations_per_second: rate,
        operations_burst: Some(7),
        ..RateLimits::default()
    };
    let table: Vec<(Command, Expect)> = vec![
        (
            with(&|s| {
                s.disks = vec![DiskSpec {
                    queues: Some(9),
                    ..disk("root")
                }]
            }),
            expect![
                "invalid: volume `root` cannot have 9 queues | virtio and VMXNET3 devices support 1 to 8 queues; omit `queues` for other devices"
            ],
        ),
        (
            with(&|s| {
                s.nics = vec![NicSpec {
                    queues: Some(2),
                    model: Some(NicModel::E1000e),
                    ..nic("lan")
                }]
            }),
            expect![
                "invalid: NIC 0 cannot have 2 queues | virtio and VMXNET3 devices support 1 to 8 queues; omit `queues` for other devices"
            ],
        ),
        (
            with(&|s| {
                s.disks = vec![DiskSpec {
                    limits: rate(None),
                    ..disk("root")
                }]
            }),
            expect![
                "invalid: invalid limits for volume `root`: operations_burst requires operations_per_second | omit a rate to leave it unlimited"
            ],
        ),
        (
            with(&|s| {
                s.nics = vec![NicSpec {
                    limits: NicLimits {
                        transmit: rate(Some(0)),
                        ..NicLimits::default()
                    },
                    ..nic("lan")
                }]
            }),
            expect![
                "invalid: invalid limits for NIC 0, transmit: operations_per_second is 0; it must be between 1 and 1125899906842624, or absent | omit a rate to leave it unlimited"
            ],
        ),
        (
            with(&|s| s.name = name("web")),
            expect![
                "exists: VM `web` already exists | choose another name; names are compared ignoring case"
            ],
        ),
        (
            with(&|s| s.memory = Mib(31)),
            expect![
                "invalid: a VM must have 32 MiB to 1048576 MiB of memory, not 31 MiB | choose another amount"
            ],
        ),
        (
            with(&|s| s.vcpus = 0),
            expect!["invalid: a VM must have 1 to 64 vCPUs, not 0 | choose another number"],
        ),
        (
            with(&|s| s.cpu = Some(CpuModel::V4)),
            expect![
                "invalid: the host's CPU does not support x86-64-v4 | choose one of the `cpu_models` in the host's inventory"
            ],
        ),
        (
            with(&|s| s.vcpus = 65),
            expect!["invalid: a VM must have 1 to 64 vCPUs, not 65 | choose another number"],
        ),
        (
            with(&|s| s.boot = kernel("nothing", None, "")),
            expect!["not_found: there is no image `nothing` | check the name or ID"],
        ),
        (
            with(&|s| s.boot = kernel("initrd", None, "")),
            expect!["invalid: image `initrd` is not a kernel | choose an image of the right kind"],
        ),
        (
            with(&|s| s.boot = kernel("kernel", Some("debian"), "")),
            expect!["invalid: image `debian` is not an initrd | choose an image of the right kind"],
        ),
        (
            with(&|s| s.boot = kernel("kernel", None, "a\nb")),
            expect![
                "invalid: the kernel's command line has a control character | separate arguments with spaces"
            ],
        ),
        (
            with(&|s| s.boot = kernel("kernel", None, &"a".repeat(2048))),
            expect![
                "invalid: the kernel's command line is longer than 2047 bytes | shorten the command line"
            ],
        ),
        (
            with(&|s| s.disks = vec![disk("nothing")]),
            expect!["not_found: there is no volume `nothing` | check the name or ID"],
        ),
        (
            with(&|s| s.disks = vec![disk("root"), disk("root")]),
            expect!["invalid: volume `root` is listed twice | give each disk its own volume"],
        ),
        (
            with(&|s| s.disks = vec![disk("broken")]),
            expect![
                "not_ready: volume `broken` has failed | delete the volume and create it again"
            ],
        ),
        (
            with(&|s| s.disks = vec![disk("root"); 17]),
            expect!["invalid: a VM can have at most 16 disks, not 17 | specify fewer devices"],
        ),
        (
            with(&|s| s.nics = vec![nic("nothing")]),
            expect!["not_found: there is no network `nothing` | check the name or ID"],
        ),
        (
            with(&|s| s.nics = vec![nic("lan"); 17]),
            expect!["invalid: a VM can have at most 16 NICs, not 17 | specify fewer devices"],
        ),
        (
            with(&|s| s.nics = vec![mac("52:54:00:12:34")]),
            expect![
                "invalid: invalid MAC address `52:54:00:12:34`: expected six pairs of hexadecimal digits | use a unicast address such as `52:54:00:12:34:56`"
            ],
        ),
        (
            with(&|s| s.nics = vec![mac("01:00:5e:00:00:01")]),
            expect![
                "invalid: invalid MAC address `01:00:5e:00:00:01`: multicast addresses are not allowed | use a unicast address such as `52:54:00:12:34:56`"
            ],
        ),
        (
            with(&|s| s.nics = vec![mac("00:00:00:00:00:00")]),
            expect![
                "invalid: invalid MAC address `00:00:00:00:00:00`: the address is all zeros | use a unicast address such as `52:54:00:12:34:56`"
            ],
        ),
        (
            with(&|s| s.nics = vec![mac("52:54:00:00:00:0A"), mac("52:54:00:00:00:0a")]),
            expect![
                "exists: MAC address 52:54:00:00:00:0a is already in use | choose another address, or omit `mac` to generate one"
            ],
        ),
        (
            Command::VmCreate {
                vm: DB,
                host: HostId(Uuid::nil()),
                spec: vm_spec("db", 256),
                macs: vec![],
            },
            expect![
                "not_found: there is no host `00000000-0000-0000-0000-000000000000` | check the name or ID"
            ],
        ),
    ];
    for (command, expected) in table {
        check(world.refused(command), expected);
    }
}

#[test]
fn a_disc_is_an_image_that_is_there() {
    let mut world = World::furnished();
    let iso = ImageId(Uuid::from_u128(90));
    let task = world.task();
    world.ok(Command::ImageCreate {
        image: iso,
        task,
        host: HOST,
        spec: ImageCreate {
            name: name("installer"),
            kind: ImageKind::Iso,
            format: ImageFormat::Raw,
            size_bytes: 2048,
            sha256: "0f".repeat(32),
            host: None,
        },
    });
    let disc = |image: &str| CdromSpec {
        image: Some(by_name(image)),
    };
    let with = |cdroms| VmCreate {
        cdroms,
        ..vm_spec("web", 64)
    };
    let set = |drive, spec| Command::VmMediumSet {
        vm: WEB,
        drive,
        spec,
    };
    check(
        world.refused(create(WEB, with(vec![disc("debian")]))),
        expect!["invalid: image `debian` is not an ISO | choose an image of the right kind"],
    );
    check(
        world.refused(create(WEB, with(vec![CdromSpec::default(); 5]))),
        expect!["invalid: a VM can have at most 4 CD-ROM drives, not 5 | specify fewer devices"],
    );
    world.ok(create(WEB, with(vec![CdromSpec::default()])));
    check(
        world.refused(set(1, CdromSpec::default())),
        expect![
            "invalid: VM `web` has no CD-ROM drive 1 (number of drives: 1) | drives are numbered from 0; stop the VM to add or remove drives"
        ],
    );
    // In one that runs a disc has to be there now.
    let start = world.start(WEB);
    world.ok(start);
    check(
        world.refused(set(0, disc("installer"))),
        expect!["not_ready: image `installer` is still uploading | wait for the task to finish"],
    );
    world.ok(Command::ImageObserved {
        image: iso,
        report: Report::Ready,
        virtual_bytes: None,
    });
    world.ok(set(0, disc("installer")));
    assert_eq!(world.vm(WEB).cdroms, [Cdrom { image: Some(iso) }]);
    let task = world.task();
    check(
        world.refused(Command::ImageDelete { image: iso, task }),
        expect![
            "in_use: image `installer` is used by VM `web` | remove the image from the VM's configuration, or delete the VM"
        ],
    );
    world.ok(set(0, CdromSpec::default()));
    world.ok(Command::ImageDelete { image: iso, task });
}

#[test]
fn a_boot_order_names_devices_of_the_vm() {
    let mut world = World::furnished();
    world.volume(ROOT, "root");
    let with = |order: &[BootDevice]| VmCreate {
        boot: BootSpec::Firmware {
            order: order.to_vec(),
            secure_boot: false,
        },
        disks: vec![disk("root")],
        nics: vec![nic("lan")],
        ..vm_spec("web", 64)
    };
    let (root, lan) = (BootDevice::Disk(0), BootDevice::Nic(0));
    check(
        world.refused(create(WEB, with(&[BootDevice::Disk(1)]))),
        expect![
            "invalid: the boot order lists disk 1, but the VM has 1 | devices are numbered from 0; update the boot order together with the devices"
        ],
    );
    check(
        world.refused(create(WEB, with(&[lan, root, lan]))),
        expect!["invalid: the boot order lists NIC 0 twice | list each device once"],
    );
    world.ok(create(WEB, with(&[lan, root])));
    // A device that is in the order does not go alone.
    let update = |disks, boot| Command::VmUpdate {
        vm: WEB,
        update: VmUpdate {
            disks,
            boot,
            ..VmUpdate::default()
        },
        macs: vec![],
    };
    let refused = world.refused(update(Some(vec![]), None));
    check(
        refused,
        expect![
            "invalid: the boot order lists disk 0, but the VM has 0 | devices are numbered from 0; update the boot order together with the devices"
        ],
    );
    let boot = BootSpec::Firmware {
        order: vec![lan],
        secure_boot: false,
    };
    world.ok(update(Some(vec![]), Some(boot)));
    let expected = Boot::Firmware {
        order: vec![lan],
        secure_boot: false,
    };
    assert_eq!(world.vm(WEB).boot, expected);
    let text = r#"{"firmware":{"order":[{"nic":0}]}}"#;
    assert_eq!(serde_json::to_string(&expected).unwrap(), text);
    let old: Boot = serde_json::from_str(r#"{"firmware":{}}"#).unwrap();
    assert_eq!(
        old,
        Boot::Firmware {
            order: vec![],
            secure_boot: false
        }
    );
}

#[test]
fn a_uuid_belongs_to_one_vm() {
    let mut world = World::furnished();
    let with = |vm, text, uuid: u128| {
        let mut spec = vm_spec(text, 64);
        spec.uuid = Some(Uuid::from_u128(uuid));
        create(vm, spec)
    };
    let table = [
        (
            0,
            expect![
                "invalid: 00000000-0000-0000-0000-000000000000 is not a valid SMBIOS UUID | omit `uuid` to generate one"
            ],
        ),
        (
            u128::MAX,
            expect![
                "invalid: ffffffff-ffff-ffff-ffff-ffffffffffff is not a valid SMBIOS UUID | omit `uuid` to generate one"
            ],
        ),
    ];
    for (uuid, expected) in table {
        check(world.refused(with(WEB, "web", uuid)), expected);
    }
    world.ok(with(WEB, "web", 5));
    assert_eq!(world.vm(WEB).uuid(), Uuid::from_u128(5));
    check(
        world.refused(with(DB, "db", 5)),
        expect![
            "exists: VM `web` already has the UUID 00000000-0000-0000-0000-000000000005 | omit `uuid` to generate one"
        ],
    );
    // A VM's id is its UUID, if it was given no other.
    world.ok(create(DB, vm_spec("db", 64)));
    assert_eq!(world.vm(DB).uuid(), DB.0);
    let third = VmId(Uuid::from_u128(600));
    let refused = world.refused(with(third, "third", DB.0.as_u128()));
    assert!(
        refused.to_string().contains("VM `db` already has the UUID"),
        "{refused}"
    );
    // What was there before there were UUIDs, reads and writes as it did.
    let record = serde_json::to_value(world.vm(DB)).unwrap();
    assert!(record.get("uuid").is_none());
}

#[test]
fn what_is_used_is_not_taken_away() {
    let mut world = World::furnished();
    world.volume(ROOT, "root");
    world.ok(create(
        WEB,
        VmCreate {
            disks: vec![disk("root")],
            nics: vec![nic("lan")],
            ..vm_spec("web", 256)
        },
    ));
    let filled = VolumeId(Uuid::from_u128(80));
    let task = world.task();
    world.ok(Command::VolumeCreate {
        volume: filled,
        task,
        host: HOST,
        spec: VolumeCreate {
            name: name("filled"),
            size: Mib(10),
            from_image: Some(by_name("debian")),
            cloning: Default::default(),
            host: None,
            pool: None,
            kind: Default::default(),
            for_vm: None,
            local: false,
            encrypted: false,
        },
    });
    let task = TaskId(Uuid::from_u128(7777));
    let reader = DiskSpec {
        read_only: true,
        ..disk("root")
    };
    let shares = |disks| {
        create(
            DB,
            VmCreate {
                disks,
                ..vm_spec("db", 64)
            },
        )
    };
    let table: Vec<(Command, Expect)> = vec![
        (
            Command::VolumeDelete { volume: ROOT, task },
            expect![
                "in_use: volume `root` is attached to VM `web` | detach the volume or delete the VM first"
            ],
        ),
        (
            Command::VolumeDelete {
                volume: filled,
                task,
            },
            expect![
                "wrong_phase: volume `filled` is still being created | wait for the task to finish"
            ],
        ),
        (
            Command::ImageDelete {
                image: KERNEL,
                task,
            },
            expect![
                "in_use: image `kernel` is used by VM `web` | remove the image from the VM's configuration, or delete the VM"
            ],
        ),
        (
            Command::ImageDelete {
                image: DISK_IMAGE,
                task,
            },
            expect![
                "in_use: volume `filled` is being created from image `debian` | wait until the volume is ready"
            ],
        ),
        (
            Command::NetworkDelete { network: LAN, task },
            expect![
                "in_use: network `lan` is used by VM `web` | detach the NIC or delete the VM first"
            ],
        ),
        (
            shares(vec![disk("root")]),
            expect![
                "in_use: volume `root` is attached to VM `web` | a volume can be attached read-write to one VM, or read-only to several"
            ],
        ),
        (
            shares(vec![reader]),
            expect![
                "in_use: volume `root` is attached to VM `web` | a volume can be attached read-write to one VM, or read-only to several"
            ],
        ),
        (
            Command::VolumeRemoved { volume: ROOT },
            expect!["wrong_phase: volume `root` is not being deleted | request the deletion first"],
        ),
        (
            Command::VmRemoved { vm: WEB },
            expect!["wrong_phase: VM `web` is not being deleted | request the deletion first"],
        ),
        (
            Command::UserDelete { user: ANNA },
            expect![
                "in_use: `anna` is the last administrator | create another local administrator first"
            ],
        ),
    ];
    for (command, expected) in table {
        check(world.refused(command), expected);
    }
}

#[test]
fn what_is_not_ready_does_not_start() {
    let mut world = World::with_web();
    let raw = ImageId(Uuid::from_u128(90));
    let upload = world.image_create(raw, "raw", ImageKind::Kernel);
    world.ok(upload);
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(raw.0),
        initrd: None,
        cmdline: String::new(),
    };
    world.ok(create(
        DB,
        VmCreate {
            boot,
            ..vm_spec("db", 64)
        },
    ));
    let start = world.start(DB);
    check(
        world.refused(start),
        expect!["not_ready: image `raw` is still uploading | wait for the task to finish"],
    );

    let make = world.volume_create(ROOT, "root", 64);
    world.ok(make);
    world.ok(update(
        WEB,
        VmUpdate {
            disks: Some(vec![disk("root")]),
            ..VmUpdate::default()
        },
    ));
    let start = world.start(WEB);
    check(
        world.refused(start),
        expect!["not_ready: volume `root` is still being created | wait for the task to finish"],
    );

    let task = world.task();
    let from_image = Command::VolumeCreate {
        volume: VolumeId(Uuid::from_u128(91)),
        task,
        host: HOST,
        spec: VolumeCreate {
            name: name("small"),
            size: Mib(9),
            from_image: Some(by_name("debian")),
            cloning: Default::default(),
            host: None,
            pool: None,
            kind: Default::default(),
            for_vm: None,
            local: false,
            encrypted: false,
        },
    };
    check(
        world.refused(from_image),
        expect![
            "invalid: image `debian` does not fit into 9 MiB | choose a size of at least 10 MiB"
        ],
    );
}

#[test]
fn an_image_is_kept_for_its_linked_clones() {
    let mut world = World::furnished();
    let id = VolumeId(Uuid::from_u128(92));
    let mut linked = |from_image| match world.volume_create(id, "clone", 10) {
        Command::VolumeCreate {
            volume,
            task,
            host,
            spec,
        } => Command::VolumeCreate {
            volume,
            task,
            host,
            spec: VolumeCreate {
                from_image,
                cloning: Cloning::Linked,
                ..spec
            },
        },
        other => other,
    };
    let (alone, clone) = (linked(None), linked(Some(by_name("debian"))));
    check(
        world.refused(alone),
        expect![
            "invalid: a linked clone requires a source image | specify `from_image`, or omit `clone`"
        ],
    );
    world.ok(clone);
    let task = TaskId(Uuid::from_u128(7777));
    let delete = || Command::ImageDelete {
        image: DISK_IMAGE,
        task,
    };
    world.refused(delete());
    world.ok(Command::VolumeObserved {
        volume: id,
        report: Report::Ready,
    });
    check(
        world.refused(delete()),
        expect![
            "in_use: volume `clone` is a linked clone of image `debian` | delete the image's linked clones first"
        ],
    );
    // Also while it is on its way out: it may still be read.
    let other = world.task();
    world.ok(Command::VolumeDelete {
        volume: id,
        task: other,
    });
    world.refused(delete());
    world.ok(Command::VolumeRemoved { volume: id });
    world.ok(delete());
}

#[test]
fn a_change_made_on_an_old_reading_is_refused() {
    let mut world = World::with_web();
    let read = world.vm(WEB).revision;
    let change = |revision| {
        update(
            WEB,
            VmUpdate {
                revision: Some(revision),
                vcpus: Some(2),
                ..VmUpdate::default()
            },
        )
    };
    world.ok(change(read));
    check(
        world.refused(change(read)),
        expect![
            "revision_conflict: VM `web` has changed and is now at revision 13 | fetch the current version and retry the change"
        ],
    );
    world.ok(vm_create(DB, "db", 64));
    let rename = update(
        DB,
        VmUpdate {
            name: Some(name("web")),
            ..VmUpdate::default()
        },
    );
    check(
        world.refused(rename),
        expect![
            "exists: VM `web` already exists | choose another name; names are compared ignoring case"
        ],
    );
}

#[test]
fn what_a_network_may_not_be() {
    let mut world = World::furnished();
    let id = NetworkId(Uuid::from_u128(60));
    let uplink = |uplink: &str, task| Command::NetworkCreate {
        network: id,
        task,
        spec: NetworkCreate {
            name: name("up"),
            kind: NetworkKind::Uplink {
                uplink: uplink.into(),
            },
            options: api::networks::NetworkOptions::default(),
        },
    };
    for (subnet, expected) in [
        (
            "10.77.0.128/25",
            expect!["in_use: `10.77.0.128/25` overlaps network `lan` | choose another subnet"],
        ),
        (
            "10.0.0.0/8",
            expect![
                "invalid: invalid subnet `10.0.0.0/8`: the prefix length must be 16 to 29 | use CIDR notation, such as `10.77.0.0/24`"
            ],
        ),
        (
            "10.0.0.1/24",
            expect![
                "invalid: invalid subnet `10.0.0.1/24`: the address has host bits set | use CIDR notation, such as `10.77.0.0/24`"
            ],
        ),
        (
            "127.0.0.0/24",
            expect![
                "invalid: invalid subnet `127.0.0.0/24`: the address range is reserved | use CIDR notation, such as `10.77.0.0/24`"
            ],
        ),
        (
            "fe80::/64",
            expect![
                "invalid: invalid subnet `fe80::/64`: not an IPv4 address | use CIDR notation, such as `10.77.0.0/24`"
            ],
        ),
        (
            "10.0.0.0",
            expect![
                "invalid: invalid subnet `10.0.0.0`: no prefix length | use CIDR notation, such as `10.77.0.0/24`"
            ],
        ),
    ] {
        let command = world.network_create(id, "other", subnet);
        check(world.refused(command), expected);
    }
    let task = world.task();
    check(
        world.refused(uplink("../eth0", task)),
        expect!["invalid: invalid NIC name `../eth0` | choose a NIC from the host's inventory"],
    );
    world.ok(uplink("eth0", task));
    let again = Command::NetworkCreate {
        network: NetworkId(Uuid::from_u128(61)),
        task: world.task(),
        spec: NetworkCreate {
            name: name("up2"),
            kind: NetworkKind::Uplink {
                uplink: "eth0".into(),
            },
            options: api::networks::NetworkOptions::default(),
        },
    };
    check(
        world.refused(again),
        expect![
            "in_use: NIC `eth0` is already the uplink of network `up` | use that network, or another NIC"
        ],
    );
}

#[test]
fn who_may_not_be_made() {
    let mut world = World::default();
    let bob = UserId(Uuid::from_u128(20));
    check(
        world.refused(viewer(bob, "bob")),
        expect!["setup_required: no administrator exists yet | complete the initial setup first"],
    );
    let setup = |id| Command::Setup {
        user: id,
        name: name("anna"),
        password_hash: Secret("h".into()),
    };
    world.ok(setup(ANNA));
    check(
        world.refused(setup(bob)),
        expect!["setup_done: setup is already complete | sign in; an administrator can add users"],
    );
    world.ok(viewer(bob, "bob"));
    let token = |role, expires_at| Command::TokenCreate {
        token: TokenId(Uuid::from_u128(21)),
        kind: TokenKind::Api,
        name: name("ci"),
        user: bob,
        role,
        hash: Secret("hash".into()),
        expires_at: Millis(expires_at),
    };
    check(
        world.refused(token(Role::Operator, u64::MAX)),
        expect![
            "forbidden: a token cannot have a higher role than its user `bob` | request the user's role or a lower role"
        ],
    );
    check(
        world.refused(token(Role::Viewer, 0)),
        expect![
            "invalid: the token's expiry time is in the past | choose a later expiry, and check the host's clock"
        ],
    );
    world.ok(token(Role::Viewer, u64::MAX));
    world.ok(Command::UserDelete { user: bob });
    assert_eq!(
        world.state.tokens().count(),
        0,
        "a user's tokens go with it"
    );
}
