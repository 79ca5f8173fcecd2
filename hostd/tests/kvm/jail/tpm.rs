//! A VM's TPM: the real swtpm behind walls of its own.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use api::FaultCode;
use hostd::storage::TpmState;
use hostd::vms::tpm::{self, TpmBirth};
use rustix::process::{WaitId, WaitIdOptions};

use super::*;

/// Whether there is one here.
pub(super) fn swtpm(config: &hostd::vms::launch::LaunchConfig) -> bool {
    let there = config.swtpm.exists();
    if !there {
        eprintln!("SKIP: no {}", config.swtpm.display());
    }
    there
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vms_tpm_is_walled_in_beside_it_and_lives_as_long() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()).filter(swtpm) else {
        return;
    };
    let pool = FileVolumes::open_pool(&folder.path().join("data"))
        .unwrap()
        .standalone();
    fs::write(folder.path().join("kernel"), kernel()).unwrap();
    let supervisors = Supervisors::start(config.clone()).unwrap();
    let plan = VmPlan {
        disks: Vec::new(),
        ..plan(VolumeId::mint())
    };
    let vm = plan.vm;
    let launch = async |supervisors: &Supervisors| {
        let opened = OpenedVm {
            tpm: Some(pool.tpm(vm).await.unwrap()),
            ..OpenedVm::bare(kernel_in(&folder.path().join("kernel")))
        };
        supervisors.launch(plan.clone(), opened).await.unwrap();
        reaches(supervisors, vm, |phase| *phase == Phase::Running).await;
        let record = fs::read(config.run.join(vm.to_string()).join("process.json")).unwrap();
        let record: hostd::vms::launch::ProcessRecord = serde_json::from_slice(&record).unwrap();
        record.tpm.expect("it is written down").pid
    };
    let pid = launch(&supervisors).await;

    // It is swtpm, and who it is and what it may is as for its VM, but for its id.
    assert_eq!(status(pid, "Name"), "swtpm");
    let uid = (UID_FIRST + 10_000).to_string();
    for id in ["Uid", "Gid"] {
        assert!(status(pid, id).split_whitespace().all(|id| id == uid));
    }
    assert_eq!(status(pid, "Groups"), "");
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(status(pid, set), "0000000000000000", "{set}");
    }
    assert_eq!(status(pid, "NoNewPrivs"), "1");
    assert_eq!(status(pid, "Seccomp"), "2");
    let its_vm = supervisors.pid(vm).unwrap();
    for kind in ["pid", "mnt", "net", "ipc", "uts"] {
        let link = |of: &str| fs::read_link(format!("/proc/{of}/ns/{kind}")).unwrap();
        assert_ne!(link(&pid.to_string()), link("self"), "{kind}");
        assert_ne!(link(&pid.to_string()), link(&its_vm.to_string()), "{kind}");
    }
    // It sees its program and its state, and can write only the latter.
    let root = fs::read_dir(format!("/proc/{pid}/root")).unwrap();
    let mut seen: Vec<_> = root.map(|entry| entry.unwrap().file_name()).collect();
    seen.sort();
    assert_eq!(seen, ["lib64", "state", "swtpm", "usr"]);
    let mounts = fs::read_to_string(format!("/proc/{pid}/mounts")).unwrap();
    for mount in mounts.lines() {
        let mut fields = mount.split(' ').skip(1);
        let (point, flags) = (fields.next().unwrap(), fields.nth(1).unwrap());
        let can = match point {
            "/state" => "rw,nosuid,nodev,noexec",
            "/" => "ro,nosuid,nodev,noexec",
            _ => "ro,nosuid,nodev",
        };
        assert!(flags.starts_with(can), "{mount}");
    }
    assert_eq!(mounts.lines().count(), 5, "{mounts}");
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
    assert!(!line.contains(&vm.to_string()), "{line}");
    if let Some(root) = &config.cgroup_root {
        let members = root.join(format!("lqx/vms/{vm}/cgroup.procs"));
        let members = fs::read_to_string(members).unwrap();
        assert!(members.lines().any(|member| member == pid.to_string()));
    }

    // Nobody else uses its state, also when the daemon is gone, and the next one finds it again.
    supervisors.shutdown().await;
    drop(supervisors);
    assert_eq!(pool.tpm(vm).await.unwrap_err().code, FaultCode::VolumeInUse);
    let heir = Supervisors::start(config.clone()).unwrap();
    reaches(&heir, vm, |phase| *phase == Phase::Running).await;
    assert_eq!(heir.list()[0].failure, None);

    // Its death does not hurt the VM, and is told.
    let mut changed = heir.changed();
    let it = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    rustix::process::kill_process(it, rustix::process::Signal::KILL).unwrap();
    let told = async {
        while heir.list()[0].failure.is_none() {
            changed.changed().await.unwrap();
        }
    };
    let told = tokio::time::timeout(Duration::from_secs(60), told).await;
    told.expect("told in time");
    assert_eq!(heir.list()[0].phase, Phase::Running);
    heir.kill(vm);
    reaches(&heir, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    heir.forget(vm).await.unwrap();

    // A new start has a new one, which ends with its VM.
    let pid = launch(&heir).await;
    heir.kill(vm);
    reaches(&heir, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
    drop(pool.tpm(vm).await.unwrap());
    pool.remove_tpm(vm).await.unwrap();
}

/// A TPM process, its machine being this test.
struct Machine {
    control: UnixStream,
    data: UnixStream,
    pidfd: OwnedFd,
}

impl Machine {
    fn start(config: &hostd::vms::launch::LaunchConfig, state: &TpmState, vm_uid: u32) -> Self {
        let root = config.run.join("tpm-root");
        fs::create_dir_all(&root).unwrap();
        let program = File::open(&config.program).unwrap();
        let null = File::open("/dev/null").unwrap();
        let log = tempfile::tempfile().unwrap();
        let tpm = tpm::start(&TpmBirth {
            program: program.as_fd(),
            swtpm: &config.swtpm,
            state,
            vm_uid,
            root,
            log: log.as_fd(),
            null: null.as_fd(),
            cgroup: None,
        });
        let tpm = tpm.unwrap();
        let mut machine = Self {
            control: tpm.control.into(),
            data: tpm.data.into(),
            pidfd: tpm.pidfd,
        };
        // CMD_INIT without flags, TPM2_Startup(CLEAR).
        machine
            .control
            .write_all(&[0, 0, 0, 2, 0, 0, 0, 0])
            .unwrap();
        let mut result = [1; 4];
        machine.control.read_exact(&mut result).unwrap();
        assert_eq!(result, [0; 4]);
        machine.ask(false, 0x144, &[&[0, 0]]);
        machine
    }

    /// Has a command executed that succeeds.
    fn ask(&mut self, sessions: bool, code: u32, parts: &[&[u8]]) -> Vec<u8> {
        let body = parts.concat();
        let mut command = vec![0x80, if sessions { 2 } else { 1 }];
        command.extend(u32::try_from(10 + body.len()).unwrap().to_be_bytes());
        command.extend(code.to_be_bytes());
        command.extend(body);
        self.data.write_all(&command).unwrap();
        let mut response = vec![0; 4096];
        let length = self.data.read(&mut response).unwrap();
        response.truncate(length);
        assert_eq!(response.get(6..10), Some(&[0; 4][..]), "{code:#x}");
        response
    }

    fn end(self) {
        drop((self.control, self.data));
        let ended =
            rustix::process::waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
        assert_eq!(ended.unwrap().unwrap().exit_status(), Some(0));
    }
}

/// All that it does behind its filter: keys of both kinds, random numbers, NV memory, self-tests. And under another id it has
/// what it kept.
#[test]
fn a_tpm_works_inside_the_walls_and_keeps_its_memory_under_another_id() {
    const OWNER: [u8; 4] = [0x40, 0, 0, 1];
    const INDEX: [u8; 4] = [1, 0x80, 0, 1];
    const PASSWORD: [u8; 13] = [0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0];
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()).filter(swtpm) else {
        return;
    };
    let states = hostd::storage::tpm::TpmStates::within(folder.path());
    let vm = VmId::mint();
    let key = Some(vmm::crypt::Key::generate().unwrap());
    let open = || TpmState {
        key: key.clone(),
        ..states.open(vm).unwrap()
    };
    let state = open();
    let mut machine = Machine::start(&config, &state, 70_000);
    machine.ask(false, 0x143, &[&[1]]);
    machine.ask(false, 0x17b, &[&[0, 32]]);
    // Storage keys: RSA of 2048 bits and P-256, with AES-128-CFB.
    let keys: [(u16, &[u16]); 2] = [
        (1, &[6, 128, 0x43, 0x10, 2048, 0, 0, 0]),
        (0x23, &[6, 128, 0x43, 0x10, 3, 0x10, 0, 0]),
    ];
    for (kind, parameters) in keys {
        let mut public = [kind.to_be_bytes(), [0, 0x0b]].concat();
        public.extend([0, 3, 0, 0x72, 0, 0]);
        public.extend(parameters.iter().flat_map(|number| number.to_be_bytes()));
        let length = u16::try_from(public.len()).unwrap().to_be_bytes();
        let no_secrets = [0, 4, 0, 0, 0, 0];
        let (no_data, no_pcrs) = ([0, 0], [0; 4]);
        let create = [
            &OWNER[..],
            &PASSWORD,
            &no_secrets,
            &length,
            &public,
            &no_data,
            &no_pcrs,
        ];
        let response = machine.ask(true, 0x131, &create);
        let flush = [&response[10..14]];
        machine.ask(false, 0x165, &flush);
    }
    let public = [&INDEX[..], &[0, 0x0b, 2, 2, 0, 2, 0, 0, 0, 8]].concat();
    machine.ask(true, 0x12a, &[&OWNER, &PASSWORD, &[0, 0, 0, 14], &public]);
    let content = [&[0, 8][..], b"mine/tpm", &[0, 0]].concat();
    machine.ask(true, 0x137, &[&OWNER, &INDEX, &PASSWORD, &content]);
    machine.end();

    let stored = fs::read(state.folder.join("tpm2-00.permall")).unwrap();
    assert!(stored.windows(8).all(|bytes| bytes != b"mine/tpm"));
    drop(state);
    let state = open();
    let mut machine = Machine::start(&config, &state, 70_001);
    let read = machine.ask(true, 0x14e, &[&OWNER, &INDEX, &PASSWORD, &[0, 8, 0, 0]]);
    assert_eq!(read.get(16..24), Some(&b"mine/tpm"[..]));
    machine.end();
}
