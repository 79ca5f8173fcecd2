//! PCI devices of the host come to a VM that runs, and go.

use api::FaultCode;
use api::pci::{PciAddress, PciDevice};

use super::*;

#[tokio::test]
async fn a_pci_device_comes_to_a_vm_that_runs_and_goes_again() {
    let world = World::new();
    world.settle().await;
    let address: PciAddress = "0000:03:00.0".parse().unwrap();
    let device = PciDevice {
        address: address.clone(),
        id: "8086:10d3".into(),
        kind: "network controller".into(),
        group: 3,
        kept: None,
    };
    let (host, devices) = (world.host, vec![device]);
    world.agreed.apply(Command::HostPci { host, devices });
    // A device reaches memory where that is.
    let update = VmUpdate {
        memory_max: Some(Mib(128)),
        ..VmUpdate::default()
    };
    let (vm, macs) = (world.vm, vec![]);
    world.agreed.apply(Command::VmUpdate { vm, update, macs });
    world.start();
    world.settle().await;

    let launcher = &world.hands.launcher;
    let change = |change| {
        let (vm, task) = (world.vm, TaskId::mint());
        world.agreed.apply(Command::VmPlug { vm, task, change });
        task
    };
    let has = || {
        let has = |state: &State| state.vm(world.vm).unwrap().passthrough.len();
        world.agreed.read(has)
    };
    let remove = || VmChange::RemovePci {
        address: address.clone(),
        force: false,
    };
    let task = change(VmChange::AddPci(address.clone()));
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    let there = launcher
        .request(world.vm, VmRequest::Devices)
        .await
        .unwrap()
        .devices()
        .unwrap();
    let is_it = |device: &&vmm::control::Device| device.id == "0000:03:00.0";
    assert!(there.iter().find(is_it).is_some_and(|it| it.removable));

    launcher.fail(Some(Fault::new(FaultCode::GuestSilent, "no", "again")));
    let task = change(remove());
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(has(), 1, "the guest keeps it");
    launcher.fail(None);
    let task = change(remove());
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(has(), 0);
    let there = launcher
        .request(world.vm, VmRequest::Devices)
        .await
        .unwrap()
        .devices()
        .unwrap();
    assert!(!there.iter().any(|device| is_it(&device)));
}

#[tokio::test]
async fn hot_added_nics_are_in_their_ports_after_a_restart() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    let (vm, macs) = (world.vm, ["02:00:00:00:00:02", "02:00:00:00:00:03"]);
    let change = async |change| {
        let task = TaskId::mint();
        world.agreed.apply(Command::VmPlug { vm, task, change });
        world.settle().await;
        assert_eq!(world.task(task), TaskPhase::Succeeded);
    };
    let add = |mac: &str| VmChange::AddNic {
        spec: serde_json::from_value(serde_json::json!({"network": "lan"})).unwrap(),
        mac: mac.to_owned(),
    };
    let addresses = || {
        let devices = world
            .agreed
            .read(|state| state.pci_devices(state.vm(vm).unwrap()));
        let nics = devices
            .into_iter()
            .filter(|it| it.device.starts_with("nic"));
        nics.map(|it| it.address).collect::<Vec<_>>()
    };
    change(add(macs[0])).await;
    world.settle().await;
    assert_eq!(addresses(), ["00:02.0", "01:00.0"]);
    change(add(macs[1])).await;

    let task = TaskId::mint();
    world.agreed.apply(Command::VmKill { vm, task });
    world.settle().await;
    world.start();
    world.settle().await;
    assert_eq!(world.hands.launcher.launches(), 2);
    assert_eq!(addresses(), ["00:02.0", "01:00.0", "02:00.0"]);
    let (mac, force) = (macs[0].to_owned(), false);
    change(VmChange::RemoveNic { mac, force }).await;
    assert_eq!(addresses(), ["00:02.0", "02:00.0"]);
}
