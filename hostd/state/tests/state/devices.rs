//! What belongs to a device stays with it when other devices come and go.

mod assignments;
mod defaults;
mod hardware;
mod maximums;
mod nic_settings;
mod pci_slots;
mod restore;

use api::cloud_init::{CloudInit, CloudInitInterface};
use api::ids::*;
use api::vms::*;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::{Command, Report, VmReport};
use uuid::Uuid;

use crate::common::*;

const BACK: NetworkId = NetworkId(Uuid::from_u128(60));
const MACS: [&str; 3] = [
    "02:00:00:00:00:00",
    "02:00:00:00:00:01",
    "02:00:00:00:00:02",
];
const ADDRESSES: [&str; 2] = ["10.77.0.5/24", "10.78.0.5/24"];

fn nic_with(network: &str, mac: &str) -> NicSpec {
    let mac = Some(mac.to_owned());
    NicSpec {
        mac,
        ..nic(network)
    }
}

fn statics(addresses: &[&str]) -> Option<Box<CloudInit>> {
    let interface = |address: &&str| CloudInitInterface {
        address: Some((*address).to_owned()),
        ..CloudInitInterface::default()
    };
    Some(Box::new(CloudInit {
        interfaces: addresses.iter().map(interface).collect(),
        ..CloudInit::default()
    }))
}

/// A cluster at `level` with VM `web`: disk `data`, and static addresses on `lan` and `back`.
fn world(level: u32) -> World {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    let network = world.network_create(BACK, "back", "10.78.0.0/24");
    world.ok(network);
    for host in [HOST, three::BETA, three::GAMMA] {
        world.ok(Command::NetworkObserved {
            network: BACK,
            host: Some(host),
            report: Report::Ready,
        });
    }
    let spec = VmCreate {
        nics: vec![nic_with("lan", MACS[0]), nic_with("back", MACS[1])],
        cloud_init: statics(&ADDRESSES),
        ..three::on_disks("web", &["data"])
    };
    world.ok(create(WEB, spec));
    world
}

fn plug(world: &mut World, change: VmChange) -> TaskId {
    let (vm, task) = (WEB, world.task());
    world.ok(Command::VmPlug { vm, task, change });
    task
}

/// The host reports that a hot-plug task has succeeded.
fn plugged(world: &mut World, task: TaskId) {
    world.ok(Command::VmPlugged {
        vm: WEB,
        generation: world.vm(WEB).generation,
        task,
        fault: None,
    });
}

fn add_nic(mac: &str) -> VmChange {
    let (spec, mac) = (nic("lan"), mac.to_owned());
    VmChange::AddNic { spec, mac }
}

fn remove_nic(mac: &str) -> VmChange {
    let (mac, force) = (mac.to_owned(), false);
    VmChange::RemoveNic { mac, force }
}

fn report(world: &mut World, report: VmReport) {
    world.ok(observed(WEB, world.vm(WEB).generation, report));
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    report(world, VmReport::Running);
}

/// The entries of the cloud-init settings.
fn addresses(world: &World, vm: VmId) -> Vec<String> {
    let interfaces = world.vm(vm).cloud_init_status().unwrap().interfaces;
    let address = |it: CloudInitInterface| it.address.unwrap_or("dhcp".to_owned());
    interfaces.into_iter().map(address).collect()
}

/// VM `db` has the address of `web`'s first NIC on `back`. Returns the command that moves that NIC
/// there.
fn conflicting_move(world: &mut World) -> Command {
    let spec = VmCreate {
        nics: vec![nic("back")],
        cloud_init: statics(&ADDRESSES[..1]),
        ..three::on_disks("db", &[])
    };
    world.ok(create(DB, spec));
    let (mac, network) = (MACS[0].to_owned(), by_name("back"));
    Command::VmPlug {
        vm: WEB,
        task: world.task(),
        change: VmChange::MoveNic { mac, network },
    }
}

/// The addresses of a VM's disks and NICs.
fn layout(world: &World, vm: VmId) -> String {
    let devices = world.state.vm_view(world.vm(vm)).pci_devices.into_iter();
    let shown = devices.filter(|it| it.device.starts_with("disk") || it.device.starts_with("nic"));
    let shown = shown.map(|it| format!("{}={}", it.device, it.address));
    shown.collect::<Vec<_>>().join(" ")
}

fn move_devices(slots: &[(&str, u8)]) -> Command {
    let slots = slots.iter().map(|(name, slot)| ((*name).to_owned(), *slot));
    let slots = VmUpdate {
        pci_slots: Some(slots.collect()),
        ..VmUpdate::default()
    };
    update(WEB, slots)
}
