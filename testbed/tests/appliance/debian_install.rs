//! Debian's own installer in a default VM, and then a database through a migration, a backup and
//! a failover.

mod database;
mod media;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::VmId;
use api::pools::PoolPhase;
use api::vms::VmPhase;
use testbed::accel::Accelerator;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, phase};
use testbed::lab::{BOOT, HostBuilder, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::network::GUEST;
use testbed::{cluster, debian, nfs};

use self::database::Database;
use self::media::Mirror;
use crate::backup::add_nfs_target;
use crate::steps::{Progress, save_logs, select};

/// Without `install`, the test boots [`prepared_disk`].
const STEPS_VARIABLE: &str = "LQX_DEBIAN_STEPS";
const STEPS: [&str; 2] = ["install", "database"];

const VM: &str = "db";
const HOSTNAME: &str = "installed";
const PASSWORD: &str = "correct-horse";
const INSTALLATION: Duration = secs(90 * 60);
/// The limit for a boot, or for a command in the guest.
const SLOW: Duration = secs(1200);

struct Fixture {
    api: Client,
    lqx: Lqx,
    hosts: Vec<Host>,
}

/// A Debian from `mmdebstrap`, configured as the preseed file configures the installed one.
fn prepared_disk() -> Result<PathBuf> {
    let script = format!(
        "echo root:{PASSWORD} | chpasswd; echo {HOSTNAME} >/etc/hostname
         echo 127.0.0.1 localhost {HOSTNAME} >/etc/hosts; systemctl enable systemd-networkd
         printf '[Match]\\nType=ether\\n[Network]\\nAddress={GUEST}/24\\n' \
         >/etc/systemd/network/lan.network"
    );
    debian::disk_with("postgresql", &script)
}

impl Fixture {
    /// Boots one host. The others would only slow the installer down.
    async fn new(lab: &mut Lab) -> Result<Self> {
        lab.nfs_server()?;
        lab.open_network(3)?;
        let first = lab.start_hosts_at(0, &[HostBuilder::storage()])?;
        let hosts = cluster::form(lab, first).await?;
        lab.pause_consoles()?;
        let api = lab.appliances()[0].api.clone();
        let mut lqx = Lqx::find(lab)?;
        lqx.set_limit(SLOW);
        lqx.login(lab, 0)?;
        nfs::make_pool(&api, "nas").await?;
        let nic = &hosts[0].inventory.nics[0].name;
        lqx.ends(0, &format!("network create lan --uplink {nic}"))?;
        Ok(Self { api, lqx, hosts })
    }

    fn create_vm(&self, source: &str) -> Result<()> {
        let options = "--memory 1G --disk-size 12G --pool nas --network lan --start --timeout 1200";
        let create = format!("vm create {VM} {source} {options}");
        self.lqx.ends(0, &create).map(drop)
    }

    async fn console(&self, vm: &str) -> Result<GuestConsole> {
        let open = async || {
            Ok(Some(
                GuestConsole::open(&self.api, self.id(vm).await?).await?,
            ))
        };
        eventually("the console opens", BOOT, open).await
    }

    async fn id(&self, vm: &str) -> Result<VmId> {
        Ok(self.api.vm_get(vm).await?.id)
    }

    /// Waits for the guest's boot, and opens a shell without a prompt or line editing.
    async fn log_in(&self, vm: &str) -> Result<GuestConsole> {
        let mut console = self.console(vm).await?;
        for (prompt, answer) in [
            (&*format!("{HOSTNAME} login: "), "root"),
            ("Password: ", PASSWORD),
            (&format!("root@{HOSTNAME}"), "exec sh"),
            (r"exec sh\s*\n(?s:.)*# ", "PS1=; stty cols 1000; dmesg -n 1"),
        ] {
            console.wait_for(prompt, SLOW).await?;
            console.line(answer).await?;
        }
        console.run("true", SLOW).await?;
        Ok(console)
    }

    async fn power_off(&self, vm: &str) -> Result<()> {
        self.lqx
            .ends(0, &format!("vm stop {vm} --no-force --timeout 900"))?;
        let stopped = phase(&self.api, self.id(vm).await?, VmPhase::Stopped, SLOW);
        stopped.await.map(drop)
    }

    /// Follows the installer until it reboots the VM.
    async fn install(&self, progress: &Progress) -> Result<()> {
        let before = self.api.vm_get(VM).await?.generation;
        let (deadline, mut console) = (Instant::now() + INSTALLATION, self.console(VM).await?);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = console
                .wait_for(r"([^\n]*\n|Prompt: |Press enter)", left)
                .await?;
            let line = line.concat().trim().to_owned();
            if line.contains("Prompt:") || line.contains("Press enter") {
                bail!("the installer waits for input: {line}");
            } else if line.contains("Requesting system reboot") {
                break;
            } else if !line.is_empty() {
                progress.say(&line);
            }
        }
        eventually("the VM reboots", BOOT, async || {
            let vm = self.api.vm_get(VM).await?;
            Ok((vm.generation > before && vm.phase == VmPhase::Running).then_some(()))
        })
        .await
    }

    /// The CD is still inserted, so this also checks that the firmware prefers the disk.
    async fn first_boot(&self) -> Result<()> {
        let entries = self.log_in(VM).await?.run("efibootmgr", SLOW).await?;
        let current = entries
            .lines()
            .find_map(|it| it.strip_prefix("BootCurrent: "));
        let entry = format!("Boot{}* debian", current.context("no current entry")?);
        ensure!(entries.contains(&entry), "{entries}");
        self.power_off(VM).await?;
        self.lqx.ends(0, &format!("vm start {VM}")).map(drop)
    }

    /// Follows the manual.
    async fn install_agent(&self, console: &mut GuestConsole) -> Result<()> {
        self.lqx.ends(0, &format!("vm tools {VM}"))?;
        let mount = "until mount -o ro /dev/sr0 /mnt; do sleep 1; done";
        let install = format!("{mount}; sh /mnt/install.sh && umount /mnt");
        console.run(&install, SLOW).await?;
        console.run("dpkg --status lqx-agent", SLOW).await?;
        self.lqx.ends(0, &format!("vm cdrom {VM} 0 --eject"))?;
        self.wait_for_agent().await
    }

    async fn wait_for_agent(&self) -> Result<()> {
        eventually("the agent answers", SLOW, async || {
            let agent = self.api.vm_agent(VM).await?;
            ensure!(agent.host_name.as_deref() == Some(HOSTNAME), "{agent:?}");
            Ok(Some(()))
        })
        .await
    }

    async fn add_hosts(&mut self, lab: &mut Lab) -> Result<()> {
        let others = lab.start_hosts_at(1, &[HostBuilder::storage(), HostBuilder::storage()])?;
        self.hosts = cluster::grow(lab, others).await?;
        lab.pause_consoles()?;
        add_nfs_target(&self.api).await
    }

    async fn migrate(&self) -> Result<()> {
        // An emulated link is too slow for the default.
        self.lqx
            .ends(0, &format!("vm set {VM} --max-downtime 5000"))?;
        eventually("the destination has the pool", BOOT, async || {
            let pool = self.api.pool_get("nas").await?;
            Ok((pool.phase == PoolPhase::Ready).then_some(()))
        })
        .await?;
        let to = &self.hosts[1].name;
        let migrate = format!("vm migrate {VM} --to {to} --timeout 1200");
        self.lqx.ends(0, &migrate)?;
        self.wait_for_agent().await
    }

    fn back_up(&self) -> Result<String> {
        let backup = self.lqx.json(&format!("backup create {VM}"))?;
        ensure!(backup["quiesced"] == true, "{backup}");
        Ok(backup["id"].as_str().context("no backup ID")?.to_owned())
    }

    async fn fail_over(&self, lab: &mut Lab) -> Result<GuestConsole> {
        let lost = self.hosts[1].id;
        ensure!(self.api.vm_get(VM).await?.host == lost);
        save_logs(lab).await;
        lab.appliances()[1].machine.cut_power()?;
        eventually("the VM runs elsewhere", secs(600), async || {
            let vm = self.api.vm_get(VM).await?;
            ensure!(vm.host != lost && vm.phase == VmPhase::Running, "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        self.log_in(VM).await
    }

    async fn restore(&self, backup: &str) -> Result<GuestConsole> {
        self.power_off(VM).await?;
        // The original still exists, so the copy's NIC is connected only if it is mapped.
        let restore = format!("backup restore {backup} --name restored --map lan=lan --start");
        self.lqx.ends(0, &restore)?;
        let mut console = self.log_in("restored").await?;
        // The lab's gateway learns the VM's new MAC address only from an ARP request.
        let announce = "bash -c 'echo >/dev/udp/10.0.2.2/9'";
        console.run(announce, SLOW).await?;
        Ok(console)
    }

    async fn run_database(&mut self, lab: &mut Lab, log: &Progress) -> Result<()> {
        let console = &mut log.step("boot", self.log_in(VM)).await?;
        log.step("agent", self.install_agent(console)).await?;
        let address = lab.network()?.guest();
        let database = Database { address };
        log.step("tables", database.create(console)).await?;
        log.step("hosts", self.add_hosts(lab)).await?;

        // One connection does all the work, so each wait also shows that it is still open.
        let load = database.start_load().await?;
        database.advances().await?;
        log.step("migration", self.migrate()).await?;
        let before_backup = database.advances().await?;
        let backup = log.step("backup", async { self.back_up() }).await?;
        let after_backup = database.advances().await?;
        let console = &mut log.step("failover", self.fail_over(lab)).await?;
        let acknowledged = load.finish().await?;
        ensure!(acknowledged + 1 >= after_backup, "{acknowledged} commits");
        let work = database.check(console, acknowledged..=acknowledged + 1);
        log.step("check after the failover", work).await?;

        let console = &mut log.step("restore", self.restore(&backup)).await?;
        let work = database.check(console, before_backup..=after_backup);
        log.step("check after the restore", work).await
    }
}

async fn run_steps(lab: &mut Lab, steps: &[&str]) -> Result<()> {
    let progress = Progress::new(lab)?;
    let mirror = Mirror::start(lab.file("mirror"))?;
    let address = lab.forward(80, mirror.port);
    let mut fixture = progress.step("host", Fixture::new(lab)).await?;
    if steps.contains(&"install") {
        let iso = lab.file("debian.iso");
        mirror.write_cd(&iso, &address)?;
        fixture.create_vm(&format!("--cdrom {}", iso.display()))?;
        let work = fixture.install(&progress);
        progress.step("install", work).await?;
        progress.step("first boot", fixture.first_boot()).await?;
    } else {
        fixture.create_vm(&format!("--image {} --cdrom", prepared_disk()?.display()))?;
    }
    if steps.contains(&"database") {
        fixture.run_database(lab, &progress).await?;
    }
    Ok(())
}

#[test]
#[ignore = "boots three hosts and Debian, and needs root"]
fn an_installed_debian_keeps_every_commit_of_its_database() -> Result<()> {
    // In an emulated host, the installer needs more than `INSTALLATION`.
    let default = match Accelerator::detect()? {
        Accelerator::Kvm => "install,database",
        Accelerator::Tcg => "database",
    };
    let steps = select(STEPS_VARIABLE, default, &STEPS)?;
    lab_test_within("debian_install", secs(4 * 3600), async |lab| {
        let outcome = Box::pin(run_steps(lab, &steps)).await;
        if outcome.is_err() {
            save_logs(lab).await;
        }
        outcome
    })
}
