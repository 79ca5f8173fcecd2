//! Several appliances are one cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::FaultCode;
use api::affinity::Affinity;
use api::client::{Client, ClientError};
use api::endpoints::{self, Accepted};
use api::hosts::{Host, HostPhase, HostRename, MaintenanceSet};
use api::ids::VmId;
use api::joining::JoinTokenCreate;
use api::migration::EvacuationMethod;
use api::names::Name;
use api::networks::{NetworkCreate, NetworkKind};
use api::placement::{ClusterAddressSet, Placement, PlacementSet};
use api::recovery::{BackupCreate, Recovery, RestoreHead};
use api::units::Mib;
use api::users::{Secret, SessionCreate};
use api::vms::{BootSpec, Vm, VmCreate, VmPhase};
use api::volumes::{Volume, VolumeCreate};
use serde_json::{from_value, json};
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::dist;
use testbed::cluster::{all_up, three_in_one, three_of, upload_guest};
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration_in_pool, start, start_in_time};
use testbed::lab::{
    ADMIN, Appliance, BOOT, INITRD, KERNEL, NETWORK, SUBNET, lab_test, lab_test_within,
};
use testbed::machine::{Boot, MachineConfig};
use testbed::network::{BOOT_SCRIPT, SHARED, WEB};
use testbed::verifier::{self, Journal, Verifier};
use testbed::web::{Page, Web};
use testbed::{media, nfs};

/// A bad network: how late a frame comes, and of how many one is lost.
const DELAY: Duration = Duration::from_millis(50);
const LOST_OF: u32 = 50;
/// Made over it.
const WRITES: usize = 20;

/// Three appliances become a cluster. A VM that is made through one runs on another and is reached through the third. When the
/// leader's power is cut the others go on, and one of them starts the VM that it had on a shared pool. When it is back it knows
/// what it has missed.
#[test]
fn cluster_outlives_its_leader() -> Result<()> {
    lab_test_within("cluster_outlives_its_leader", secs(1800), async |lab| {
        let began = Instant::now();
        lab.nfs_server()?;
        three_in_one(lab).await?;
        println!("three appliances are one after {:.0?}", began.elapsed());
        let shared = lab.network()?.shared();
        let [leader, other, home] = lab.appliances() else {
            bail!("not three appliances");
        };
        let log = other.agent()?.kernel_log()?;
        ensure!(
            log.contains("restarting hostd at its request") && !log.contains("hostd died"),
            "joining must not look like a crash:\n{log}"
        );
        let fingerprint = leader.access.fingerprint.parse()?;
        let address = Some(SHARED);
        let set = ClusterAddressSet { address };
        leader.api.address_set(&set).await?;
        let answers = async || {
            eventually(
                "somebody answers at the cluster's address",
                secs(60),
                async || {
                    let at_any = Client::https(&shared, fingerprint)?;
                    Ok(Some(at_any.health_get().await?))
                },
            )
            .await
        };
        answers().await?;
        let home = home.api.system_get().await?;
        have_a_host_each(&leader.api).await?;
        let place: Name = "renamed".parse()?;
        let to = HostRename {
            name: place.clone(),
        };
        let id = home.host.context("it is no host")?;
        other.api.host_rename(id, &to).await?;
        verifier::upload(leader, &place).await?;
        let mut web = verifier::vm("web")?;
        web.host = Some(place.as_str().parse()?);
        let vm = start(&leader.api, &web).await?;
        ensure!(Some(vm.host) == home.host, "it runs on {}", vm.host);
        let mut guest = Verifier::open(&other.api, "web").await?;
        let leads = leader.api.system_get().await?.hostname;
        let leads = leads.context("the leader has no name")?;
        let (writer, mut journal) = start_writer(&other.api, &leads, false).await?;
        println!("two guests are up after {:.0?}", began.elapsed());

        leader.machine.cut_power()?;
        let cut = Instant::now();
        let made = agree(&other.api, "after-the-cut", &place).await?;
        println!(
            "writes go on {:.1?} after the leader's power was cut",
            cut.elapsed()
        );
        other.api.task_wait(made.task, secs(60)).await?;
        answers().await?;
        println!(
            "the cluster's address answers again {:.1?} after that",
            cut.elapsed()
        );
        guest.verify().await?;
        let now = other.api.vm_get(vm.id).await?;
        ensure!(
            now.phase == VmPhase::Running && now.generation == vm.generation,
            "{now:?}"
        );
        has_failed_over(&other.api, &writer, &mut journal).await?;
        println!(
            "the leader's guest is up elsewhere {:.0?} after that",
            cut.elapsed()
        );

        leader.switch_on()?;
        leader.ready(BOOT).await?;
        knows(leader, &made).await?;
        all_up(leader).await?;
        let mut guest = Verifier::open(&other.api, "writer").await?;
        journal.verify(&mut guest).await?;
        println!("it is back and has caught up after {:.0?}", began.elapsed());

        let renewed = other.api.authority_renew().await?;
        for appliance in lab.appliances() {
            let shown = || appliance.machine.serial().screen();
            let (first, _) = renewed.fingerprint.split_at(32);
            eventually(
                "its console shows the new fingerprint",
                secs(60),
                async || {
                    ensure!(
                        shown().contains(first),
                        "{first} is not on it:\n{}",
                        shown()
                    );
                    Ok(Some(()))
                },
            )
            .await?;
        }
        eventually(
            "who trusts the old key is warned at the cluster's address",
            secs(60),
            async || {
                let old = Client::https(&shared, fingerprint)?.health_get().await;
                ensure!(
                    matches!(old, Err(ClientError::Fingerprint { .. })),
                    "{old:?}"
                );
                Ok(Some(()))
            },
        )
        .await
    })
}

