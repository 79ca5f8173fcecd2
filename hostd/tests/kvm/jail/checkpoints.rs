//! Checkpoints of a sandboxed VM process, across a live upgrade, a stop and a crash.

use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use hostd::vms::{PointInTimeOrder, VmResponse};
use rustix::process::{Pid, Signal, kill_process};
use vmm::disk::checkpoints::{ClosedLogs, FileStamp, NewCheckpoint};
use vmm::disk::point_in_time::{Client, PointInTimeConfig};

use super::*;

async fn checkpoints(supervisors: &Supervisors, vm: VmId) -> Option<ClosedLogs> {
    match supervisors.request(vm, VmRequest::Checkpoints).await {
        Ok(VmResponse::Checkpoints(logs)) => logs,
        other => unreachable!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_survive_a_live_upgrade_and_a_stop_but_not_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let (kernel_path, data) = (folder.path().join("kernel"), folder.path().join("data"));
    fs::write(&kernel_path, kernel()).unwrap();
    let file = fs::File::create_new(&data).unwrap();
    file.set_len(1 << 20).unwrap();
    file.write_all_at(b"data", 70_000).unwrap();
    let volume = VolumeId::mint();
    let (plan, supervisors) = (plan(volume), Supervisors::start(config).unwrap());
    let vm = plan.vm;

    let start = async |logs: ClosedLogs| {
        let disk = fs::File::options().read(true).write(true).open(&data);
        let opened = OpenedVm {
            disks: vec![disk.unwrap().into()],
            checkpoints: logs.into_iter().map(|(id, it)| (id, it.log)).collect(),
            ..OpenedVm::bare(kernel_in(&kernel_path))
        };
        supervisors.launch(plan.clone(), opened).await.unwrap();
        reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    };
    let open = async |number: u8| {
        let (ours, socket) = UnixStream::pair().unwrap();
        let order = PointInTimeOrder {
            config: PointInTimeConfig {
                disks: vec![disk_id(volume)],
                checkpoint: NewCheckpoint {
                    id: [number; 16],
                    consumer: "test".to_owned(),
                    keep: Some([1; 16]),
                },
                scratch_bytes: 1 << 20,
            },
            socket,
            scratch: tempfile::tempfile().unwrap(),
            quiesce: number == 1,
        };
        let taken = supervisors.request(vm, VmRequest::PointInTime(order));
        let quiesced = taken.await.unwrap().quiesced().unwrap();
        assert!(!quiesced, "the guest has no agent");
        Client::new(ours, 1).unwrap()
    };
    let logs_at_end = async || {
        reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
        let logs = checkpoints(&supervisors, vm).await;
        supervisors.forget(vm).await.unwrap();
        logs
    };

    start(ClosedLogs::new()).await;
    let first = open(1).await;
    let mut bytes = [0; 4];
    first.read_at(0, 70_000, &mut bytes).unwrap();
    assert_eq!(&bytes, b"data");
    supervisors.renew(vm).await.unwrap();
    assert!(first.read_at(0, 0, &mut bytes).is_err());
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;

    file.set_len(2 << 20).unwrap();
    supervisors
        .request(vm, VmRequest::GrowDisk(volume, 2 << 20))
        .await
        .unwrap();
    assert_eq!(
        checkpoints(&supervisors, vm).await,
        None,
        "the VM is running"
    );
    supervisors.kill(vm);
    let logs = logs_at_end().await.unwrap();
    assert_eq!(logs[&disk_id(volume)].file, FileStamp::of(&file).unwrap());

    start(logs).await;
    let second = open(2).await;
    let changed = second.changed_since(0, [1; 16]).unwrap().unwrap();
    assert_eq!((changed.len(), &changed[0]), (1, &(1 << 20..2 << 20)));
    let pid = Pid::from_raw(supervisors.pid(vm).unwrap() as i32).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    assert_eq!(logs_at_end().await, None);
    assert!(second.check().is_err());
}
