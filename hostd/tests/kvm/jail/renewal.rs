//! VMs that get new processes while they run, whoever dies meanwhile.

use std::time::Instant;

use api::backing::{Backing, HugePages};
use hostd::storage::tpm::TpmStates;
use hostd::vms::control::ask;
use hostd::vms::launch::VmFolder;
use hostd::vms::supervisor::RenewError;
use rustix::process::Pid;
use vmm::control::{Answer, Operation};
use vmm::lease::now_ms;

use super::*;

pub(super) struct Bench {
    pub(super) supervisors: Supervisors,
    pub(super) vm: VmId,
    folder: tempfile::TempDir,
}

async fn bench() -> Option<Bench> {
    bench_with(Backing::default()).await
}

/// A VM that prints for ever, with a disk, a lease, and a TPM if there is a program for it.
pub(super) async fn bench_with(backing: Backing) -> Option<Bench> {
    bench_at_home(backing, Vec::new()).await
}

/// The same with home NUMA nodes.
pub(super) async fn bench_at_home(backing: Backing, home_nodes: Vec<u8>) -> Option<Bench> {
    let folder = tempfile::tempdir().unwrap();
    let mut config = launch_config(folder.path())?;
    let program = folder.path().join("hostd");
    fs::copy(&config.program, &program).unwrap();
    config.program = program;
    let kernel = kernel_with([0xeb, 0xf8, 0x90]);
    fs::write(folder.path().join("kernel"), kernel).unwrap();
    let volume = fs::File::create_new(folder.path().join("data")).unwrap();
    volume.set_len(1 << 20).unwrap();
    volume.lock().unwrap();
    let mut plan = VmPlan {
        lease_until_ms: Some(now_ms() + 600_000),
        ..plan(VolumeId::mint())
    };
    plan.memory_mib = match backing.huge_pages {
        Some(HugePages::Gib1) => 1024,
        Some(HugePages::Mib2) | None => plan.memory_mib,
    };
    plan.backing = backing;
    plan.platform.home_nodes = home_nodes;
    let vm = plan.vm;
    let states = TpmStates::within(folder.path());
    let tpm = config.swtpm.exists().then(|| states.open(vm).unwrap());
    let supervisors = Supervisors::start(config).unwrap();
    let opened = OpenedVm {
        disks: vec![volume.into()],
        tpm,
        ..OpenedVm::bare(kernel_in(&folder.path().join("kernel")))
    };
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    Some(Bench {
        supervisors,
        vm,
        folder,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tpm_moves_to_another_directory_across_a_daemon_restart() {
    let Some(mut bench) = bench().await else {
        return;
    };
    let (vm, folder) = (bench.vm, bench.folder.path().to_owned());
    let Some(config) = launch_config(&folder).filter(super::tpm::swtpm) else {
        return bench.end().await;
    };
    bench
        .supervisors
        .request(vm, VmRequest::CloseFirmware)
        .await
        .unwrap();
    assert_eq!(bench.tpm(), None);
    assert!(bench.supervisors.renew(vm).await.is_err());
    bench.supervisors.shutdown().await;
    bench.supervisors = Supervisors::start(config).unwrap();
    bench.runs().await;

    let (supervisors, pool) = (&bench.supervisors, folder.join("pool"));
    assert!(supervisors.inspect(vm).may_have_closed_firmware);
    supervisors
        .request(vm, VmRequest::CloseFirmware)
        .await
        .unwrap();
    let (name, states) = (format!("{vm}.tpm"), TpmStates::within(&pool));
    fs::create_dir(&pool).unwrap();
    fs::rename(folder.join(&name), pool.join(&name)).unwrap();
    let state = Some(states.open(vm).unwrap());
    supervisors
        .request(vm, VmRequest::OpenFirmware(None, state))
        .await
        .unwrap();
    assert!(bench.tpm().is_some() && !supervisors.inspect(vm).may_have_closed_firmware);

    // A live upgrade reads the state of the new TPM process.
    supervisors
        .request(vm, VmRequest::ExtendLease(now_ms() + 600_000))
        .await
        .unwrap();
    supervisors.renew(vm).await.unwrap();
    bench.runs().await;
    assert_eq!(supervisors.list()[0].failure, None);
    let pid = bench.tpm().unwrap();
    bench.end().await;
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
}

impl Bench {
    /// Its guest goes on.
    pub(super) async fn runs(&self) {
        reaches(&self.supervisors, self.vm, |phase| *phase == Phase::Running).await;
        let control = VmFolder::of(&self.folder.path().join("vms"), self.vm).control();
        let exits = async || match ask(&control, Operation::Metrics).await {
            Ok(Answer::Metrics { counters }) => counters["vcpu0_io_exits_total"],
            other => panic!("{other:?}"),
        };
        let (before, deadline) = (exits().await, Instant::now() + Duration::from_secs(60));
        while exits().await == before {
            assert!(Instant::now() < deadline, "its guest stands");
        }
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_raw(self.supervisors.pid(self.vm).unwrap() as i32).unwrap()
    }

    /// The process of its TPM, if that lives.
    fn tpm(&self) -> Option<u32> {
        let folder = VmFolder::of(&self.folder.path().join("vms"), self.vm);
        let tpm = folder.process().unwrap().tpm?;
        let lives = Path::new(&format!("/proc/{}", tpm.pid)).exists();
        lives.then_some(tpm.pid)
    }

    /// Nobody else gets at its disk.
    fn is_locked(&self) -> bool {
        let disk = fs::File::open(self.folder.path().join("data")).unwrap();
        disk.try_lock().is_err()
    }

    pub(super) async fn end(self) {
        self.supervisors.kill(self.vm);
        let ended = |phase: &Phase| matches!(phase, Phase::Ended(_));
        let phase = reaches(&self.supervisors, self.vm, ended).await;
        assert_eq!(phase, Phase::Ended(VmExit::Stopped));
        self.supervisors.forget(self.vm).await.unwrap();
        assert!(!self.is_locked());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_gets_new_processes_while_it_runs() {
    let Some(bench) = bench().await else { return };
    let tpm = bench.tpm();
    for _ in 0..5 {
        let before = bench.pid();
        let stood = bench.supervisors.renew(bench.vm).await.unwrap();
        println!("its guest stood for {stood:?}");
        assert!(stood > Duration::ZERO && bench.is_locked());
        assert_ne!(bench.pid(), before);
        assert!(
            rustix::process::test_kill_process(before).is_err(),
            "the old one is gone"
        );
        bench.runs().await;
        assert_eq!(bench.supervisors.list()[0].failure, None);
        assert_eq!(bench.tpm(), tpm, "it is the same one");
    }
    // The next daemon finds the one that has it.
    bench.supervisors.shutdown().await;
    let config = launch_config(bench.folder.path()).unwrap();
    let supervisors = Supervisors::start(config).unwrap();
    let bench = Bench {
        supervisors,
        ..bench
    };
    bench.runs().await;
    // An upgrade waits for that daemon's first lease.
    let extension = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        bench
            .supervisors
            .request(bench.vm, VmRequest::ExtendLease(now_ms() + 600_000))
            .await
            .unwrap();
    };
    let (upgraded, ()) = tokio::join!(bench.supervisors.renew(bench.vm), extension);
    upgraded.unwrap();
    bench.runs().await;
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_new_process_dies_keeps_the_one_it_had() {
    let Some(bench) = bench().await else { return };
    let before = bench.pid();
    // What is to become the new process ends at once.
    let program = bench.folder.path().join("hostd");
    fs::remove_file(&program).unwrap();
    fs::copy("/bin/true", &program).unwrap();
    let kept = bench.supervisors.renew(bench.vm).await.unwrap_err();
    let died = matches!(kept, RenewError::Aborted { .. } | RenewError::Launch(_));
    assert!(died, "{kept:?}");
    assert_eq!(bench.pid(), before);
    bench.runs().await;
    let folder = VmFolder::of(&bench.folder.path().join("vms"), bench.vm);
    assert_eq!(folder.process().unwrap().heir, None);
    bench.end().await;
}