/// VMs that are to be apart are, though the host that takes the requests would have all of them.
async fn have_a_host_each(api: &Client) -> Result<()> {
    let placement = Placement::Pack;
    api.placement_set(&PlacementSet { placement }).await?;
    let mut hosts = BTreeSet::new();
    for number in 0..3 {
        let boot = BootSpec::Firmware {
            order: Vec::new(),
            secure_boot: false,
        };
        let vm = VmCreate {
            affinity: Affinity {
                apart: Some("db".parse()?),
                ..Affinity::default()
            },
            ..VmCreate::new(format!("db-{number}").parse()?, Mib(64), boot)
        };
        hosts.insert(api.vm_create(&vm).await?.host);
    }
    ensure!(hosts.len() == 3, "only {hosts:?}");
    Ok(())
}

/// Starts a VM on this host whose guest keeps a journal on NFS.
async fn start_writer(api: &Client, host: &Name, with_nic: bool) -> Result<(Vm, Journal)> {
    nfs::make_pool(api, "nas").await?;
    let volume = from_value(json!({"name": "journal", "size": 8, "pool": "nas"}))?;
    api.task_wait(api.volume_create(&volume).await?.task, BOOT)
        .await?;
    let mut writer = verifier::vm("writer")?;
    writer.disks = from_value(json!([{"volume": "journal"}]))?;
    if with_nic {
        writer.nics = from_value(json!([{"network": NETWORK}]))?;
    }
    writer.host = Some(host.as_str().parse()?);
    let vm = api.vm_create(&writer).await?;
    start_in_time(api, vm.id).await?;
    let (mut guest, mut journal) = (Verifier::open(api, "writer").await?, Journal::on_disk(0));
    journal.resume(&mut guest).await?;
    while journal.synced() < 10 {
        journal.advances(&mut guest).await?;
    }
    Ok((vm, journal))
}

/// Another host starts the VM, whose guest finds every synced record.
async fn has_failed_over(api: &Client, writer: &Vm, journal: &mut Journal) -> Result<()> {
    let now = eventually("another host runs it", secs(300), async || {
        let now = api.vm_get(writer.id).await?;
        let elsewhere = now.host != writer.host && now.phase == VmPhase::Running;
        ensure!(elsewhere, "{now:?}");
        Ok(Some(now))
    })
    .await?;
    let from = now.failover.map(|failover| failover.from);
    ensure!(from == Some(writer.host), "{from:?}");
    let mut guest = Verifier::open(api, "writer").await?;
    journal.resume(&mut guest).await
}

