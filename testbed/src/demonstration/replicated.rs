//! `make run HOSTS=3 STORAGE=replicated`: the hosts' own disks become a pool, and the demo guest
//! survives a power cut of its host.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::failover::HostLoss;
use api::hosts::{Host, Voting};
use api::images::Image;
use api::pools::replicated::DISK_BYTES_MIN;
use api::vms::{Vm, VmPhase};

use super::{Demo, GUEST, cluster, shown};
use crate::console::Facts;
use crate::expect::{eventually, secs};
use crate::lab::{BOOT, Lab, healthy};
use crate::machine::Machine;
use crate::media;

/// The limit for each step. Emulated hosts can exceed the default of `lqx`.
const WITHIN: Duration = secs(900);
/// The number of log lines that a failure prints for each host.
const LOG_TAIL: usize = 60;

pub(super) async fn run(demo: &Demo, folder: &Path, hosts: usize, headless: bool) -> Result<()> {
    let mut lab = Lab::in_folder(folder.join("hosts"))?;
    let mut disks = Vec::new();
    for index in 0..hosts {
        let disk = lab.file(&format!("pool-{index}.raw"));
        media::blank(&disk, DISK_BYTES_MIN)?;
        disks.push(vec![disk]);
    }
    let mut machines = lab.storage_hosts(&disks, 0)?;
    let accelerator = machines.first().context("no machine")?.accelerator();
    demo.say(&format!(
        "Booting {hosts} preinstalled hosts, each with a blank disk, in QEMU with {accelerator}"
    ));
    let mut fingerprints = Vec::new();
    for machine in &mut machines {
        let facts = Facts::wait(machine, BOOT, |_| ())?;
        healthy(machine, &facts.fingerprint, BOOT).await?;
        fingerprints.push(facts.fingerprint);
    }
    // The other hosts adopt the certificate of the first.
    let fingerprint = fingerprints.first().context("no machine")?;
    let outcome = show(demo, &lab, &mut machines, fingerprint).await;
    if outcome.is_err() {
        diagnose(demo, lab.folder());
    }
    let (lost, address) = outcome?;
    if !headless {
        demo.say("Powering the host on again; the pool rebuilds its third copy");
        machines[lost].switch_on()?;
        demo.stay(&address).await?;
    }
    Ok(())
}

/// Returns the index of the machine that is off, and the API address of another one.
async fn show(
    demo: &Demo,
    lab: &Lab,
    machines: &mut [Machine],
    fingerprint: &str,
) -> Result<(usize, String)> {
    let (booted, count) = (Instant::now(), machines.len());
    cluster::form(demo, machines).await?;
    let home = protect_guest(demo, count).await?;
    demo.say(&format!(
        "From {count} booted hosts to a protected VM: {} s",
        booted.elapsed().as_secs()
    ));
    wait_for_guest(demo, "LQX-GUEST-READY boots=1 .*")?;
    demo.step("Showing the pool", "pool show fast", &[])?;

    let has = |mac: String| home.inventory.nics.iter().any(|nic| nic.mac == mac);
    let mut cables = lab.network()?.cables().iter();
    let lost = cables.position(|cable| has(cable.mac()));
    let lost = lost.context("no machine has the MAC address of the VM's host")?;
    let address = format!("127.0.0.1:{}", machines[(lost + 1) % count].port(443)?);
    let login = format!("login {address} --fingerprint {fingerprint}");
    demo.step("Logging in to another host", &login, &[])?;

    demo.say(&format!("Cutting the power of host {}", home.name));
    machines[lost].cut_power()?;
    let cut = Instant::now();
    poll("the VM runs on another host", || {
        let vm = guest(demo)?;
        let has_moved = vm.host != home.id && vm.phase == VmPhase::Running;
        ensure!(has_moved, "{:?}, {:?}", vm.phase, vm.condition);
        Ok(())
    })
    .await?;
    demo.say(&format!(
        "The VM runs on another host after {} s",
        cut.elapsed().as_secs()
    ));
    // The guest counts its boots in a file on its disk.
    wait_for_guest(demo, "LQX-GUEST-READY boots=[2-9] .*")?;
    demo.say(&format!(
        "The guest is back with its data, {} s after the power cut",
        cut.elapsed().as_secs()
    ));
    demo.step("Listing the VMs", "vm ls", &[])?;
    demo.step("Showing the pool", "pool show fast", &[])?;
    Ok((lost, address))
}

