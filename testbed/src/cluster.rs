//! Appliances that are one cluster.

use anyhow::{Context, Result, bail, ensure};
use api::client::Client;
use api::hosts::{Host, HostApproval, HostPhase, Voting};
use api::images::ImageKind;
use api::joining::{Invitation, JoinTokenCreate};
use api::names::Name;

use crate::artifacts::dist;
use crate::expect::{eventually, secs};
use crate::lab::{Appliance, BOOT, INITRD, KERNEL, Lab};
use crate::machine::Machine;

/// Three appliances in one cluster, the leader first, once all of them vote: one came by a token, one was joined by hand and approved. Gives the leader's number in the lab's network.
pub async fn three_in_one(lab: &mut Lab) -> Result<usize> {
    let machines = lab.machines(3)?;
    three_of(lab, machines).await
}

/// The same of three machines that boot.
pub async fn three_of(lab: &mut Lab, machines: Vec<Machine>) -> Result<usize> {
    let mut machines = machines.into_iter();
    let founder = Appliance::enrol(machines.next().context("no machine")?, BOOT).await?;
    let to = invite(&founder.api).await?;
    let address = to.address.clone().context("no cluster address")?;
    let access = founder.access.clone();
    let api = founder.api.clone();
    lab.keep(founder)?;
    let second = machines.next().context("one machine alone")?;
    lab.keep(Appliance::join(second, &to, access.clone()).await?)?;
    for machine in machines {
        let joins = Appliance::join_by_hand(machine, &address, access.clone());
        approve(&api, lab.keep(joins.await?)?).await?;
    }
    for appliance in lab.appliances().iter() {
        appliance.ready(BOOT).await?;
        all_up(appliance).await?;
        all_vote(appliance).await?;
    }
    let leader = leader(lab.appliances()).await?;
    lab.appliances().rotate_left(leader);
    Ok(leader)
}

/// Joins booting machines into one cluster by token. Returns their hosts in the same order.
pub async fn form(lab: &mut Lab, machines: Vec<Machine>) -> Result<Vec<Host>> {
    let mut machines = machines.into_iter();
    let founder = Appliance::enrol(machines.next().context("no machine")?, BOOT).await?;
    lab.keep(founder)?;
    grow(lab, machines.collect()).await
}

/// Joins booting machines to the cluster of the lab's last appliance. Returns all of its hosts.
pub async fn grow(lab: &mut Lab, machines: Vec<Machine>) -> Result<Vec<Host>> {
    let member = lab.appliance()?;
    let (api, access) = (member.api.clone(), member.access.clone());
    for machine in machines {
        lab.keep(Appliance::join(machine, &invite(&api).await?, access.clone()).await?)?;
    }
    let mut hosts = Vec::new();
    for appliance in lab.appliances() {
        appliance.ready(BOOT).await?;
        let up = eventually("the host is up", BOOT, async || {
            let id = appliance.api.system_get().await?.host;
            let host = api.host_get(id.context("no host ID")?).await?;
            let has_reported = !host.inventory.nics.is_empty();
            Ok((host.phase == HostPhase::Up && has_reported).then_some(host))
        });
        hosts.push(up.await?);
    }
    if hosts.len() == 3 {
        all_vote(lab.appliance()?).await?;
    }
    Ok(hosts)
}

async fn invite(api: &Client) -> Result<Invitation> {
    let token = api.join_token_create(&JoinTokenCreate::default()).await?;
    Ok(Invitation {
        address: Some(token.address),
        fingerprint: token.fingerprint,
        token: Some(token.secret),
    })
}

/// Which of them leads.
pub async fn leader(appliances: &[Appliance]) -> Result<usize> {
    for (number, appliance) in appliances.iter().enumerate() {
        let metrics = appliance.api.metrics_get().await?;
        if metrics.contains("\nlqx_cluster_leads 1\n") {
            return Ok(number);
        }
    }
    bail!("nobody leads")
}

/// Uploads what the demonstration guest boots from, for a host to keep.
pub async fn upload_guest(through: &Appliance, host: &Name) -> Result<()> {
    for (name, kind, file) in [
        (KERNEL, ImageKind::Kernel, "guest/vmlinuz"),
        (INITRD, ImageKind::Initrd, "guest/initrd"),
    ] {
        through.upload_to(host, name, kind, &dist(file)?).await?;
    }
    Ok(())
}

/// Approves the machine that waits for it, with the code from its console.
async fn approve(api: &Client, joins: &Appliance) -> Result<()> {
    let waits = eventually("a machine waits for approval", secs(120), async || {
        let hosts = api.host_list().await?.items;
        Ok(hosts
            .into_iter()
            .find(|host| host.phase == HostPhase::Pending))
    });
    let waits = waits.await?;
    let code = join_code(&joins.machine).await?;
    api.host_approve(waits.id, &HostApproval { code }).await?;
    Ok(())
}

/// Reads the verification code from the console of a machine that waits for approval.
pub async fn join_code(machine: &Machine) -> Result<String> {
    eventually("its console shows the code", secs(60), async || {
        let screen = machine.serial().screen();
        let words = screen.split(|it: char| !it.is_ascii_alphanumeric() && it != '-');
        // A setup token has the same form, and can stand above it.
        let mut words = words.skip_while(|word| *word != "code");
        let code = words.find(|word| word.split('-').map(str::len).eq([4; 4]));
        ensure!(code.is_some(), "no code is on it:\n{screen}");
        Ok(code.map(str::to_owned))
    })
    .await
}

/// Waits until a host sees three that are up.
pub async fn all_up(appliance: &Appliance) -> Result<()> {
    hosts_up(appliance, 3).await
}

/// Waits until a host sees `count` hosts that are up.
pub async fn hosts_up(appliance: &Appliance, count: usize) -> Result<()> {
    eventually(&format!("{count} hosts are up"), BOOT, async || {
        let hosts = appliance.api.host_list().await?.items;
        let up = hosts.iter().filter(|host| host.phase == HostPhase::Up);
        ensure!(up.count() == count, "{hosts:?}");
        Ok(Some(()))
    })
    .await
}

/// Waits until a host knows that three vote: from then on any one of them may be lost.
pub async fn all_vote(appliance: &Appliance) -> Result<()> {
    eventually("three hosts vote", BOOT, async || {
        let hosts = appliance.api.host_list().await?.items;
        let votes = |host: &&Host| matches!(host.voting, Some(Voting::Leads | Voting::Votes));
        ensure!(hosts.iter().filter(votes).count() == 3, "{hosts:?}");
        Ok(Some(()))
    })
    .await
}