/// A VM on an isolated network cannot migrate live, so maintenance suspends it and resumes it on
/// another host. `migration.rs` tests live evacuation.
#[test]
#[ignore = "on request: `make testbed ONLY=cluster_`"]
fn cluster_vms_leave_their_host_before_its_maintenance() -> Result<()> {
    let name = "cluster_vms_leave_their_host_before_its_maintenance";
    lab_test_within(name, secs(1800), async |lab| {
        lab.nfs_server()?;
        three_in_one(lab).await?;
        let [leader, other, home] = lab.appliances() else {
            bail!("not three appliances");
        };
        let api = leader.api.clone();
        let keeps_images = other.api.system_get().await?.hostname;
        verifier::upload(leader, &keeps_images.context("it has no name")?).await?;
        let place = home.api.system_get().await?.hostname;
        let network = NetworkCreate {
            name: NETWORK.parse()?,
            kind: NetworkKind::Isolated {
                subnet: SUBNET.to_owned(),
                dhcp: true,
            },
            options: api::networks::NetworkOptions::default(),
        };
        let created = api.network_create(&network).await?;
        api.task_wait(created.task, secs(60)).await?;
        let place = place.context("the host has no name")?;
        let (writer, mut journal) = start_writer(&api, &place, true).await?;
        eventually("the plan is to suspend the VM", secs(120), async || {
            let plan = api.host_evacuation_plan(writer.host).await?;
            let methods = plan.vms.iter().map(|vm| vm.method);
            ensure!(methods.eq([EvacuationMethod::Suspend]), "{plan:?}");
            Ok(Some(()))
        })
        .await?;
        let on = MaintenanceSet { on: true };
        api.host_maintenance_set(writer.host, &on).await?;
        let began = Instant::now();
        eventually("it has left", secs(300), async || {
            let vm = api.vm_get(writer.id).await?;
            let elsewhere = vm.host != writer.host && vm.phase == VmPhase::Running;
            ensure!(elsewhere, "{vm:?}");
            Ok(Some(()))
        })
        .await?;
        println!("it left within {:.0?}", began.elapsed());
        let mut guest = Verifier::open(&api, "writer").await?;
        journal.verify(&mut guest).await
    })
}

/// A leader that does not hear the others any more decides nothing. They go on without it, and then it has what they have.
#[test]
#[ignore = "on request: `make testbed ONLY=cluster_`"]
fn cluster_goes_on_without_a_leader_that_is_cut_off() -> Result<()> {
    let name = "cluster_goes_on_without_a_leader_that_is_cut_off";
    lab_test(name, async |lab| {
        let number = three_in_one(lab).await?;
        lab.network()?.cut_off(number);
        let cut = Instant::now();
        let [leader, other, _] = lab.appliances() else {
            bail!("not three appliances");
        };
        let place = other.api.system_get().await?.hostname;
        let place = place.context("it has no name")?;
        let made = agree(&other.api, "agreed", &place).await?;
        println!("writes go on {:.1?} after the cut", cut.elapsed());
        let alone = leader.api.volume_create(&volume("alone", &place)?).await;
        ensure!(alone.is_err(), "it decided alone: {alone:?}");

        lab.network()?.mend();
        for appliance in lab.appliances() {
            knows(appliance, &made).await?;
            all_up(appliance).await?;
        }
        Ok(())
    })
}

