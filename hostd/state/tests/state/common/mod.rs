//! A small world to try commands in: readable ids, a clock that steps, invariants checked after every command.

use api::FaultCode;
use api::hosts::Inventory;
use api::ids::*;
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::names::{Name, Ref};
use api::networks::{NetworkCreate, NetworkKind};
use api::units::{Mib, Millis};
use api::users::{Role, Secret};
use api::vms::*;
use api::volumes::VolumeCreate;
use hostd_state::apply::invariants;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Applied, Command, Fault, Meta, Refused, Report, State, VmReport};
use uuid::Uuid;

use crate::replay::corpus::Log;

pub mod any;
pub mod three;

pub const HOST: HostId = HostId(Uuid::from_u128(1));
pub const KERNEL: ImageId = ImageId(Uuid::from_u128(2));
pub const INITRD: ImageId = ImageId(Uuid::from_u128(3));
pub const DISK_IMAGE: ImageId = ImageId(Uuid::from_u128(4));
pub const LAN: NetworkId = NetworkId(Uuid::from_u128(5));
pub const WEB: VmId = VmId(Uuid::from_u128(6));
pub const DB: VmId = VmId(Uuid::from_u128(7));
pub const ROOT: VolumeId = VolumeId(Uuid::from_u128(8));
pub const ANNA: UserId = UserId(Uuid::from_u128(9));

/// All hosts are of this version.
pub fn raise() -> Command {
    Command::LevelRaise { level: LEVEL }
}

pub struct World {
    pub state: State,
    pub at: Millis,
    pub tasks: u128,
    pub log: Log,
}

impl Default for World {
    fn default() -> Self {
        Self {
            state: State::default(),
            at: Millis(1_000_000),
            tasks: 1000,
            log: Log::default(),
        }
    }
}

impl World {
    /// One host of 2 GiB, an administrator, ready images and a ready network.
    pub fn furnished() -> Self {
        let mut world = Self::default();
        world.ok(register(HOST, "alpha", 2048));
        world.ok(Command::HostBooted {
            host: HOST,
            boot_id: "boot-1".into(),
        });
        world.ok(Command::Setup {
            user: ANNA,
            name: name("anna"),
            password_hash: Secret("$argon2id$".into()),
        });
        for (id, text, kind) in [
            (KERNEL, "kernel", ImageKind::Kernel),
            (INITRD, "initrd", ImageKind::Initrd),
            (DISK_IMAGE, "debian", ImageKind::Disk),
        ] {
            let create = world.image_create(id, text, kind);
            world.ok(create);
            world.ok(Command::ImageObserved {
                image: id,
                report: Report::Ready,
                virtual_bytes: None,
            });
        }
        let create = world.network_create(LAN, "lan", "10.77.0.0/24");
        world.ok(create);
        world.ok(Command::NetworkObserved {
            network: LAN,
            host: Some(HOST),
            report: Report::Ready,
        });
        world
    }

    /// A host of 2 GiB that has joined and come.
    pub fn joined(&mut self, host: HostId, text: &str) {
        self.ok(join(host, text, text, None));
        self.ok(Command::HostApprove { host });
        self.ok(register(host, text, 2048));
    }

    /// `furnished`, and vm `web`, stopped.
    pub fn with_web() -> Self {
        let mut world = Self::furnished();
        world.ok(vm_create(WEB, "web", 256));
        world
    }

    /// `with_web`, running as generation 1.
    pub fn with_web_running() -> Self {
        let mut world = Self::with_web();
        let start = world.start(WEB);
        world.ok(start);
        world.ok(observed(WEB, 1, VmReport::Running));
        world
    }

    pub fn apply(&mut self, command: Command) -> Result<Applied, Refused> {
        let meta = Meta::host(self.at);
        self.apply_with(meta, command)
    }

