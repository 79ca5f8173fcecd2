//! The link state of a record reaches the VM's process at a launch, a change and a live upgrade.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use api::ids::NetworkId;
use hostd::vms::PlannedNic;
use hostd::vms::control::{ASK_TIMEOUT, ask_with};
use hostd::vms::launch::VmFolder;
use hostd::vms::plan::planned_nic;
use serde_json::{from_value, json};
use vmm::control::Operation;

use super::*;

fn nic(number: u8, disconnected: bool) -> PlannedNic {
    let mac = format!("02:00:00:00:07:0{number}");
    let record = json!({"network": NetworkId::mint(), "mac": mac, "disconnected": disconnected});
    planned_nic(&from_value(record).unwrap()).unwrap()
}

/// Whether each NIC is disconnected, according to the process.
async fn disconnected(control: &Path) -> Vec<bool> {
    let (to, from) = UnixStream::pair().unwrap();
    let fds = [to.as_fd()];
    let sent = ask_with(control, Operation::Inventory, &fds, ASK_TIMEOUT);
    sent.await.unwrap();
    drop(to);
    let (config, _) = vmm::inventory::receive(&from).unwrap();
    config.nics.iter().map(|nic| nic.disconnected).collect()
}

async fn change(supervisors: &Supervisors, vm: VmId, order: PlugOrder) {
    let (task, mut changed) = (TaskId::mint(), supervisors.changed());
    supervisors.notify(vm, VmNotice::Plug(task, Box::new(order)));
    loop {
        if let Some(outcome) = supervisors.list()[0].plugs[&task].clone() {
            supervisors.notify(vm, VmNotice::AcknowledgePlug(task));
            return outcome.unwrap();
        }
        changed.changed().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nics_of_a_process_follow_the_link_states_of_the_record() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    fs::write(folder.path().join("kernel"), kernel()).unwrap();
    let tap = |nic: &PlannedNic| hostd::network::tap::create(&nic.tap, 1).unwrap();
    let (first, second) = (nic(1, true), nic(2, true));
    let opened = OpenedVm {
        taps: vec![tap(&first)],
        ..OpenedVm::bare(kernel_in(&folder.path().join("kernel")))
    };
    let plan = VmPlan {
        disks: Vec::new(),
        nics: vec![first],
        ..plan(VolumeId::mint())
    };
    let vm = plan.vm;
    let control = VmFolder::of(&config.run, vm).control();
    let supervisors = Supervisors::start(config).unwrap();
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    supervisors.renew(vm).await.unwrap();
    assert_eq!(disconnected(&control).await, [true]);

    let queues = tap(&second);
    change(&supervisors, vm, PlugOrder::AddNic(second, queues)).await;
    for _ in 0..2 {
        change(&supervisors, vm, PlugOrder::LimitNic(nic(1, false))).await;
        assert_eq!(disconnected(&control).await, [false, true]);
    }

    supervisors.renew(vm).await.unwrap();
    assert_eq!(disconnected(&control).await, [false, true]);

    supervisors.kill(vm);
    reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    supervisors.forget(vm).await.unwrap();
}
