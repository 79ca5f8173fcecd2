//! A VM process that stands still while its lease ends, as one does whose host hangs.

use hostd::vms::control::ask;
use hostd::vms::launch::VmFolder;
use rustix::process::{Pid, Signal, kill_process};
use vmm::control::{Answer, Operation};
use vmm::lease::now_ms;

use super::*;

/// Long enough for an emulated host to have its guest run.
const LEASE_MS: u64 = 4000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_process_that_wakes_up_after_its_lease_does_not_go_on() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    // Prints for ever.
    fs::write(
        folder.path().join("kernel"),
        kernel_with([0xeb, 0xf8, 0x90]),
    )
    .unwrap();
    let until_ms = now_ms() + LEASE_MS;
    let plan = VmPlan {
        disks: Vec::new(),
        lease_until_ms: Some(until_ms),
        ..plan(VolumeId::mint())
    };
    let vm = plan.vm;
    let supervisors = Supervisors::start(config.clone()).unwrap();
    let opened = OpenedVm::bare(kernel_in(&folder.path().join("kernel")));
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    let control = VmFolder::of(&config.run, vm).control();
    let exits = async || match ask(&control, Operation::Metrics).await {
        Ok(Answer::Metrics { counters }) => counters["vcpu0_io_exits_total"],
        other => panic!("{other:?}"),
    };
    let past = async |time_ms| {
        while now_ms() <= time_ms {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    let pid = Pid::from_raw(supervisors.pid(vm).unwrap() as i32).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    past(until_ms + 200).await;
    kill_process(pid, Signal::CONT).unwrap();
    let after = exits().await;
    past(now_ms() + 500).await;
    assert_eq!(exits().await, after, "its guest went on");

    supervisors
        .request(vm, VmRequest::ExtendLease(now_ms() + 600_000))
        .await
        .unwrap();
    let deadline = now_ms() + 60_000;
    while exits().await == after {
        assert!(now_ms() < deadline, "its guest does not go on");
    }
    supervisors.kill(vm);
    reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
}