    pub fn apply_with(&mut self, meta: Meta, command: Command) -> Result<Applied, Refused> {
        self.at.0 = self.at.0.max(meta.at.0) + 10;
        self.log.0.push((meta.clone(), command.clone()));
        let before = self.state.clone();
        let revision = before.revision() + 1;
        let applied = self.state.apply(revision, &meta, &command);
        let wrong = invariants::violations(&self.state);
        assert!(wrong.is_empty(), "after {command:?}: {wrong:?}");
        crate::reasons::assert_typed(&self.state, applied.as_ref().err());
        if applied.is_err() && meta.audit.is_none() {
            let mut expected = before;
            expected.skip(revision);
            assert_eq!(self.state, expected, "a refused command changed something");
        }
        applied
    }

    pub fn ok(&mut self, command: Command) -> Applied {
        let shown = format!("{command:?}");
        self.apply(command)
            .unwrap_or_else(|refused| panic!("{shown}: {refused}"))
    }

    /// The refusal as `code: message | hint`.
    pub fn refused(&mut self, command: Command) -> String {
        let shown = format!("{command:?}");
        match self.apply(command) {
            Ok(_) => panic!("{shown} was not refused"),
            Err(r) => format!(
                "{}: {} | {}",
                hostd_state::records::refused::code_name(r.code),
                r.message,
                r.hint
            ),
        }
    }

    /// Lets time pass, with the leader's tick in each minute.
    pub fn pass(&mut self, minutes: u64) {
        let start = self.at.0;
        for minute in 1..=minutes {
            self.at = Millis(start + minute * 60_000);
            let (meta, tick) = (Meta::host(self.at), Command::HostHeard { host: HOST });
            let revision = self.state.revision() + 1;
            self.state.apply(revision, &meta, &tick).unwrap();
            self.log.0.push((meta, tick));
        }
    }

    pub fn task(&mut self) -> TaskId {
        self.tasks += 1;
        TaskId(Uuid::from_u128(self.tasks))
    }

    pub fn start(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmStart {
            vm,
            task,
            from_reserve: false,
        }
    }

    pub fn stop(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmStop {
            vm,
            task,
            deadline: Millis(self.at.0 + 30_000),
        }
    }

    pub fn suspend(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmSuspend { vm, task }
    }

    pub fn kill(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmKill { vm, task }
    }

    pub fn reboot(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmReboot {
            vm,
            task,
            deadline: Millis(self.at.0 + 30_000),
        }
    }

    pub fn vm_delete(&mut self, vm: VmId) -> Command {
        let task = self.task();
        Command::VmDelete { vm, task }
    }

    pub fn image_create(&mut self, image: ImageId, text: &str, kind: ImageKind) -> Command {
        let task = self.task();
        Command::ImageCreate {
            image,
            task,
            host: HOST,
            spec: ImageCreate {
                name: name(text),
                kind,
                format: ImageFormat::Raw,
                size_bytes: 10 << 20,
                sha256: "ab".repeat(32),
                host: None,
            },
        }
    }

    pub fn network_create(&mut self, network: NetworkId, text: &str, subnet: &str) -> Command {
        let task = self.task();
        Command::NetworkCreate {
            network,
            task,
            spec: NetworkCreate {
                name: name(text),
                kind: NetworkKind::Isolated {
                    subnet: subnet.into(),
                    dhcp: true,
                },
                options: api::networks::NetworkOptions::default(),
            },
        }
    }

    pub fn volume_create(&mut self, volume: VolumeId, text: &str, size: u64) -> Command {
        let task = self.task();
        Command::VolumeCreate {
            volume,
            task,
            host: HOST,
            spec: VolumeCreate {
                name: name(text),
                size: Mib(size),
                from_image: None,
                cloning: Default::default(),
                host: None,
                pool: None,
                kind: Default::default(),
                for_vm: None,
                local: false,
                encrypted: false,
            },
        }
    }

    /// A volume that is ready.
    pub fn volume(&mut self, volume: VolumeId, text: &str) {
        let create = self.volume_create(volume, text, 64);
        self.ok(create);
        self.ok(Command::VolumeObserved {
            volume,
            report: Report::Ready,
        });
    }

    pub fn vm(&self, id: VmId) -> &hostd_state::VmRecord {
        self.state.vm(id).expect("the vm is there")
    }
}

