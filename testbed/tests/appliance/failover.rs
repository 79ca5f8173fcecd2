//! Whatever becomes of a VM's host: one guest at a time writes to its disk, and what it was told is kept stays there.
//!
//! On request, `make testbed ONLY=failover`: each test makes a cluster of three on one NFS server, and does one harm after the other to the host
//! that has the VM.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::{HostId, VmId};
use api::snapshots::SnapshotCreate;
use api::units::Mib;
use api::vms::{BootSpec, CMDLINE_LEN_MAX, DiskSpec, Vm, VmPhase};
use api::volumes::VolumeCreate;
use serde_json::json;
use sha2::{Digest, Sha256};
use testbed::block_servers::BlockServer;
use testbed::cluster::{all_up, all_vote, leader, three_in_one, upload_guest};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, demonstration_in_pool, start_in_time};
use testbed::lab::{
    Appliance, BOOT, INITRD, KERNEL, Lab, RAFT_ARGUMENTS, hexadecimal, lab_test_within,
};
use testbed::network::Network;
use testbed::nfs;

mod block;
mod network_change;
mod witness;

/// Longer than any lease in the lab.
const LONG: Duration = secs(70);
/// Each record of the guest has a block of its disk.
const RECORD_LEN: usize = 512;
/// The guest writes one record after the other behind those that are there, and says which are kept. A record has the number of its run, its own
/// number, and the sum of both.
const WRITE: &str = r#"(n=$(tr -d '\000' </dev/vdb | tail -n 1 | cut -d ' ' -f 2); n=${n:-0}; while n=$((n+1)); r="$run $n"; s=$(echo $r | sha256sum | cut -d ' ' -f 1); echo "$r $s" | dd of=/dev/vdb bs=512 seek=$n conv=sync,notrunc,fsync 2>/dev/null; do echo kept-$run-$n-; sleep 0.3; done) &"#;

/// A cluster, a VM, and what its guest was told.
struct Trial<'a> {
    lab: &'a mut Lab,
    /// The first appliance's number in the lab's network.
    first: usize,
    hosts: Vec<HostId>,
    vm: VmId,
    records: PathBuf,
    /// A block server, and the script that prints the records from it.
    server: Option<(&'a BlockServer, String)>,
    /// For each run of the guest, the last record that it was told is kept.
    kept: Vec<usize>,
}

/// A host, by its numbers in the lab.
#[derive(Debug, Clone, Copy)]
struct Place {
    appliance: usize,
    cable: usize,
}

impl Place {
    fn of(self, lab: &mut Lab) -> Result<&mut Appliance> {
        let appliance = lab.appliances().get_mut(self.appliance);
        appliance.context("not in the lab")
    }
}

/// It is undone by itself.
fn nothing(_: &mut Lab, _: Place) -> Result<()> {
    Ok(())
}

impl<'a> Trial<'a> {
    async fn begin(lab: &'a mut Lab) -> Result<Self> {
        Self::begin_on(lab, None, false).await
    }

