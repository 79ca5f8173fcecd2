//! What the agreed state costs with very many VMs: time for a command, for a list and for a copy, and memory.
//!
//! `cargo bench --workspace --bench state`; `docs/benchmarks/cluster.md` says what came of it.

use std::error::Error;
use std::hint::black_box;
use std::time::Instant;

use api::hosts::Inventory;
use api::ids::{HostId, ImageId, NetworkId, TaskId, VmId, VolumeId};
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind};
use api::units::{Mib, Millis};
use api::users::Secret;
use api::vms::{BootSpec, DiskSpec, NicSpec, VmCreate};
use api::volumes::VolumeCreate;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta, Report, State, VmReport};
use uuid::Uuid;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const HOSTS: u128 = 100;
const VMS: u128 = 100_000;
/// VMs that are started at once.
const AT_ONCE: usize = 500;
const LISTED: usize = 1000;

const KERNEL: ImageId = ImageId(Uuid::from_u128(1));
/// None has addresses for all VMs.
const NETWORKS: u8 = 4;

fn main() -> Result<()> {
    let mut vms = VMS;
    for argument in std::env::args().skip(1) {
        match argument.as_str() {
            // The harness is asked for its tests: there are none here.
            "--list" => return Ok(()),
            "--test" => vms = 1000,
            _ => {}
        }
    }
    let mut log = Log::default();
    log.furnish()?;
    let before = resident()?;
    let chosen = vms / 20;
    let making = (chosen..vms).flat_map(|number| made(number, true));
    let making: Vec<Command> = making.collect();
    let commands = resident()?;
    log.measure(
        "VMs with their volumes are made on a host that is named",
        making,
    )?;
    let making = (0..chosen).flat_map(|number| made(number, false));
    let what = format!("the same, on the best of {HOSTS} hosts");
    log.measure(&what, making.collect())?;
    // The commands were given back meanwhile: what is measured is at least what the state needs.
    let needed = resident()?.saturating_sub(before);
    println!(
        "{vms} VMs with a disk and a NIC each: {:.1} KiB of memory for each ({:.1} KiB for the commands that made them)",
        needed as f64 / vms as f64 / 1024.0,
        commands.saturating_sub(before) as f64 / vms as f64 / 1024.0,
    );
    let copied = (1..HOSTS).map(|number| Command::ImageCopied {
        image: KERNEL,
        host: host(number),
        report: Report::Ready,
    });
    log.measure("hosts have the kernel", copied.collect())?;
    // Each start has a task, and of these there may be only so many at once.
    let told = |report: VmReport| {
        move |number| Command::VmObserved {
            vm: vm(number),
            generation: 1,
            report: report.clone(),
        }
    };
    let numbers: Vec<u128> = (0..vms).collect();
    let lives = numbers.chunks(AT_ONCE).flat_map(|some| {
        let starts = some.iter().copied().map(started);
        let begin = some.iter().copied().map(told(VmReport::Starting));
        let run = some.iter().copied().map(told(VmReport::Running));
        starts.chain(begin).chain(run).collect::<Vec<_>>()
    });
    log.measure("VMs are started, begin and run", lives.collect())?;
    let silence = (0..HOSTS).map(|number| Command::HostReachable {
        host: host(number),
        peer: peer(number + HOSTS),
    });
    log.measure("hosts have other addresses", silence.collect())?;
    list(&log.state)?;
    let began = Instant::now();
    let copy = log.state.clone();
    println!("a copy for a snapshot takes {:.0?}", began.elapsed());
    drop(copy);
    Ok(())
}

/// A state, and where its log is.
#[derive(Default)]
struct Log {
    state: State,
    revision: u64,
}

impl Log {
    fn apply(&mut self, command: &Command) -> Result<()> {
        self.revision += 1;
        let applied = self
            .state
            .apply(self.revision, &Meta::host(Millis(1)), command);
        applied.map_err(|refused| format!("{command:?}: {refused}"))?;
        Ok(())
    }

    fn measure(&mut self, what: &str, commands: Vec<Command>) -> Result<()> {
        let (began, count) = (Instant::now(), commands.len());
        for command in commands {
            self.apply(&command)?;
        }
        let rate = count as f64 / began.elapsed().as_secs_f64();
        println!("{what}: {rate:.0} commands a second");
        Ok(())
    }