pub fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

pub fn by_name(text: &str) -> Ref {
    Ref::Name(name(text))
}

pub fn register(host: HostId, text: &str, memory: u64) -> Command {
    Command::HostRegister {
        host,
        name: name(text),
        version: "0.1.0".into(),
        inventory: Inventory {
            memory: Mib(memory),
            cpus: 2,
            kvm: true,
            ..Inventory::default()
        },
        fingerprint: "00".repeat(32),
    }
}

/// A host asks to join, with a claim of its own, and maybe with the token of this hash.
pub fn join(host: HostId, text: &str, key: &str, token: Option<&str>) -> Command {
    let Command::HostRegister {
        host,
        name,
        version,
        inventory,
        fingerprint,
    } = register(host, text, 2048)
    else {
        unreachable!("it registers");
    };
    Command::HostJoin {
        host,
        name,
        version,
        inventory,
        fingerprint,
        peer: Peer {
            address: ([192, 0, 2, 7], 7443).into(),
            key: key.to_owned(),
        },
        claim: Secret(format!("claim of {key}")),
        token: token.map(|token| Secret(token.to_owned())),
    }
}

pub fn vm_spec(text: &str, memory: u64) -> VmCreate {
    let boot = BootSpec::Kernel {
        kernel: by_name("kernel"),
        initrd: Some(Ref::Id(INITRD.0)),
        cmdline: "console=ttyS0".into(),
    };
    VmCreate::new(name(text), Mib(memory), boot)
}

pub fn vm_create(vm: VmId, text: &str, memory: u64) -> Command {
    create(vm, vm_spec(text, memory))
}

pub fn create(vm: VmId, spec: VmCreate) -> Command {
    let macs = (0..spec.nics.len())
        .map(|at| format!("52:54:00:00:{:02x}:{at:02x}", vm.0.as_u128() & 0xff))
        .collect();
    Command::VmCreate {
        vm,
        host: HOST,
        spec,
        macs,
    }
}

pub fn update(vm: VmId, update: VmUpdate) -> Command {
    let macs = update.nics.iter().flatten().enumerate();
    let macs = macs
        .map(|(at, _)| format!("52:54:00:01:{:02x}:{at:02x}", vm.0.as_u128() & 0xff))
        .collect();
    Command::VmUpdate { vm, update, macs }
}

/// An update in JSON, which can have any setting.
pub fn patch(vm: VmId, fields: serde_json::Value) -> Command {
    let (update, macs) = (serde_json::from_value(fields).unwrap(), Vec::new());
    Command::VmUpdate { vm, update, macs }
}

pub fn disk(text: &str) -> DiskSpec {
    DiskSpec::new(by_name(text))
}

pub fn nic(text: &str) -> NicSpec {
    NicSpec::new(by_name(text))
}

pub fn observed(vm: VmId, generation: u64, report: VmReport) -> Command {
    Command::VmObserved {
        vm,
        generation,
        report,
    }
}

pub fn died() -> VmReport {
    VmReport::Ended(VmExit::ProcessDied {
        status: "killed by signal 9".into(),
    })
}

/// A host is lost for a moment.
pub fn away(host: HostId) -> [Command; 2] {
    [Command::HostSilent { host }, Command::HostHeard { host }]
}

pub fn fault(code: FaultCode) -> Fault {
    Fault::new(code, "it did not work", "look at the log")
}

pub fn viewer(user: UserId, text: &str) -> Command {
    Command::UserCreate {
        user,
        name: name(text),
        role: Role::Viewer,
        password_hash: Secret("$argon2id$".into()),
    }
}

/// The timeline's entries about VMs and volumes that were deleted with something else.
pub fn deletions(world: &World) -> String {
    let all = world
        .state
        .timeline()
        .filter(|it| it.kind.ends_with("_deleted"));
    let line = |it: &api::history::TimelineEntry| {
        format!(
            "{}: {}: {}\n",
            it.subject.as_ref().unwrap().name,
            it.title,
            it.message
        )
    };
    all.map(line).collect()
}
