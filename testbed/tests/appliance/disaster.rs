//! All hosts are lost, and the configuration's backup is older than the data on NFS and a shared
//! LUN. The recovery follows "All hosts are lost" in `docs/operating/recover.md`.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::images::ImageKind;
use api::users::{Secret, SessionCreate};
use serde_json::{from_value, json};
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::lab::{ADMIN, Appliance, BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::verifier::{self, Journal, MIB, Verifier};

use crate::shared_lun::fixture::{Fixture, MAIN_LUN, POOL, SLOW, create_pool, poll, settings};
use crate::steps::save_logs;

const PASSPHRASE: &str = "correct horse battery staple\n";
const NFS: &str = "nas";

struct Host {
    api: Client,
    lqx: Lqx,
}

/// A VM with a TPM and a volume of its name, and all that its guest has acknowledged.
struct Guest {
    name: &'static str,
    size_mib: u64,
    journal: Journal,
    /// Each range has its first sector as its stamp.
    written: Vec<Range<u64>>,
}

#[test]
fn an_old_backup_recovers_every_write_and_tpm() -> Result<()> {
    lab_test_within("disaster", secs(2400), async |lab| {
        lab.nfs_server()?;
        let mut fixture = Fixture::boot(lab, 1, &[]).await?;
        let outcome = Box::pin(lose_and_recover(&mut fixture)).await;
        save_logs(fixture.lab).await;
        outcome
    })
}

async fn lose_and_recover(fixture: &mut Fixture<'_>) -> Result<()> {
    let (host, file) = (Host::sign_in(fixture.lab)?, fixture.lab.file("old.backup"));
    create_pool(&host.api, POOL, settings(&[MAIN_LUN])).await?;
    nfs::make_pool(&host.api, NFS).await?;
    let mut guests = Vec::new();
    for (name, pool) in [("file", NFS), ("lun", POOL), ("moved", POOL)] {
        guests.push(Guest::create(&host, name, pool).await?);
    }
    let line = format!("cluster backup {} --passphrase-stdin", file.display());
    host.lqx.told(&line, PASSPHRASE)?;
    fixture.say("the configuration is backed up");

    for guest in &mut guests[..2] {
        host.ok(&format!("vm snapshot create {} later", guest.name))?;
        host.ok(&format!("volume resize {} --size 16M", guest.name))?;
        guest.size_mib = 16;
        guest.write(&host.api).await?;
    }
    // The TPM state moves only while the VM is stopped.
    host.kill(guests[2].name).await?;
    host.ok(&format!("volume move moved --pool {NFS}"))?;
    guests[2].start(&host).await?;
    guests[2].write(&host.api).await?;
    guests.push(Guest::create(&host, "new", POOL).await?);
    for guest in &mut guests {
        let mut verifier = Verifier::open(&host.api, guest.name).await?;
        guest.journal.advances(&mut verifier).await?;
    }

    let host = replace_host(fixture, &file).await?;
    fixture.say("the configuration is restored");
    // The new host first loads the modules of NFS and iSCSI, and takes the LUN over.
    eventually("the survey has ended", BOOT, async || {
        tokio::time::sleep(secs(1)).await;
        let survey = host.api.survey_get().await?;
        ensure!(!survey.running && survey.pending.is_empty(), "{survey:?}");
        Ok(Some(()))
    })
    .await?;
    host.ok("cluster restore-report")?;
    host.ok("pool findings")?;
    replace_kernel(&host, fixture.lab.appliance()?, &guests[..3]).await?;
    for (pool, vms) in [(NFS, "file"), (POOL, "lun new")] {
        host.ok(&format!("pool vms {pool}"))?;
        host.ok(&format!("pool register {pool} {vms}"))?;
    }
    host.ok("cluster confirm-restore --yes")?;
    for guest in &mut guests {
        guest.start(&host).await.context(guest.name)?;
        host.kill(guest.name).await?;
    }
    fixture.say("every write and TPM is there");

    // The backup did not know these snapshots. Their hardware has the lost kernel.
    for guest in &mut guests[..2] {
        let name = guest.name;
        host.ok(&format!("vm snapshot revert {name} later --keep-hardware"))?;
        host.ok(&format!("vm start {}", guest.name))?;
        let mut verifier = Verifier::open(&host.api, guest.name).await?;
        let later = guest.written.pop().context("no write")?;
        verifier.expect(0, later, 0).await?;
        guest.read_back(&mut verifier).await.context(guest.name)?;
    }
    Ok(())
}

/// Cuts the host's power while its guests write, and restores the backup on a fresh one.
async fn replace_host(fixture: &mut Fixture<'_>, backup: &Path) -> Result<Host> {
    let lqx = Lqx::find(fixture.lab)?;
    save_logs(fixture.lab).await;
    let mut access = fixture.lab.cut_power()?;
    let mut machine = (fixture.lab.machines_at(1..2, &[])?.pop()).context("no machine")?;
    let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
    let fingerprint = std::mem::replace(&mut access.fingerprint, facts.fingerprint.clone());
    let new = fixture.lab.keep(Appliance::known(machine, access)?)?;
    new.ready(BOOT).await?;
    let line = format!(
        "cluster restore {} {} --setup-token {} --machine-fingerprint {} --passphrase-stdin",
        backup.display(),
        new.address()?,
        facts.setup_token,
        facts.fingerprint
    );
    println!("{}", lqx.told(&line, PASSPHRASE)?);
    new.access.fingerprint = fingerprint;
    new.ready(BOOT).await?;
    let (name, password) = (ADMIN.parse()?, Secret(new.access.password.clone()));
    let (api, request) = (new.stranger(None)?, SessionCreate { name, password });
    let session = poll("the administrator signs in", async || {
        Ok(api.session_create(&request).await?)
    })
    .await?;
    new.api = api.with_token(session.secret);
    Host::sign_in(fixture.lab)
}

/// Follows "Replace a lost kernel". Stored definitions find the new image by its name.
async fn replace_kernel(host: &Host, appliance: &Appliance, guests: &[Guest]) -> Result<()> {
    let (name, kernel) = (verifier::IMAGE, verifier::kernel()?);
    host.ok(&format!("image rename {name} lost"))?;
    appliance.upload(name, ImageKind::Kernel, &kernel).await?;
    let update = from_value(json!({"boot": {"kernel": {"kernel": name}}}))?;
    for guest in guests {
        host.api.vm_update(guest.name, &update).await?;
    }
    host.ok("image delete lost --purge").map(drop)
}

impl Host {
    fn sign_in(lab: &mut Lab) -> Result<Self> {
        let (api, mut lqx) = (lab.appliance()?.api.clone(), Lqx::find(lab)?);
        lab.pause_consoles()?;
        lqx.set_limit(BOOT);
        lqx.login(lab, 0)?;
        Ok(Self { api, lqx })
    }

    fn ok(&self, line: &str) -> Result<String> {
        self.lqx.ends(0, line)
    }

    async fn kill(&self, vm: &str) -> Result<()> {
        let task = self.api.vm_kill(vm).await?.task;
        self.api.task_wait(task, SLOW).await?;
        Ok(())
    }
}

impl Guest {
    async fn create(host: &Host, name: &'static str, pool: &str) -> Result<Self> {
        host.ok(&format!("volume create {name} --size 8M --pool {pool}"))?;
        let mut vm = verifier::vm(name)?;
        (vm.tpm, vm.disks) = (Some(true), from_value(json!([{"volume": name}]))?);
        host.api.vm_create(&vm).await?;
        let mut guest = Self {
            name,
            size_mib: 8,
            journal: Journal::on_disk(0),
            written: Vec::new(),
        };
        guest.start(host).await?;
        guest.write(&host.api).await?;
        Ok(guest)
    }

    /// Boots the guest, which must find everything.
    async fn start(&mut self, host: &Host) -> Result<()> {
        host.ok(&format!("vm start {}", self.name))?;
        let mut verifier = Verifier::open(&host.api, self.name).await?;
        self.journal.resume(&mut verifier).await?;
        self.read_back(&mut verifier).await
    }

    /// Writes to a new place near the end of the disk, and replaces the TPM's text.
    async fn write(&mut self, api: &Client) -> Result<()> {
        let mut verifier = Verifier::open(api, self.name).await?;
        poll("the guest sees its size", async || {
            self.check_size(&mut verifier).await
        })
        .await?;
        let end = self.size_mib * MIB - 128 * self.written.len() as u64;
        verifier.write(0, end - 128..end, end - 128).await?;
        self.written.push(end - 128..end);
        verifier.write_tpm(&self.tpm_text()).await
    }

    async fn read_back(&self, verifier: &mut Verifier) -> Result<()> {
        self.check_size(verifier).await?;
        for range in &self.written {
            verifier.expect(0, range.clone(), range.start).await?;
        }
        if !self.written.is_empty() {
            verifier.expect_tpm(&self.tpm_text()).await?;
        }
        Ok(())
    }

    async fn check_size(&self, verifier: &mut Verifier) -> Result<()> {
        let sectors = verifier.size(0).await?;
        ensure!(
            sectors == self.size_mib * MIB,
            "the disk has {sectors} sectors"
        );
        Ok(())
    }

    fn tpm_text(&self) -> String {
        format!("{:-<7}{}", self.name, self.written.len())
    }
}
