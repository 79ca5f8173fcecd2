//! The complete daemon on the disk of each release. See `compat/README.md`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use api::ErrorCode;
use api::client::Client;
use hostd::vms::Launcher as _;
use hostd_dev::{DevHost, ON_TRIAL};
use hostd_state::State;
use hostd_state::apply::invariants;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::feature::FLOOR;
use hostd_testing::retry;
use serde_json::{from_value, json};
use tempfile::TempDir;
use uuid::Uuid;

use crate::TIMEOUT;

const HOST: &str = "host";

async fn eventually(what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
    retry(async || {
        ensure!(holds()?, "timed out until {what}");
        Ok(())
    })
    .await
}

struct Disk {
    root: TempDir,
    /// The state names its servers by loopback ports, which must not reach another program.
    _ports: Vec<TcpListener>,
}

impl Disk {
    /// Arranges a recorded host as the directory of a development host.
    async fn unpack(release: &str, raft: &str) -> Result<Self> {
        let root = tempfile::tempdir()?;
        let (host, compat) = (
            root.path().join(HOST),
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat"),
        );
        fs::create_dir(&host)?;
        let mut tar = Command::new("tar");
        tar.arg("-xzf")
            .arg(compat.join(release).join("host.tar.gz"));
        ensure!(tar.current_dir(&host).status()?.success());
        fs::rename(host.join(raft), host.join("state/raft"))?;
        let state = fs::read_to_string(host.join(format!("expected/{raft}.json")))?;
        let ports: BTreeSet<u16> = (state.split("127.0.0.1:").skip(1))
            .filter_map(|it| it.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
            .collect();
        let bind = |port: &u16| Ok(TcpListener::bind(("127.0.0.1", *port))?);
        let _ports = retry(async || ports.iter().map(bind).collect()).await?;
        Ok(Self { root, _ports })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(HOST).join(name)
    }

    fn files(&self) -> Result<BTreeSet<PathBuf>> {
        let (mut folders, mut files) =
            (vec![self.path("data"), self.path("state")], BTreeSet::new());
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder)? {
                let path = entry?.path();
                match path.is_dir() {
                    true => folders.push(path),
                    false => drop(files.insert(path)),
                }
            }
        }
        Ok(files)
    }

    async fn boot(&self) -> Result<(DevHost, Client)> {
        let host = DevHost::start(self.root.path(), HOST, None).await?;
        eventually("the host has registered", || host.has_reported_boot()).await?;
        let api = Client::https(&host.address.to_string(), host.fingerprint)?;
        let sign_in = json!({"name": "admin", "password": "compatibility fixture"});
        let session = api.session_create(&from_value(sign_in)?).await?;
        Ok((host, api.with_token(session.secret)))
    }
}

/// Starts a VM, and compares its disk with the image of ones and the writes of 64 KiB on it.
async fn assert_starts(
    host: &DevHost,
    api: &Client,
    name: &str,
    writes: &[(usize, u8)],
) -> Result<()> {
    api.task_wait(api.vm_start(name).await?.task, TIMEOUT)
        .await?;
    let vm = api.vm_get(name).await?;
    let (mut expected, mut found) = (vec![1; 1 << 20], vec![0; 1 << 20]);
    for (offset, byte) in writes {
        expected[*offset..][..65536].fill(*byte);
    }
    host.launcher()?
        .read(vm.id, vm.disks[0].volume, 0, &mut found)?;
    ensure!(found == expected, "the disk of `{name}` differs");
    Ok(())
}

/// The files of 0.1.0 were recorded apart from its log, under other IDs. This gives the VM `memory`
/// copies of them, and leaves the originals as files that the state does not know.
fn copy_files_of_first_release(disk: &Disk) -> Result<()> {
    let path =
        |folder, id, suffix| disk.path(&format!("data/{folder}/{}{suffix}", Uuid::from_u128(id)));
    for (folder, from, to, suffix) in [
        ("images", 1, 0x20, ""),
        ("images", 1, 0x21, ""),
        ("volumes", 2, 0x44, ".raw"),
        ("volumes", 2, 0x44, ".1.qcow2"),
    ] {
        fs::copy(path(folder, from, suffix), path(folder, to, suffix))?;
    }
    // The log's volume is larger. A qcow2 header has the size at offset 24.
    let open = |suffix| {
        File::options()
            .write(true)
            .open(path("volumes", 0x44, suffix))
    };
    let size: u64 = 128 << 20;
    open(".raw")?.set_len(size)?;
    open(".1.qcow2")?.write_all_at(&size.to_be_bytes(), 24)?;
    Ok(())
}