/// Creates the pool and the VM. Returns the VM's host once the VM would survive its loss.
async fn protect_guest(demo: &Demo, count: usize) -> Result<Host> {
    let hosts = poll("all hosts are up, and three vote", || {
        let hosts: Vec<Host> = demo.query("host ls")?;
        let votes = |host: &&Host| matches!(host.voting, Some(Voting::Leads | Voting::Votes));
        let reported = hosts.iter().filter(|host| !host.inventory.nics.is_empty());
        ensure!(reported.count() == count && hosts.iter().filter(votes).count() >= 3);
        Ok(hosts)
    })
    .await?;
    demo.upload_guest()?;
    let timeout = format!("--timeout {}", WITHIN.as_secs());
    let create = format!("pool create fast --replicated --all-blank-disks --yes {timeout}");
    demo.step("Creating the pool", &create, &[])?;

    // On the host that has the images, the VM starts without waiting for copies.
    let images: Vec<Image> = demo.query("image ls")?;
    let home = images.first().context("no image")?.host;
    let home = hosts.into_iter().find(|host| host.id == home);
    let home = home.context("the images are on an unknown host")?;
    let create = format!(
        "vm create {GUEST} --memory 256M --kernel kernel --initrd initrd --disk-size 64M \
         --pool fast --host {} --start {timeout} --cmdline",
        home.name
    );
    let cmdline = "console=ttyS0 quiet no_timer_check";
    demo.step("Creating a VM", &create, &[cmdline])?;
    let simulate = format!("simulate host-loss {}", home.name);
    poll("the VM is protected", || {
        let loss: HostLoss = demo.query(&simulate)?;
        let restarts = loss.vms.iter().any(|vm| vm.on.is_some());
        ensure!(loss.decides && restarts, "{loss:?}");
        Ok(())
    })
    .await?;
    demo.step("Checking that the VM is protected", &simulate, &[])?;
    Ok(home)
}

fn guest(demo: &Demo) -> Result<Vm> {
    let mut vms: Vec<Vm> = demo.query("vm ls")?;
    vms.pop().context("no VM")
}

fn wait_for_guest(demo: &Demo, marker: &str) -> Result<()> {
    let console = format!("vm console {GUEST} --timeout {} --for", WITHIN.as_secs());
    demo.step("Waiting for the guest", &console, &[marker])
}

/// Retries slowly, because each `lqx` command costs an emulated host a TLS handshake.
async fn poll<T>(what: &str, ask: impl Fn() -> Result<T>) -> Result<T> {
    eventually(what, WITHIN, async || {
        let answer = ask();
        if answer.is_err() {
            tokio::time::sleep(secs(2)).await;
        }
        answer.map(Some)
    })
    .await
}

/// Prints the pool, the alerts and the end of each host's log, and saves them in `folder`.
fn diagnose(demo: &Demo, folder: &Path) {
    let hosts: Vec<Host> = demo.query("host ls").unwrap_or_default();
    let logs = hosts.iter().map(|host| format!("host logs {}", host.name));
    let general = ["pool show fast".to_owned(), "alerts".to_owned()];
    for words in general.into_iter().chain(logs) {
        let bytes = match demo.command(&words).output() {
            Ok(output) => [output.stdout, output.stderr].concat(),
            Err(error) => error.to_string().into_bytes(),
        };
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL)..];
        println!("--- lqx {words}\n{}", tail.join("\n"));
        let file = folder.join(format!("{}.log", words.replace(' ', "-")));
        if let Err(error) = fs::write(&file, &bytes) {
            println!("could not write {}: {error}", shown(&file));
        }
    }
    println!("--- logs are in {}", shown(folder));
}