    /// Uses NFS unless given a server, in whose script `ID` stands for the ID of the volume.
    async fn begin_on(
        lab: &'a mut Lab,
        server: Option<(&'a BlockServer, &str)>,
        tpm: bool,
    ) -> Result<Self> {
        let export = match server {
            None => lab.nfs_server()?.export(),
            Some(_) => PathBuf::new(),
        };
        let first = three_in_one(lab).await?;
        Self::begin_in(lab, first, export, server, tpm).await
    }

    /// Starts the VM on the last appliance of an existing cluster, through the first one's API.
    async fn begin_in(
        lab: &'a mut Lab,
        first: usize,
        export: PathBuf,
        server: Option<(&'a BlockServer, &str)>,
        tpm: bool,
    ) -> Result<Self> {
        lab.pause_consoles()?;
        let mut hosts = Vec::new();
        for appliance in lab.appliances() {
            let system = appliance.api.system_get().await?;
            hosts.push((system.host.context("no id")?, system.hostname));
        }
        let leader = lab.appliances().first().context("no appliance")?;
        let api = leader.api.clone();
        let (_, place) = hosts.last().context("no host")?;
        let place = place.as_ref().context("it has no name")?;
        upload_guest(leader, place).await?;
        match server {
            None => nfs::make_pool(&api, "nas").await?,
            Some((server, _)) => block::make_pool(lab, server)?,
        }
        let mut web = demonstration_in_pool(&api, "web", Some("nas")).await?;
        web.nics.clear();
        if tpm {
            web.tpm = Some(true);
        }
        web.host = Some(place.as_str().parse()?);
        let mut records = VolumeCreate::empty("records".parse()?, Mib(8));
        records.pool = Some("nas".parse()?);
        let made = api.volume_create(&records).await?;
        api.task_wait(made.task, secs(60)).await?;
        web.disks.push(DiskSpec {
            volume: records.name.as_str().parse()?,
            read_only: false,
            limits: Default::default(),
            bus: Default::default(),
            scsi_address: None,
            queues: None,
            on_error: Default::default(),
        });
        let vm = api.vm_create(&web).await?.id;
        start_in_time(&api, vm).await?;
        let mut trial = Self {
            lab,
            first,
            hosts: hosts.into_iter().map(|(host, _)| host).collect(),
            vm,
            records: export.join(format!("volumes/{}.raw", made.object.id)),
            server: server.map(|(server, script)| {
                (server, script.replace("ID", &made.object.id.to_string()))
            }),
            kept: Vec::new(),
        };
        trial.write(&api).await?;
        trial.well().await?;
        Ok(trial)
    }

    fn api(&mut self, appliance: usize) -> Result<Client> {
        let appliance = self.lab.appliances().get(appliance % 3);
        Ok(appliance.context("not in the lab")?.api.clone())
    }

    /// Where the VM is, the VM, and somebody else to ask.
    async fn home(&mut self) -> Result<(Place, Vm, Client)> {
        let vm = self.api(0)?.vm_get(self.vm).await?;
        let appliance = self.hosts.iter().position(|host| *host == vm.host);
        let appliance = appliance.context("it is on no host of the lab")?;
        let place = Place {
            appliance,
            cable: (appliance + self.first) % 3,
        };
        Ok((place, vm, self.api(appliance + 1)?))
    }

    /// The guest has started anew, and begins to write.
    async fn write(&mut self, api: &Client) -> Result<()> {
        let mut console = GuestConsole::open(api, self.vm).await?;
        console.ready(secs(300)).await?;
        self.kept.push(0);
        let run = self.kept.len();
        console.run(&format!("run={run}"), secs(60)).await?;
        console.line(WRITE).await?;
        self.goes_on(&mut console).await
    }

    /// Waits until the guest was told that a record is kept which is not on its disk yet. What its console said before does not count.
    async fn goes_on(&mut self, console: &mut GuestConsole) -> Result<()> {
        let written = runs(&self.records()?)?.len();
        let kept = format!(r"kept-{}-(\d+)-", self.kept.len());
        loop {
            let heard = console.wait_for(&kept, secs(180)).await?;
            let number = heard.first().context("no number")?.parse()?;
            if number > written {
                *self.kept.last_mut().context("it has not begun")? = number;
                return Ok(());
            }
        }
    }

    /// Harms the VM's host, waits until the VM runs elsewhere, and undoes the harm: the old host gives up what it had.
    async fn moves(
        &mut self,
        harm: &str,
        hurt: impl FnOnce(&mut Lab, Place) -> Result<()>,
        heal: impl FnOnce(&mut Lab, Place) -> Result<()>,
    ) -> Result<()> {
        let (home, before, api) = self.home().await?;
        let mut console = GuestConsole::open(&api, self.vm).await?;
        self.goes_on(&mut console).await?;
        hurt(self.lab, home)?;
        self.has_moved(harm, &before, &api).await?;
        heal(self.lab, home)?;
        self.has_let_go(harm, home).await
    }

    /// The VM's host and another one, the leader if that is not the same, lose power at once: the third decides nothing. With the other one back, the VM moves.
    async fn moves_without_the_leader(&mut self) -> Result<()> {
        let harm = "its host and the leader lose power";
        let (home, before, _) = self.home().await?;
        let other = match leader(self.lab.appliances()).await? {
            leads if leads == home.appliance => (leads + 1) % 3,
            leads => leads,
        };
        let api = self.api(3 - home.appliance - other)?;
        let mut console = GuestConsole::open(&api, self.vm).await?;
        self.goes_on(&mut console).await?;
        for lost in [home.appliance, other] {
            let appliance = self.lab.appliances().get_mut(lost);
            appliance.context("not in the lab")?.machine.cut_power()?;
        }
        let began = Instant::now();
        let lasts = async || Ok((began.elapsed() > LONG).then_some(()));
        eventually("it has lasted", secs(600), lasts).await?;
        let now = api.vm_get(self.vm).await?;
        let decided = now.generation != before.generation || api.health_get().await?.ready;
        ensure!(!decided, "one of three has decided something: {now:?}");

        let appliance = self.lab.appliances().get_mut(other);
        appliance.context("not in the lab")?.switch_on()?;
        self.has_moved(harm, &before, &api).await?;
        home.of(self.lab)?.switch_on()?;
        self.has_let_go(harm, home).await
    }

    /// Waits until the VM runs elsewhere than before.
    async fn has_moved(&mut self, harm: &str, before: &Vm, api: &Client) -> Result<()> {
        let began = Instant::now();
        let elsewhere = eventually("it runs elsewhere", secs(600), async || {
            let now = api.vm_get(self.vm).await?;
            let runs = now.host != before.host && now.phase == VmPhase::Running;
            ensure!(runs, "{now:?}");
            Ok(Some(()))
        });
        elsewhere.await.context(harm.to_owned())?;
        println!("{harm}: it runs elsewhere after {:.0?}", began.elapsed());
        let metrics = api.metrics_get().await?;
        for sample in ["lqx_vm_failover_seconds{vm=\"web\"} ", "lqx_vms_leased 1"] {
            ensure!(metrics.contains(sample), "{sample} is not in\n{metrics}");
        }
        self.write(api).await.context(harm.to_owned())
    }

    /// All is well again, and the VM's old host has given up what it had.
    async fn has_let_go(&mut self, harm: &str, home: Place) -> Result<()> {
        self.well().await.context(harm.to_owned())?;
        let old = home.of(self.lab)?;
        eventually("its old process is gone", secs(120), async || {
            let left = old.agent()?.processes_with("hostd vmm")?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(Some(()))
        })
        .await
        .context(harm.to_owned())?;
        self.one_writer().context(harm.to_owned())
    }

    /// Harms the VM's host for longer than a lease is, and undoes it: the guest goes on where it was.
    async fn stays(
        &mut self,
        harm: &str,
        hurt: impl FnOnce(&mut Lab, Place) -> Result<()>,
        heal: impl FnOnce(&mut Lab, Place) -> Result<()>,
    ) -> Result<()> {
        let (home, before, api) = self.home().await?;
        hurt(self.lab, home)?;
        let agent = home.of(self.lab)?.agent()?;
        let mut up = || -> Result<f64> {
            let uptime = agent.read("/proc/uptime")?;
            let seconds = uptime.split_whitespace().next().context("no uptime")?;
            Ok(seconds.parse()?)
        };
        let until = up()? + LONG.as_secs_f64();
        let lasts = async || Ok((up()? > until).then_some(()));
        eventually("it has lasted", secs(600), lasts).await?;
        heal(self.lab, home)?;
        self.well().await.context(harm.to_owned())?;
        let began = Instant::now();
        let mut console = GuestConsole::open(&api, self.vm).await?;
        self.goes_on(&mut console).await.context(harm.to_owned())?;
        let now = api.vm_get(self.vm).await?;
        ensure!(
            now.generation == before.generation && now.phase == VmPhase::Running,
            "{harm}: {now:?}"
        );
        println!("{harm}: it has gone on within {:.0?}", began.elapsed());
        self.one_writer().context(harm.to_owned())
    }

    /// What the server has of the guest's disk.
    fn records(&self) -> Result<Vec<u8>> {
        if let Some((server, script)) = &self.server {
            return server.run(script);
        }
        let overlay = self.records.with_extension("1.qcow2");
        if !overlay.exists() {
            return Ok(fs::read(&self.records)?);
        }
        let whole = tempfile::NamedTempFile::new()?;
        // The VM's host has the files locked.
        let file = |part: &str, path: &Path| {
            format!(
                "{part}file.driver=file,{part}file.locking=off,{part}file.filename={}",
                path.display()
            )
        };
        let (top, below) = (file("", &overlay), file("backing.", &self.records));
        let image = format!("driver=qcow2,{top},backing.driver=raw,{below}");
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-U", "--image-opts", &image, "-O", "raw"]);
        let done = convert.arg(whole.path()).status()?;
        ensure!(done.success(), "qemu-img: {done}");
        Ok(fs::read(whole.path())?)
    }

    /// Takes a snapshot, after which the disks are qcow2 files.
    async fn snapshot(&mut self) -> Result<()> {
        let api = self.api(0)?;
        let wanted = SnapshotCreate {
            name: "first".parse()?,
            memory: false,
            quiesce: None,
            description: String::new(),
        };
        let taken = api.vm_snapshot_take(self.vm, &wanted).await?;
        api.task_wait(taken.task, secs(180)).await?;
        ensure!(
            self.records.with_extension("1.qcow2").exists(),
            "no overlay"
        );
        Ok(())
    }

    /// Waits until any host may be lost again.
    async fn well(&mut self) -> Result<()> {
        for appliance in self.lab.appliances() {
            appliance.ready(BOOT).await?;
            all_up(appliance).await?;
            all_vote(appliance).await?;
        }
        // Reads are local, so a restarted host can still report the VM's previous placement.
        let (apis, vm) = ([self.api(0)?, self.api(1)?, self.api(2)?], self.vm);
        eventually("all hosts report the same placement", BOOT, async || {
            let mut placements = Vec::new();
            for api in &apis {
                let vm = api.vm_get(vm).await?;
                placements.push((vm.host, vm.generation));
            }
            placements.dedup();
            ensure!(placements.len() == 1, "{placements:?}");
            Ok(Some(()))
        })
        .await?;
        let api = self.api(0)?;
        eventually("two hosts have its images", BOOT, async || {
            for image in [KERNEL, INITRD] {
                let image = api.image_get(image).await?;
                ensure!(!image.copies.is_empty(), "{image:?}");
            }
            Ok(Some(()))
        })
        .await
    }

    /// Nobody else has written to its disk, and no record that was kept is missing.
    fn one_writer(&self) -> Result<()> {
        let runs = runs(&self.records()?)?;
        for (run, kept) in (1..).zip(&self.kept) {
            let found = runs.get(kept - 1);
            ensure!(
                found == Some(&run),
                "record {kept} of run {run} was kept: {runs:?}"
            );
        }
        let (all, last) = (runs.len(), self.kept.len());
        println!("{all} records of {last} runs are in order");
        Ok(())
    }
}

/// The run of each record on a disk. They have to follow one another without a gap, whole, each run after the one before it.
fn runs(disk: &[u8]) -> Result<Vec<u64>> {
    let mut runs = Vec::new();
    let mut records = disk.chunks_exact(RECORD_LEN).enumerate().skip(1);
    for (number, record) in records.by_ref() {
        let text = std::str::from_utf8(record)?.trim_end_matches('\0').trim();
        if text.is_empty() {
            break;
        }
        let (what, sum) = text.rsplit_once(' ').context("no sum")?;
        let right = hexadecimal(&Sha256::digest(format!("{what}\n")));
        ensure!(sum == right, "record {number} is damaged: {text}");
        let (run, own) = what.split_once(' ').context("no number")?;
        ensure!(own.parse() == Ok(number), "record {number} is {text}");
        runs.push(run.parse()?);
    }
    let empty = records.all(|(_, record)| record.iter().all(|byte| *byte == 0));
    ensure!(empty, "there are records behind a gap after {}", runs.len());
    ensure!(runs.is_sorted(), "two wrote at a time: {runs:?}");
    Ok(runs)
}

#[test]
fn records_of_two_writers_and_lost_ones_are_noticed() -> Result<()> {
    let disk = |runs: &[u64]| {
        let mut disk = vec![0; 16 * RECORD_LEN];
        for (number, run) in (1..).zip(runs) {
            let what = format!("{run} {number}");
            let sum = hexadecimal(&Sha256::digest(format!("{what}\n")));
            let record = format!("{what} {sum}\n");
            disk[number * RECORD_LEN..][..record.len()].copy_from_slice(record.as_bytes());
        }
        disk
    };
    ensure!(runs(&disk(&[1, 1, 2, 4]))? == [1, 1, 2, 4]);
    ensure!(runs(&disk(&[1, 2, 1])).is_err(), "the first wrote on");
    let mut lost = disk(&[1, 1, 1]);
    lost[2 * RECORD_LEN..3 * RECORD_LEN].fill(0);
    ensure!(runs(&lost).is_err(), "a record is missing");
    let mut torn = disk(&[1, 1, 1]);
    torn[3 * RECORD_LEN + 20] ^= 1;
    ensure!(runs(&torn).is_err(), "a record is damaged");
    Ok(())
}

/// The processes of an appliance whose command line has these words in it stand still, or go on.
fn freeze(lab: &mut Lab, place: Place, words: &str, still: bool) -> Result<()> {
    let agent = place.of(lab)?.agent()?;
    let found = agent.processes_with(words)?;
    ensure!(!found.is_empty(), "no process `{words}`");
    found
        .iter()
        .try_for_each(|process| agent.freeze(process.pid, still))
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_of_a_host_that_is_lost_and_of_one_that_stands_and_wakes_up() -> Result<()> {
    let name = "failover_of_a_host_that_is_lost_and_of_one_that_stands_and_wakes_up";
    lab_test_within(name, secs(3600), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        let cut = |lab: &mut Lab, place: Place| place.of(lab)?.machine.cut_power();
        let on = |lab: &mut Lab, place: Place| place.of(lab)?.switch_on();
        trial.moves("its host loses power", cut, on).await?;
        let qemu = |word: &'static str| {
            move |lab: &mut Lab, place: Place| {
                let qmp = place.of(lab)?.machine.qmp();
                qmp.call(word, json!({})).map(drop)
            }
        };
        trial
            .moves("its host stands still", qemu("stop"), qemu("cont"))
            .await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_of_a_host_that_is_lost_together_with_the_leader() -> Result<()> {
    let name = "failover_of_a_host_that_is_lost_together_with_the_leader";
    lab_test_within(name, secs(3600), async |lab| {
        Trial::begin(lab).await?.moves_without_the_leader().await
    })
}

/// What a cluster agrees on while people work, until there is no more room for it where there is hardly any.
async fn work(api: Client, name: &str) -> Result<()> {
    for number in 0..200 {
        let mut vm = demonstration(&format!("{name}-{number}"))?;
        if let BootSpec::Kernel { cmdline, .. } = &mut vm.boot {
            *cmdline = "x".repeat(CMDLINE_LEN_MAX);
        }
        // Nobody can decide for a while when the leader is lost.
        let _ = api.vm_create(&vm).await;
    }
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_of_a_host_that_cannot_write_down_what_is_agreed() -> Result<()> {
    const FILLER: &str = "/state/lab-filler";
    let name = "failover_of_a_host_that_cannot_write_down_what_is_agreed";
    lab_test_within(name, secs(3600), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        let leads = leader(trial.lab.appliances()).await?;
        let at_leader = move |place: Place| Place {
            appliance: leads,
            ..place
        };
        let fill = |lab: &mut Lab, place: Place| place.of(lab)?.agent()?.fill(FILLER, 0);
        let empty = |lab: &mut Lab, place: Place| place.of(lab)?.agent()?.remove(FILLER);
        let (home, _, _) = trial.home().await?;
        ensure!(home.appliance != leads, "its host leads");
        let others = trial.api(3 - home.appliance - leads)?;

        let working = tokio::spawn(work(others.clone(), "first"));
        let full = |lab: &mut Lab, place| fill(lab, at_leader(place));
        let mended = |lab: &mut Lab, place| empty(lab, at_leader(place));
        trial
            .stays("the leader's state disk is full", full, mended)
            .await?;
        working.abort();
        let now = leader(trial.lab.appliances()).await?;
        ensure!(now != leads, "the leader had room all the time");

        let working = tokio::spawn(work(others, "second"));
        trial
            .moves("its host's state disk is full", fill, empty)
            .await?;
        working.abort();
        Ok(())
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_of_a_host_that_the_others_do_not_reach() -> Result<()> {
    let name = "failover_of_a_host_that_the_others_do_not_reach";
    lab_test_within(name, secs(3600), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        let mend = |lab: &mut Lab, _: Place| lab.network().map(Network::mend);
        let off = |lab: &mut Lab, place: Place| {
            lab.network()?.cut_off(place.cable);
            Ok(())
        };
        trial.moves("its host is cut off", off, mend).await?;
        let mute = |lab: &mut Lab, place: Place| {
            lab.network()?.lose_what_comes_from(place.cable);
            Ok(())
        };
        trial.moves("its host is not heard", mute, mend).await?;
        let deaf = |lab: &mut Lab, place: Place| {
            lab.network()?.lose_what_goes_to(place.cable);
            Ok(())
        };
        trial.moves("its host hears nobody", deaf, mend).await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_of_a_host_that_alone_does_not_reach_the_storage_server() -> Result<()> {
    let name = "failover_of_a_host_that_alone_does_not_reach_the_storage_server";
    lab_test_within(name, secs(3600), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        let mend = |lab: &mut Lab, _: Place| lab.network().map(Network::mend);
        let off = |lab: &mut Lab, place: Place| {
            lab.network()?.cut_off_from_storage(place.cable);
            Ok(())
        };
        let harm = "its host alone does not reach the storage server";
        trial.moves(harm, off, mend).await?;
        trial.snapshot().await?;
        let harm = "the same, with dirty pages";
        trial.moves(harm, off, mend).await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_is_not_for_what_its_host_gets_over() -> Result<()> {
    let name = "failover_is_not_for_what_its_host_gets_over";
    lab_test_within(name, secs(3600), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        let hostd = |lab: &mut Lab, place: Place| freeze(lab, place, "hostd daemon", true);
        // Init sees to it.
        trial
            .stays("the daemon stands still", hostd, nothing)
            .await?;
        let vm = |still| move |lab: &mut Lab, place: Place| freeze(lab, place, "hostd vmm", still);
        trial
            .stays("its process stands still", vm(true), vm(false))
            .await?;
        let both = |lab: &mut Lab, place: Place| {
            vm(true)(lab, place)?;
            hostd(lab, place)
        };
        trial.stays("both stand still", both, vm(false)).await?;
        let off = |lab: &mut Lab, _: Place| lab.nfs_server()?.cut_power();
        let on = |lab: &mut Lab, _: Place| lab.nfs_server()?.switch_on();
        trial.stays("its server is away", off, on).await?;
        let jump = |days: i64| {
            move |lab: &mut Lab, place: Place| place.of(lab)?.agent()?.jump(days * 86400)
        };
        trial
            .stays("the time of day jumps", jump(2), jump(-4))
            .await
    })
}

/// One after the other, in a cluster of three: how long it takes until the guest's kernel is started elsewhere.
#[test]
#[ignore = "on request: `make testbed ONLY=figures_of_power_cuts`"]
fn figures_of_power_cuts() -> Result<()> {
    const CUTS: usize = 10;
    lab_test_within("figures_of_power_cuts", secs(2400), async |lab| {
        let mut trial = Trial::begin(lab).await?;
        println!("{RAFT_ARGUMENTS}, and a lease of ten elections");
        let mut times = Vec::new();
        while times.len() < CUTS {
            let (home, before, api) = trial.home().await?;
            home.of(trial.lab)?.machine.cut_power()?;
            let cut = Instant::now();
            let elsewhere = eventually("it runs elsewhere", secs(600), async || {
                let now = api.vm_get(trial.vm).await?;
                let runs = now.host != before.host && now.phase == VmPhase::Running;
                ensure!(runs, "{now:?}");
                Ok(Some(()))
            });
            elsewhere.await?;
            times.push(cut.elapsed());
            println!("cut {}: {:.1?}", times.len(), cut.elapsed());
            home.of(trial.lab)?.switch_on()?;
            trial.well().await?;
        }
        times.sort();
        let (median, longest) = (times.get(CUTS / 2), times.last());
        println!("{CUTS} power cuts: median {median:.1?}, longest {longest:.1?}");
        Ok(())
    })
}