    /// Hosts with a kernel and a network.
    fn furnish(&mut self) -> Result<()> {
        self.apply(&Command::LevelRaise { level: LEVEL })?;
        for number in 0..HOSTS {
            if number > 0 {
                self.apply(&joins(number))?;
                self.apply(&Command::HostApprove { host: host(number) })?;
            }
            self.apply(&registers(number))?;
        }
        self.apply(&Command::ImageCreate {
            image: KERNEL,
            task: TaskId::mint(),
            host: host(0),
            spec: ImageCreate {
                name: "kernel".parse()?,
                kind: ImageKind::Kernel,
                format: ImageFormat::Raw,
                size_bytes: 1,
                sha256: "0".repeat(64),
                host: None,
            },
        })?;
        self.apply(&Command::ImageObserved {
            image: KERNEL,
            report: Report::Ready,
            virtual_bytes: None,
        })?;
        for number in 0..NETWORKS {
            let kind = NetworkKind::Isolated {
                subnet: format!("10.{number}.0.0/16"),
                dhcp: true,
            };
            let name = format!("lan-{number}").parse()?;
            self.apply(&Command::NetworkCreate {
                network: network(number),
                task: TaskId::mint(),
                spec: NetworkCreate {
                    name,
                    kind,
                    options: api::networks::NetworkOptions::default(),
                },
            })?;
        }
        for number in 0..HOSTS {
            for its in 0..NETWORKS {
                self.apply(&Command::NetworkObserved {
                    network: network(its),
                    host: Some(host(number)),
                    report: Report::Ready,
                })?;
            }
        }
        Ok(())
    }
}

fn host(number: u128) -> HostId {
    HostId(Uuid::from_u128(100 + number))
}

fn network(number: u8) -> NetworkId {
    NetworkId(Uuid::from_u128(1000 + u128::from(number)))
}

fn vm(number: u128) -> VmId {
    VmId(Uuid::from_u128(10_000 + number))
}

fn inventory() -> Inventory {
    Inventory {
        memory: Mib(16 << 20),
        cpus: 64,
        kvm: true,
        ..Inventory::default()
    }
}

fn registers(number: u128) -> Command {
    Command::HostRegister {
        host: host(number),
        name: format!("host-{number}").parse().expect("a name"),
        version: "0".into(),
        inventory: inventory(),
        fingerprint: String::new(),
    }
}

fn peer(number: u128) -> Peer {
    Peer {
        address: ([192, 0, 2, number as u8], 7443).into(),
        key: format!("key {}", number % HOSTS),
    }
}

fn joins(number: u128) -> Command {
    Command::HostJoin {
        host: host(number),
        name: format!("host-{number}").parse().expect("a name"),
        version: "0".into(),
        inventory: inventory(),
        fingerprint: String::new(),
        peer: peer(number),
        claim: Secret(format!("claim {number}")),
        token: None,
    }
}

/// A VM and its volume.
fn made(number: u128, named: bool) -> [Command; 3] {
    let volume = VolumeId(Uuid::from_u128(10_000_000 + number));
    let host = host(number % HOSTS);
    let create = VolumeCreate {
        name: format!("disk-{number}").parse().expect("a name"),
        size: Mib(1024),
        from_image: None,
        cloning: Default::default(),
        host: Some(Ref::Id(host.0)),
        pool: None,
        kind: Default::default(),
        for_vm: None,
        local: false,
        encrypted: false,
    };
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(KERNEL.0),
        initrd: None,
        cmdline: "console=ttyS0".into(),
    };
    let name = format!("vm-{number}").parse().expect("a name");
    let mut spec = VmCreate::new(name, Mib(1024), boot);
    spec.host = named.then_some(Ref::Id(host.0));
    // Pairs that are to be apart.
    spec.affinity.apart = Some(format!("pair-{}", number / 2).parse().expect("a word"));
    spec.disks = vec![DiskSpec::new(Ref::Id(volume.0))];
    spec.nics = vec![NicSpec::new(Ref::Id(network(number as u8 % NETWORKS).0))];
    let mac = number.to_be_bytes();
    [
        Command::VolumeCreate {
            volume,
            task: TaskId::mint(),
            host,
            spec: create,
        },
        Command::VolumeObserved {
            volume,
            report: Report::Ready,
        },
        Command::VmCreate {
            vm: vm(number),
            host,
            spec,
            macs: vec![format!(
                "52:54:00:{:02x}:{:02x}:{:02x}",
                mac[13], mac[14], mac[15]
            )],
        },
    ]
}

fn started(number: u128) -> Command {
    Command::VmStart {
        vm: vm(number),
        task: TaskId::mint(),
        from_reserve: false,
    }
}

/// As the API does it, without HTTP.
fn list(state: &State) -> Result<()> {
    let mut took = Vec::new();
    for _ in 0..100 {
        let began = Instant::now();
        let views: Vec<_> = state
            .vms()
            .take(LISTED)
            .map(|vm| state.vm_view(vm))
            .collect();
        let text = serde_json::to_vec(&views)?;
        black_box(text);
        took.push(began.elapsed());
    }
    took.sort_unstable();
    println!(
        "a list of {LISTED} VMs: {:.1?} at the 99th percentile",
        took[98]
    );
    Ok(())
}

/// Bytes of memory that this process has.
fn resident() -> Result<u64> {
    let pages = std::fs::read_to_string("/proc/self/statm")?;
    let resident = pages.split(' ').nth(1).ok_or("no second field")?;
    Ok(resident.parse::<u64>()? * 4096)
}
