//! `tofu destroy` and a power cut lose nothing: a restore from the trash returns every synced write,
//! on local storage and on an encrypted NFS volume with a TPM. A revert is undone likewise.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use testbed::artifacts::repository;
use testbed::cluster::{form, hosts_up};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::verifier::{Journal, MIB, Verifier, stamp};

use crate::encryption::keys::ClusterKeys;
use crate::migration::terraform::Workspace;
use crate::steps::{self, Progress};

const RESOURCES: &str = r#"
resource "limiquantix_image" "kernel" {
  name = "kernel"
  kind = "kernel"
  path = "kernel"
}

resource "limiquantix_volume" "disk" {
  for_each  = { plain = false, secret = true }
  name      = each.key
  size_mib  = 8
  local     = each.value ? null : true
  encrypted = each.value
}

resource "limiquantix_vm" "guest" {
  for_each   = { plain = false, secret = true }
  name       = each.key
  vcpus      = 1
  memory_mib = 64
  tpm        = each.value
  kernel     = { image_id = limiquantix_image.kernel.id }
  disks      = [{ volume_id = limiquantix_volume.disk[each.key].id }]
}
"#;

#[test]
#[ignore = "boots a host, and needs root"]
fn a_destroyed_vm_returns_with_every_write() -> Result<()> {
    lab_test_within("undo", secs(1500), async |lab| {
        let outcome = destroy_and_restore(lab).await;
        if outcome.is_err() {
            steps::save_logs(lab).await;
        }
        outcome
    })
}

async fn destroy_and_restore(lab: &mut Lab) -> Result<()> {
    let progress = Progress::new(lab)?;
    lab.nfs_server()?;
    let machines = lab.machines(1)?;
    let hosts = form(lab, machines).await?;
    let host = hosts.first().context("no host")?;
    lab.pause_consoles()?;
    let lqx = Lqx::find(lab)?;
    lqx.login(lab, 0)?;
    let api = lab.appliances()[0].api.clone();
    ClusterKeys::set_up(&api).await?;
    nfs::make_pool(&api, "nas").await?;
    let (folder, dist) = (lab.file("terraform"), repository().join("dist"));
    let tofu = Workspace::new(folder, &dist, &lab.appliances()[0], host, host).await?;
    tofu.configure(RESOURCES)?;
    tofu.run(["apply", "-auto-approve"], "").await?;

    let mut guests = [Guest::new("plain", false), Guest::new("secret", true)];
    let mut ids = Vec::new();
    for guest in &mut guests {
        guest.resume(&api).await?;
        guest.mark(&api, "first").await?;
        lqx.ends(0, &format!("vm snapshot create {} first", guest.name))?;
        guest.mark(&api, "second").await?;
        ids.push(api.vm_get(guest.name).await?.id);
    }
    ensure!(api.volume_get("secret").await?.encrypted, "not encrypted");
    progress.say("the guests have written");

    tofu.run(["destroy", "-auto-approve"], "").await?;
    let left = (api.vm_list().await?.items, api.volume_list().await?.items);
    ensure!(left.0.is_empty() && left.1.is_empty(), "{left:?}");
    let appliance = &mut lab.appliances()[0];
    appliance.machine.cut_power()?;
    appliance.switch_on()?;
    appliance.ready(BOOT).await?;
    hosts_up(appliance, 1).await?;
    lab.pause_consoles()?;
    progress.say("the host is back");

    for (guest, id) in guests.iter_mut().zip(ids) {
        let name = guest.name;
        lqx.ends(0, &format!("trash restore vm/{name}"))?;
        ensure!(api.vm_get(name).await?.id == id, "`{name}` has another ID");
        // The pool is mounted a moment after the boot.
        eventually("the VM starts", BOOT, async || {
            lqx.ends(0, &format!("vm start {name}")).map(Some)
        })
        .await?;
        guest.resume(&api).await?;
        guest.expect(&api, "second").await?;

        lqx.ends(0, &format!("vm snapshot revert {name} first"))?;
        guest.expect(&api, "first").await?;
        lqx.ends(0, &format!("vm undo {name}"))?;
        guest.resume(&api).await?;
        guest.expect(&api, "second").await?;
        progress.say(&format!("`{name}` has every write"));
    }
    Ok(())
}

struct Guest {
    name: &'static str,
    has_tpm: bool,
    journal: Journal,
}

impl Guest {
    const MARKED: std::ops::Range<u64> = 4 * MIB..4 * MIB + 64;

    fn new(name: &'static str, has_tpm: bool) -> Self {
        Self {
            name,
            has_tpm,
            journal: Journal::on_disk(0),
        }
    }

    /// Checks that a new boot finds every synced record, and has it write more.
    async fn resume(&mut self, api: &Client) -> Result<()> {
        let mut guest = Verifier::open(api, self.name).await?;
        self.journal.resume(&mut guest).await
    }

    async fn mark(&mut self, api: &Client, mark: &str) -> Result<()> {
        let mut guest = Verifier::open(api, self.name).await?;
        guest.write(0, Self::MARKED, stamp(mark)).await?;
        if self.has_tpm {
            guest.write_tpm(&format!("{mark:_<8}")).await?;
        }
        self.journal.advances(&mut guest).await
    }

    async fn expect(&self, api: &Client, mark: &str) -> Result<()> {
        let mut guest = Verifier::open(api, self.name).await?;
        if self.has_tpm {
            guest.expect_tpm(&format!("{mark:_<8}")).await?;
        }
        guest.expect(0, Self::MARKED, stamp(mark)).await
    }
}
