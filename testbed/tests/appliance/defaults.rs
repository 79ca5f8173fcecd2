//! The obvious commands, without optional flags, lose no synced write: on three hosts with NFS, a
//! host fails, a guest ignores its shutdown, the export moves, and a copy runs beside its original.

use std::fs;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::HostId;
use api::vms::VmPhase;
use image::tool::{run, tool};
use testbed::cluster::{all_up, all_vote, form};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, NETWORK, SUBNET, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs::{ADDRESS, BACKUPS, EXPORT, SPARE};
use testbed::verifier::{self, IMAGE, Journal, Verifier};

use crate::steps::{self, Progress};

const VM: &str = "web";

#[test]
#[ignore = "boots three hosts, and needs root"]
fn the_obvious_commands_lose_no_write() -> Result<()> {
    lab_test_within("defaults", secs(2400), async |lab| {
        let progress = Progress::new(lab)?;
        let outcome = run_steps(lab, &progress).await;
        if outcome.is_err() {
            steps::save_logs(lab).await;
        }
        outcome
    })
}

async fn run_steps(lab: &mut Lab, progress: &Progress) -> Result<()> {
    let mut site = progress.step("build", Site::build(lab)).await?;
    progress.step("lose-host", site.lose_host()).await?;
    progress.step("ignored-stop", site.ignore_stop()).await?;
    progress.step("move-export", site.move_export()).await?;
    progress.step("restore-copy", site.restore_copy()).await
}

struct Site<'a> {
    lab: &'a mut Lab,
    /// In the lab's order.
    hosts: Vec<HostId>,
    lqx: Lqx,
    /// Only observes. Every change goes through `lqx`.
    api: Client,
    journal: Journal,
}

impl<'a> Site<'a> {
    async fn build(lab: &'a mut Lab) -> Result<Self> {
        lab.nfs_server()?;
        let machines = lab.machines(3)?;
        let hosts = form(lab, machines).await?;
        lab.pause_consoles()?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        lqx.ends(0, &format!("pool create nas --nfs {ADDRESS}:{EXPORT}"))?;
        let target = format!("backup target add vault --nfs {ADDRESS}:{BACKUPS}");
        lqx.told(
            &format!("{target} --passphrase-stdin"),
            "correct horse battery\n",
        )?;
        let kernel = verifier::kernel()?;
        let hardware = format!("--kernel {IMAGE} --memory 64M --disk-size 8M --network {NETWORK}");
        for line in [
            format!("network create {NETWORK} --subnet {SUBNET}"),
            format!("image upload {} --kind kernel", kernel.display()),
            format!("vm create {VM} {hardware} --start"),
        ] {
            lqx.ends(0, &line)?;
        }
        let mut site = Self {
            api: lab.appliances()[0].api.clone(),
            lab,
            hosts: hosts.iter().map(|it| it.id).collect(),
            lqx,
            journal: Journal::on_disk(0),
        };
        site.has_booted().await?;
        Ok(site)
    }

    /// The power is cut as soon as the VM is shown as protected.
    async fn lose_host(&mut self) -> Result<()> {
        let host = self.api.vm_get(VM).await?.host;
        let lost = self.hosts.iter().position(|it| *it == host);
        let lost = lost.context("the VM is on no host of the lab")?;
        if lost == 0 {
            self.lqx.login(self.lab, 1)?;
            self.api = self.lab.appliances()[1].api.clone();
        }
        let mut guest = Verifier::open(&self.api, VM).await?;
        self.journal.advances(&mut guest).await?;
        drop(guest);
        eventually("the VM is shown as protected", BOOT, async || {
            let vm = self.api.vm_get(VM).await?;
            ensure!(vm.leased && vm.unprotected.is_none(), "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        self.lab.appliances()[lost].machine.cut_power()?;
        eventually("the VM runs elsewhere", secs(600), async || {
            let vm = self.api.vm_get(VM).await?;
            ensure!(vm.host != host && vm.phase == VmPhase::Running, "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        self.has_booted().await?;
        // The host boots during the next step's wait.
        self.lab.appliances()[lost].switch_on()
    }

    /// The stop fails after four minutes, and the same boot keeps writing.
    async fn ignore_stop(&mut self) -> Result<()> {
        let mut guest = Verifier::open(&self.api, VM).await?;
        guest.ignore_power_button().await?;
        drop(guest);
        let error = self.lqx.ends(1, &format!("vm stop {VM}"))?;
        ensure!(error.contains("did not shut down"), "{error}");
        let vm = self.api.vm_get(VM).await?;
        ensure!(vm.phase == VmPhase::Running, "{vm:?}");
        for appliance in self.lab.appliances() {
            appliance.ready(BOOT).await?;
            all_up(appliance).await?;
            all_vote(appliance).await?;
        }
        self.lab.pause_consoles()?;
        self.verify().await
    }

    async fn move_export(&mut self) -> Result<()> {
        let change = format!("pool set nas --nfs {ADDRESS}:{SPARE}");
        let error = self.lqx.ends(1, &change)?;
        ensure!(error.contains(&format!("in use by VM `{VM}`")), "{error}");
        self.verify().await?;
        // This boot still ignores the power button.
        self.lqx.ends(0, &format!("vm power-off {VM}"))?;

        let server = self.lab.nfs_server()?;
        let (old, new) = (server.export(), server.spare());
        // A host's temporary file can vanish during the copy.
        eventually("the export is copied", secs(30), async || {
            run(tool("cp").arg("-a").arg(old.join(".")).arg(&new))?;
            Ok(Some(()))
        })
        .await?;
        let volume = self.api.volume_get("web-disk0").await?.id;
        let [old, new] = [old, new].map(|it| it.join(format!("volumes/{volume}.raw")));
        let copied = fs::read(&old)?;
        self.journal.check_disk(&copied)?;

        self.lqx.ends(0, &change)?;
        self.lqx.ends(0, &format!("vm start {VM}"))?;
        self.has_booted().await?;
        let mut guest = Verifier::open(&self.api, VM).await?;
        let read = || Ok(fs::read(&new)?);
        self.journal.verify_on_server(&mut guest, read).await?;
        ensure!(fs::read(&old)? == copied, "the old export got a write");
        Ok(())
    }

    /// The copy has all that was synced before the backup, and shares neither disk nor network.
    async fn restore_copy(&mut self) -> Result<()> {
        let mut copied = self.journal;
        let backup = self.lqx.json(&format!("backup create {VM}"))?;
        let backup = backup["id"].as_str().context("no backup ID")?;
        let restore = format!("backup restore {backup} --name copy --start");
        self.lqx.ends(0, &restore)?;
        let [original, copy] = [self.api.vm_get(VM).await?, self.api.vm_get("copy").await?];
        let links = [&original, &copy].map(|vm| vm.nics.first().map(|it| it.disconnected));
        ensure!(links == [Some(false), Some(true)], "{original:?} {copy:?}");

        let mut guest = Verifier::open(&self.api, "copy").await?;
        copied.resume(&mut guest).await?;
        copied.verify(&mut guest).await?;
        drop(guest);
        self.lqx.ends(0, "vm stop copy")?;
        self.verify().await
    }

    /// Checks that a new boot finds every synced record, and has it write more.
    async fn has_booted(&mut self) -> Result<()> {
        let mut guest = Verifier::open(&self.api, VM).await?;
        self.journal.resume(&mut guest).await
    }

    /// Checks that the same boot still writes, and has all of its records.
    async fn verify(&mut self) -> Result<()> {
        let mut guest = Verifier::open(&self.api, VM).await?;
        self.journal.verify(&mut guest).await
    }
}
