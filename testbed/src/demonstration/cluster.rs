//! `make run HOSTS=3`: forms a cluster and live-migrates the demo guest, local disk included.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::hosts::{Host, HostPhase};
use serde_json::Value;

use super::{Demo, GUEST};
use crate::console::Facts;
use crate::expect::{eventually, secs};
use crate::lab::{BOOT, Lab, healthy};
use crate::machine::Machine;

pub(super) async fn run(demo: &Demo, folder: &Path, hosts: usize, headless: bool) -> Result<()> {
    let mut lab = Lab::in_folder(folder.join("hosts"))?;
    let mut machines = lab.machines(hosts)?;
    let first = machines.first().context("no machine")?;
    let api_address = format!("127.0.0.1:{}", first.port(443)?);
    demo.say(&format!(
        "Booting {hosts} preinstalled hosts in QEMU with {}",
        first.accelerator()
    ));
    form(demo, &mut machines).await?;
    let uplink = eventually("all hosts are up", BOOT, async || {
        let listed: Vec<Host> = demo.query("host ls")?;
        let up = listed.iter().filter(|host| host.phase == HostPhase::Up);
        let nics: Vec<_> = up.filter_map(|host| host.inventory.nics.first()).collect();
        Ok((nics.len() == hosts).then(|| nics[0].name.clone()))
    })
    .await?;
    demo.start_guest(&format!("--uplink {uplink}"))?;

    eventually("another host can take the VM", secs(120), async || {
        let plan: Value = demo.query(&format!("vm migrate {GUEST} --dry-run"))?;
        ensure!(plan["blocker"].is_null(), "{}", plan["blocker"]);
        Ok(Some(()))
    })
    .await?;
    let migrate = format!("vm migrate {GUEST}");
    demo.step("Live-migrating the VM and its disk", &migrate, &[])?;
    demo.step("Listing the VMs", "vm ls", &[])?;
    if !headless {
        demo.stay(&api_address).await?;
    }
    Ok(())
}

/// Sets up the first machine and adds the others to its cluster.
pub(super) async fn form(demo: &Demo, machines: &mut [Machine]) -> Result<()> {
    for (index, machine) in machines.iter_mut().enumerate() {
        let facts = Facts::wait(machine, BOOT, |_| ())?;
        healthy(machine, &facts.fingerprint, BOOT).await?;
        let address = format!("127.0.0.1:{}", machine.port(443)?);
        if index == 0 {
            demo.set_up(&address, &facts)?;
            continue;
        }
        let add = format!(
            "host add {address} --machine-fingerprint {} --setup-token {}",
            facts.fingerprint, facts.setup_token
        );
        demo.step("Adding a host to the cluster", &add, &[])?;
    }
    Ok(())
}