/// The leader's machine stands and goes on; then the way between all of them is slow and loses frames; then all are switched off and on at once. What was
/// agreed on is there each time, and the next write is agreed on.
#[test]
#[ignore = "on request: `make testbed ONLY=cluster_`"]
fn cluster_bears_a_frozen_leader_a_bad_network_and_a_power_cut_of_all() -> Result<()> {
    let name = "cluster_bears_a_frozen_leader_a_bad_network_and_a_power_cut_of_all";
    lab_test_within(name, secs(1800), async |lab| {
        three_in_one(lab).await?;
        let [leader, other, _] = lab.appliances() else {
            bail!("not three appliances");
        };
        let place = other.api.system_get().await?.hostname;
        let place = place.context("it has no name")?;
        leader.machine.qmp().call("stop", json!({}))?;
        let since = Instant::now();
        let frozen = agree(&other.api, "while-it-stands", &place).await?;
        println!(
            "writes go on {:.1?} after the leader stands",
            since.elapsed()
        );
        leader.machine.qmp().call("cont", json!({}))?;
        knows(leader, &frozen).await?;

        lab.network()?.slow_down(DELAY, LOST_OF);
        let [one, other, _] = lab.appliances() else {
            bail!("not three appliances");
        };
        let mut slowest = Duration::ZERO;
        for number in 0..WRITES {
            let since = Instant::now();
            agree(&other.api, &format!("slow-{number}"), &place).await?;
            slowest = slowest.max(since.elapsed());
        }
        println!("{WRITES} writes over a bad network, the slowest after {slowest:.1?}");
        let last = agree(&one.api, "slow-last", &place).await?;
        lab.network()?.mend();

        for appliance in lab.appliances() {
            appliance.machine.cut_power()?;
        }
        let cut = Instant::now();
        for appliance in lab.appliances() {
            appliance.switch_on()?;
        }
        for appliance in lab.appliances() {
            appliance.ready(BOOT).await?;
            knows(appliance, &frozen).await?;
            knows(appliance, &last).await?;
            all_up(appliance).await?;
        }
        println!("all are back {:.0?} after they lost power", cut.elapsed());
        let [one, ..] = lab.appliances() else {
            bail!("no appliance");
        };
        agree(&one.api, "after-all", &place).await.map(drop)
    })
}

fn volume(name: &str, host: &Name) -> Result<VolumeCreate> {
    let mut request = VolumeCreate::empty(name.parse()?, Mib(1));
    request.host = Some(host.as_str().parse()?);
    request.local = true;
    Ok(request)
}

/// Has a volume agreed on, as soon as that can be. Asked again under one key, it is made once.
async fn agree(api: &Client, name: &str, host: &Name) -> Result<Accepted<Volume>> {
    let request = volume(name, host)?;
    eventually("a write is agreed on", secs(120), async || {
        let endpoint = &endpoints::volume_create;
        let made = api.call_with_key(endpoint, &[], &[], &request, Some(name));
        Ok(Some(made.await?))
    })
    .await
}

/// Waits until a host has what was agreed on.
async fn knows(appliance: &Appliance, made: &Accepted<Volume>) -> Result<()> {
    eventually("it has caught up", secs(120), async || {
        Ok(Some(appliance.api.volume_get(made.object.id).await?))
    })
    .await
    .map(drop)
}

/// Signs in anew: who was signed in where is gone with an old cluster.
async fn sign_in(appliance: &Appliance) -> Result<Client> {
    let who = session(appliance)?;
    eventually("an administrator signs in", BOOT, async || {
        let stranger = appliance.stranger(None)?;
        let session = stranger.session_create(&who).await?;
        Ok(Some(stranger.with_token(session.secret)))
    })
    .await
}

fn session(appliance: &Appliance) -> Result<SessionCreate> {
    Ok(SessionCreate {
        name: ADMIN.parse()?,
        password: Secret(appliance.access.password.clone()),
    })
}

/// Starts a VM as soon as it can be, and reads what its guest had left on its disk.
async fn left_on_disk(api: &Client, vm: VmId) -> Result<String> {
    start_in_time(api, vm).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    console.ready(secs(240)).await?;
    console.run("cat /data/note", secs(60)).await
}

