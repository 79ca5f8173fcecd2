//! The UEFI variables and TPM state of a running VM move between real pools, with a fault in each
//! phase.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use api::FaultCode;
use api::client::Client;
use api::ids::{TaskId, VmId};
use hostd_dev::DevCluster;
use hostd_fake::FakeLauncher;
use hostd_fake::FirmwareHold::{self, AfterClose, AfterOpen, BeforeClose, BeforeOpen};
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::TIMEOUT;

const PHASES: [FirmwareHold; 4] = [BeforeClose, AfterClose, BeforeOpen, AfterOpen];
const POOLS: [&str; 2] = ["one", "two"];
/// In the spare area of the variable store.
const MARK_OFFSET: u64 = 500 << 10;
/// The start of a plain swtpm state file with eight bytes of data.
const TPM_HEADER: [u8; 16] = [2, 1, 0, 10, 0, 0, 0, 0, 0, 24, 0, 1, 0, 0, 0, 8];

/// The running VM `web` with a snapshot, on the last host and in the first pool.
struct Site {
    cluster: DevCluster,
    api: Client,
    vm: VmId,
    folders: Vec<PathBuf>,
    writes: u32,
    _dir: tempfile::TempDir,
}

impl Site {
    async fn start(hosts: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let cluster = DevCluster::start(dir.path(), hosts).await?;
        let (api, mut folders) = (cluster.client(0)?, Vec::new());
        for name in POOLS {
            let nfs = json!({"nfs": {"server": "127.0.0.1", "export": format!("/{name}")}});
            let pool = api
                .pool_create(&from_value(json!({"name": name, "kind": nfs}))?)
                .await?;
            api.task_wait(pool.task, TIMEOUT).await?;
            folders.push(
                dir.path()
                    .join(format!("exports/{}/firmware", pool.object.id)),
            );
        }
        for name in ["root", "data"] {
            let spec = from_value(json!({"name": name, "size": 1, "pool": "one"}))?;
            api.task_wait(api.volume_create(&spec).await?.task, TIMEOUT)
                .await?;
        }
        let spec = json!({
            "name": "web", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}, "tpm": true,
            "disks": [{"volume": "root"}, {"volume": "data"}], "host": format!("dev-{hosts}"),
            "autostart": true,
        });
        let vm = api.vm_create(&from_value(spec)?).await?.id;
        api.task_wait(api.vm_start(vm).await?.task, TIMEOUT).await?;
        let mut site = Self {
            cluster,
            api,
            vm,
            folders,
            writes: 0,
            _dir: dir,
        };
        site.write()?;
        let spec = from_value(json!({"name": "first"}))?;
        site.wait(site.api.vm_snapshot_take(vm, &spec).await?.task)
            .await?;
        Ok(site)
    }

    async fn wait(&self, task: TaskId) -> Result<()> {
        retry(async || Ok(self.api.task_wait(task, TIMEOUT).await.map(drop)?)).await
    }

    async fn request(&self, volume: &str, spec: Value) -> Result<TaskId> {
        let spec = from_value(spec)?;
        Ok(self.api.volume_move(volume, &spec).await?.task)
    }

    /// The launcher whose guest has its state open.
    fn guest(&self) -> Result<FakeLauncher> {
        let mut launchers = (self.cluster.hosts.iter()).filter_map(|it| it.launcher().ok());
        launchers
            .find(|it| it.tpm_state(self.vm).is_some())
            .context("the state is closed")
    }

    fn mark(&self) -> Vec<u8> {
        format!("mark{:04}", self.writes).into_bytes()
    }

    fn write(&mut self) -> Result<()> {
        self.writes += 1;
        let guest = self.guest()?;
        let variables = guest.uefi_variables(self.vm).context("no variables")?;
        variables.write_all_at(&self.mark(), MARK_OFFSET)?;
        let tpm = guest.tpm_state(self.vm).context("no TPM")?;
        Ok(fs::write(tpm, [&TPM_HEADER[..], &self.mark()].concat())?)
    }

    /// Moves `root` as far as `phase`. The guest writes at the last moment that it can.
    async fn move_until(&mut self, pool: usize, phase: FirmwareHold) -> Result<TaskId> {
        let guest = self.guest()?;
        guest.hold_firmware(Some(BeforeClose));
        let task = retry(async || self.request("root", json!({"pool": POOLS[pool]})).await).await?;
        held(&guest).await?;
        self.write()?;
        guest.hold_firmware(Some(phase));
        held(&guest).await?;
        if phase == AfterOpen {
            self.write()?;
        }
        Ok(task)
    }

    /// The guest has its last write, and uses the state in this pool.
    async fn check_guest(&self, pool: usize) -> Result<()> {
        let (guest, mut mark) = (retry(async || self.guest()).await?, [0; 8]);
        let variables = guest.uefi_variables(self.vm).context("no variables")?;
        variables.read_exact_at(&mut mark, MARK_OFFSET)?;
        ensure!(mark[..] == self.mark());
        let tpm = guest.tpm_state(self.vm).context("no TPM")?;
        ensure!(fs::read(&tpm)?.ends_with(&mark));
        ensure!(
            tpm.canonicalize()?
                .starts_with(self.folders[pool].canonicalize()?)
        );
        Ok(())
    }

    /// The snapshot's state is in this pool too, and the other pool has nothing of the VM.
    async fn check(&self, pool: usize) -> Result<()> {
        retry(async || {
            let left = self.files(1 - pool)?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
        .await?;
        ensure!(self.files(pool)?.iter().any(|it| it.ends_with(".permall")));
        self.check_guest(pool).await
    }

    fn files(&self, pool: usize) -> Result<Vec<String>> {
        let entries = fs::read_dir(&self.folders[pool])?.flatten();
        let names = entries.map(|it| it.file_name().to_string_lossy().into_owned());
        Ok(names
            .filter(|it| it.contains(&self.vm.to_string()))
            .collect())
    }

    async fn encrypt(&self) -> Result<TaskId> {
        self.cluster.set_up_encryption().await?;
        let spec = json!({"pool": "one", "encrypted": true, "drop_snapshots": true});
        self.request("data", spec).await
    }

    async fn check_encrypted(&self) -> Result<()> {
        let has_mark = |bytes: Vec<u8>| bytes.windows(8).any(|it| *it == self.mark());
        for file in ["vars", "tpm/state/tpm2-00.permall"] {
            let path = self.folders[0].join(format!("{}.{file}", self.vm));
            ensure!(!has_mark(fs::read(path)?), "{file} is not encrypted");
        }
        let state = retry(async || self.cluster.hosts[0].firmware(self.vm).await).await?;
        ensure!(
            state.uefi_variables.is_some_and(has_mark) && state.tpm_state.is_some_and(has_mark)
        );
        Ok(())
    }

    /// Restarts the daemon or the whole first host, and lets the move continue.
    async fn interrupt(&mut self, cuts_power: bool) -> Result<()> {
        let host = &mut self.cluster.hosts[0];
        if cuts_power {
            host.cut_power().await?;
            host.restart().await?;
        } else {
            host.restart_daemon().await?;
        }
        retry(async || host.launcher()).await?.hold_firmware(None);
        Ok(())
    }
}

async fn held(guest: &FakeLauncher) -> Result<()> {
    retry(async || {
        guest
            .is_firmware_held()
            .then_some(())
            .context("the phase is not reached")
    })
    .await
}

#[tokio::test]
async fn the_pool_of_a_running_vm_is_evacuated_and_deleted() -> Result<()> {
    let site = Site::start(1).await?;
    let (api, spec) = (&site.api, from_value(json!({"to": "two"}))?);
    site.wait(api.pool_evacuate("one", &spec).await?.task)
        .await?;
    site.check(1).await?;
    site.wait(api.pool_delete("one").await?.task).await
}

#[tokio::test]
async fn a_cancelled_move_reopens_the_old_state_and_the_next_move_has_its_turn() -> Result<()> {
    let mut site = Site::start(1).await?;
    let guest = site.guest()?;
    site.move_until(1, AfterClose).await?;
    let second = site.request("data", json!({"pool": "two"})).await?;
    site.api.volume_move_cancel("root").await?;
    guest.hold_firmware(None);
    site.wait(second).await?;
    site.check(0).await
}

#[tokio::test]
async fn an_older_process_keeps_its_state_in_place_until_it_is_upgraded() -> Result<()> {
    let site = Site::start(1).await?;
    let request = async || site.request("root", json!({"pool": "two"})).await;
    site.guest()?.set_firmware_outdated(true);
    site.wait(request().await?).await?;
    site.check(0).await?;
    let condition = site.api.vm_get("web").await?.condition;
    assert_eq!(
        condition.context("no condition")?.code,
        FaultCode::FirmwareStateNotMoved
    );
    let failed = site.api.task_wait(request().await?, TIMEOUT).await;
    assert!(format!("{failed:?}").contains("live-upgrade"), "{failed:?}");

    site.guest()?.set_firmware_outdated(false);
    site.wait(retry(request).await?).await?;
    site.check(1).await
}

#[tokio::test]
async fn encrypting_a_disk_of_a_stopped_vm_encrypts_its_state() -> Result<()> {
    let site = Site::start(1).await?;
    site.wait(site.api.vm_kill("web").await?.task).await?;
    site.wait(site.encrypt().await?).await?;
    site.check_encrypted().await
}

mod each_phase {
    use super::*;

    #[tokio::test]
    async fn of_a_move_survives_a_daemon_restart_and_a_power_cut() -> Result<()> {
        let (mut site, mut pool) = (Site::start(1).await?, 0);
        for cuts_power in [false, true] {
            for phase in PHASES {
                eprintln!("{phase:?}, power cut: {cuts_power}");
                pool = 1 - pool;
                let task = site.move_until(pool, phase).await?;
                site.interrupt(cuts_power).await?;
                site.wait(task).await?;
                site.check(pool).await?;
            }
        }
        Ok(())
    }

    #[tokio::test]
    async fn of_an_encryption_survives_a_daemon_restart_and_a_power_cut() -> Result<()> {
        for cuts_power in [false, true] {
            for phase in PHASES {
                eprintln!("{phase:?}, power cut: {cuts_power}");
                let mut site = Site::start(1).await?;
                let guest = site.guest()?;
                guest.hold_firmware(Some(phase));
                let task = site.encrypt().await?;
                held(&guest).await?;
                site.interrupt(cuts_power).await?;
                site.wait(task).await?;
                site.check_encrypted().await?;
                retry(async || site.guest()).await?;
            }
        }
        Ok(())
    }

    #[tokio::test]
    async fn of_a_move_survives_a_failover() -> Result<()> {
        for (phase, pool) in PHASES.into_iter().zip([0, 0, 1, 1]) {
            eprintln!("{phase:?}");
            let mut site = Site::start(3).await?;
            site.move_until(1, phase).await?;
            site.cluster.hosts[2].cut_power().await?;
            site.check_guest(pool).await?;
            site.write()?;
            // The host removes the other copy when it returns.
            site.cluster.hosts[2].restart().await?;
            site.check(pool).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn the_memory_of_an_unknown_snapshot_follows_its_vm_through_a_block_pool() -> Result<()> {
    let site = Site::start(2).await?;
    let spec =
        from_value(json!({"name": "block", "kind": {"shared_lun": {"luns": ["naa.5101"]}}}))?;
    site.wait(site.api.pool_create(&spec).await?.task).await?;
    let saved = |pool: usize| site.folders[pool].join(format!("../suspended/{}.9.kept", site.vm));
    fs::write(saved(0), "memory")?;
    for (pool, host) in [("block", "dev-1"), ("two", "dev-2")] {
        let spec = json!({"pool": pool, "drop_snapshots": true});
        site.wait(retry(async || site.request("root", spec.clone()).await).await?)
            .await?;
        let spec = from_value(json!({"to": host}))?;
        site.wait(retry(async || Ok(site.api.vm_migrate(site.vm, &spec).await?.task)).await?)
            .await?;
    }
    assert_eq!(fs::read_to_string(saved(1))?, "memory");
    Ok(())
}