async fn opens_whole(release: &str) -> Result<()> {
    for raft in ["raft-log", "raft-snapshot"] {
        println!("{release} {raft}");
        let disk = Disk::unpack(release, raft).await?;
        let mut vms = vec![
            ("layers", vec![(4096, 2), (67584, 3)]),
            ("linked", vec![(8192, 4)]),
        ];
        if release == "c59b34e" {
            copy_files_of_first_release(&disk)?;
            vms = vec![("memory", vec![(4096, 2)])];
        }
        let before = disk.files()?;
        let (mut host, api) = disk.boot().await?;
        // The snapshots were recorded with further hosts, which would hold the level back.
        let own = api.system_get().await?.host;
        for other in api
            .host_list()
            .await?
            .items
            .iter()
            .filter(|it| Some(it.id) != own)
        {
            retry(async || Ok(api.host_remove(other.id, true).await?)).await?;
        }
        let is_current = || Ok(host.read_state(State::level)? == LEVEL);
        eventually("the level is raised", is_current).await?;
        for (name, writes) in vms {
            // The log of 0.1.0 ends while its VM resumes from memory that was not recorded.
            if release == "c59b34e" {
                api.task_wait(api.vm_kill(name).await?.task, TIMEOUT)
                    .await?;
            }
            assert_starts(&host, &api, name, &writes).await?;
        }
        assert_eq!(host.read_state(invariants::violations)?, [""; 0]);
        host.stop();
        let after = disk.files()?;
        assert_eq!(
            Vec::from_iter(before.difference(&after)),
            Vec::<&PathBuf>::new()
        );
    }
    Ok(())
}

macro_rules! releases {
    ($($name:ident: $release:literal,)+) => {
        $(#[tokio::test]
        async fn $name() -> Result<()> {
            opens_whole($release).await
        })+
    };
}

releases! {
    the_disk_of_0_1_0_opens_whole: "c59b34e",
    the_disk_of_0_2_0_opens_whole: "584e83a",
    the_disk_of_0_3_0_opens_whole: "ea1d05a9",
    the_disk_of_0_4_0_opens_whole: "28494fb5",
    the_disk_of_0_5_0_opens_whole: "e9225f4b",
    the_disk_of_0_6_0_opens_whole: "b61f664f",
}

#[tokio::test]
async fn below_the_floor_a_host_on_trial_only_reads() -> Result<()> {
    for release in ["584e83a", "e9225f4b"] {
        let disk = Disk::unpack(release, "raft-log").await?;
        fs::write(disk.path(ON_TRIAL), "")?;
        let (host, api) = disk.boot().await?;
        api.vm_get("layers").await?;
        let refused = api.vm_start("layers").await.unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::NotReady));
        assert!(refused.to_string().contains("before 0.6.0"), "{refused}");
        let alerts = api.alert_list().await?.items;
        assert!(alerts.iter().any(|it| it.kind == "cluster_outdated"));
        // The routes of an update stay open.
        let maintenance = from_value(json!({"on": false}))?;
        api.host_maintenance_set("dev-1", &maintenance).await?;

        let log = || fs::read_to_string(disk.path("hostd.log"));
        let is_waiting = || Ok(log()?.contains("no VM starts until all hosts are updated"));
        eventually("the host waits", is_waiting).await?;
        assert!(host.read_state(State::level)? < FLOOR);
        assert!(host.launcher()?.list().is_empty());
    }
    Ok(())
}

#[tokio::test]
async fn at_the_floor_a_host_on_trial_runs_its_vms() -> Result<()> {
    let disk = Disk::unpack("b61f664f", "raft-log").await?;
    fs::write(disk.path(ON_TRIAL), "")?;
    let (host, api) = disk.boot().await?;
    assert_starts(&host, &api, "linked", &[(8192, 4)]).await?;
    assert_eq!(host.read_state(State::level)?, FLOOR);
    Ok(())
}