/// Three machines that know nobody are switched on at once. How long until they are a cluster in which a VM runs, and how long one alone takes until its
/// API is there.
#[test]
#[ignore = "on request: `make testbed ONLY=figures_of_blank_machines`"]
fn figures_of_blank_machines() -> Result<()> {
    let name = "figures_of_blank_machines";
    lab_test_within(name, secs(1800), async |lab| {
        let began = Instant::now();
        let mut machine = lab.machines(1)?.pop().context("no machine")?;
        let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
        let at = format!("127.0.0.1:{}", machine.port(443)?);
        let api = Client::https(&at, facts.fingerprint.parse()?)?;
        eventually("its API is ready", BOOT, async || {
            Ok(api.health_get().await?.ready.then_some(()))
        })
        .await?;
        let alone = began.elapsed();
        println!("one machine alone has its API after {alone:.1?}");
        machine.cut_power()?;
        drop(machine);

        let began = Instant::now();
        three_in_one(lab).await?;
        println!("three vote after {:.1?}", began.elapsed());
        let boot = BootSpec::Firmware {
            order: Vec::new(),
            secure_boot: false,
        };
        let vm = VmCreate::new("first".parse()?, Mib(64), boot);
        let [leader, ..] = lab.appliances() else {
            bail!("no appliance");
        };
        start(&leader.api, &vm).await?;
        let all = began.elapsed();
        let times = all.as_secs_f64() / alone.as_secs_f64();
        println!("and have a VM that runs after {all:.1?}: {times:.1} times as long");
        Ok(())
    })
}

/// Two of three hosts are lost for good, and the third goes on alone. Then that is lost, too, and a new machine begins with a backup. What
/// a guest had on its disk in a pool is there each time.
#[test]
#[ignore = "on request: `make testbed ONLY=cluster_`"]
fn cluster_begins_anew_on_the_last_host_and_then_from_a_backup() -> Result<()> {
    let name = "cluster_begins_anew_on_the_last_host_and_then_from_a_backup";
    lab_test_within(name, secs(1800), async |lab| {
        lab.nfs_server()?;
        let mut machines = lab.machines(4)?;
        let mut spare = machines.pop().context("no machine")?;
        three_of(lab, machines).await?;
        let [last, home, third] = lab.appliances() else {
            bail!("not three appliances");
        };
        let api = last.api.clone();
        let mut names = Vec::new();
        for appliance in [&*last, &*home, &*third] {
            let system = appliance.api.system_get().await?;
            names.push(system.hostname.context("it has no name")?);
        }
        upload_guest(last, &names[0]).await?;
        nfs::make_pool(&api, "nas").await?;
        let mut web = demonstration_in_pool(&api, "web", Some("nas")).await?;
        web.nics.clear();
        web.host = Some(names[1].as_str().parse()?);
        let vm = api.vm_create(&web).await?.id;
        start_in_time(&api, vm).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(240)).await?;
        let write = "echo kept >/data/note && sync";
        console.run(write, secs(60)).await?;
        let passphrase = Secret("a phrase nobody guesses".to_owned());
        let wish = BackupCreate {
            passphrase: passphrase.clone(),
        };
        let mut coming = api.backup_create(&wish).await?;
        let mut backup = Vec::new();
        while let Some(bytes) = coming.next().await? {
            backup.extend(bytes);
        }

        home.machine.cut_power()?;
        third.machine.cut_power()?;
        let recovery = Recovery {
            give_up: names.split_off(1),
            admin: Some(session(last)?),
            code: None,
        };
        let founded = last.stranger(None)?.system_recover(&recovery).await?;
        println!("the last host goes on without {:?}", founded.lost);
        let api = sign_in(last).await?;
        last.ready(BOOT).await?;
        let down = api.vm_get(vm).await?.condition;
        ensure!(
            down.as_ref()
                .is_some_and(|it| it.code == FaultCode::HostRemoved),
            "{down:?}"
        );
        let note = left_on_disk(&api, vm).await?;
        ensure!(note == "kept", "{note:?}");
        last.machine.cut_power()?;

        let facts = Facts::wait(&mut spare, BOOT, |_| ())?;
        let mut new = Appliance::known(spare, last.access.clone())?;
        let head = RestoreHead {
            passphrase,
            setup_token: Some(Secret(facts.setup_token)),
        };
        let stranger = new.stranger(Some(&facts.fingerprint))?;
        let founded = stranger.system_restore(&head, &backup).await?;
        println!("a new machine goes on without {:?}", founded.lost);
        new.api = sign_in(&new).await?;
        new.ready(BOOT).await?;
        // The images that it booted from were on the old hosts only.
        let deleted = new
            .api
            .call(&endpoints::vm_delete, &[&vm], &[("purge", 1)], &())
            .await?;
        new.api.task_wait(deleted.task, secs(60)).await?;
        for image in [KERNEL, INITRD] {
            let deleted = new
                .api
                .call(&endpoints::image_delete, &[&image], &[("purge", 1)], &())
                .await?;
            new.api.task_wait(deleted.task, secs(60)).await?;
        }
        let place = new.api.system_get().await?.hostname;
        upload_guest(&new, &place.context("it has no name")?).await?;
        let vm = new.api.vm_create(&VmCreate { host: None, ..web }).await?.id;
        let note = left_on_disk(&new.api, vm).await?;
        ensure!(note == "kept", "{note:?}");
        lab.keep(new)?;
        Ok(())
    })
}

/// A machine with nothing on its disk loads the installer over the network, finds its seed there, installs, restarts and is a member.
#[test]
#[ignore = "on request: `make testbed ONLY=cluster_`"]
fn cluster_of_a_blank_machine_that_boots_from_the_network() -> Result<()> {
    let name = "cluster_of_a_blank_machine_that_boots_from_the_network";
    lab_test_within(name, secs(1800), async |lab| {
        let seed = lab.file("seed.toml");
        let published = |name: &str| dist(&format!("pxe/{name}")).map(Page::File);
        let start = format!(
            "#!ipxe\nset lqx-args {KERNEL_ARGUMENTS} lqx.seed=http://{WEB}/seed.toml\nset lqx-url http://{WEB}/\nchain boot.ipxe\n"
        );
        let web = Web::serve(vec![
            (BOOT_SCRIPT, Page::Bytes(start.into())),
            ("/seed.toml", Page::File(seed.clone())),
            ("/boot.ipxe", published("boot.ipxe")?),
            ("/vmlinuz", published("vmlinuz")?),
            ("/initrd", published("initrd")?),
            ("/limiquantix.efi", published("limiquantix.efi")?),
        ])?;
        lab.publish(&web);
        let mut machines = lab.machines(2)?;
        // Its place is for the one that has nothing yet.
        drop(machines.pop());
        let founder = Appliance::enrol(machines.pop().context("no machine")?, BOOT).await?;
        let api = founder.api.clone();
        let access = founder.access.clone();
        lab.keep(founder)?;
        let let_in = api.join_token_create(&JoinTokenCreate::default()).await?;
        let (fingerprint, token) = (let_in.fingerprint, let_in.secret.0);
        std::fs::write(
            seed,
            format!(
                "[install]\ndisk = \"lab-disk-0\"\nhostname = \"blank\"\n[join]\nfingerprint = \"{fingerprint}\"\ntoken = \"{token}\"\n"
            ),
        )?;

        let began = Instant::now();
        let disk = lab.file("blank.raw");
        media::blank(&disk, 8 << 30)?;
        let mut config = MachineConfig::new("blank", Boot::Firmware).disk(&disk);
        config.cable = lab.network()?.cables().get(1).cloned();
        config.boots_from_network = true;
        // So that it would have the next VM.
        (config.memory_mib, config.numa_nodes) = (3072, 3);
        let blank = lab.keep(Appliance::known(config.start(lab.folder())?, access)?)?;
        eventually("it is a member", secs(1200), async || {
            let hosts = api.host_list().await?.items;
            let up = |host: &Host| host.name.as_str() == "blank" && host.phase == HostPhase::Up;
            ensure!(hosts.iter().any(up), "{hosts:?}");
            Ok(Some(()))
        })
        .await?;
        blank.ready(BOOT).await?;
        println!("a blank machine is a member after {:.0?}", began.elapsed());

        let blank = eventually("its NUMA nodes are known", secs(60), async || {
            let host = api.host_get("blank").await?;
            Ok((host.numa.len() == 3).then_some(host))
        })
        .await?;
        for (name, memory, fits) in [("small", 256, true), ("wide", 1200, false)] {
            let boot = BootSpec::Firmware {
                order: Vec::new(),
                secure_boot: false,
            };
            let vm = VmCreate::new(name.parse()?, Mib(memory), boot);
            let vm = api.vm_create(&vm).await?;
            ensure!((vm.host == blank.id) == fits, "{vm:?}");
        }
        Ok(())
    })
}
