//! `lqx host list` and `lqx host show`.

use std::time::Duration;

use api::client::Client;
use api::host_network::NicStatus;
use api::hosts::{Host, HostPhase, Voting};
use api::names::Ref;

use crate::failure::Failure;
use crate::output::{Details, Output, cause, word, yes_no};
use crate::size;

/// A host that has just failed still counts as up.
const NIC_WAIT: Duration = Duration::from_secs(3);

pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let hosts = client.host_list().await?.items;
    let headers = [
        "name",
        "state",
        "role",
        "version",
        "cpus",
        "memory",
        "reserved",
        "kvm",
        "maintenance",
        "message",
    ];
    output.list(&hosts, &headers, |host| {
        let message = cause(&host.condition);
        vec![
            host.name.to_string(),
            state(host),
            role(host).to_owned(),
            host.version.clone(),
            host.inventory.cpus.to_string(),
            size::mib(host.inventory.memory),
            size::mib(host.memory_promised),
            yes_no(host.inventory.kvm).to_owned(),
            evacuation(host),
            message,
        ]
    })
}

pub(super) async fn run(client: &Client, host: &Ref, output: Output) -> Result<(), Failure> {
    let host = client.host_get(host).await?;
    let mut details = Details::of(&host.name, host.id);
    details
        .add("State", state(&host))
        .conditions(&host.condition)
        .add("Role", role(&host))
        .add("Version", &host.version)
        .each("Zone", &host.zone)
        .add("Maintenance", evacuation(&host));
    for vm in host.maintenance.iter().flat_map(|mode| &mode.staying) {
        details.add(
            "Remaining VM",
            format!("{}: {}; {}", vm.name, vm.condition.cause, vm.condition.next),
        );
    }
    let mut live = Vec::new();
    if !output.is_json() && matches!(host.phase, HostPhase::Up) {
        if let Ok(Ok(network)) =
            tokio::time::timeout(NIC_WAIT, client.host_network_get(host.id)).await
        {
            live = network.nics;
        } else {
            details.add("NIC details", "unavailable; see `lqx host network show`");
        }
    }
    hardware(&mut details, &host, &live);
    output.object(&host, details)
}

fn hardware(details: &mut Details, host: &Host, live: &[NicStatus]) {
    let inventory = &host.inventory;
    let (reserved, total) = (size::mib(host.memory_promised), size::mib(inventory.memory));
    details
        .add("Model", &inventory.product)
        .add(
            "CPUs",
            format!("{} ({})", inventory.cpus, inventory.cpu_model),
        )
        .add("Memory", format!("{reserved} of {total} reserved"));
    if let Some(tier) = &host.memory_tier {
        details
            .add("Guaranteed", size::mib(tier.guaranteed))
            .each("Memory tier", super::memory_tier::describe(host))
            .conditions(&tier.condition);
    }
    for (number, node) in host.numa.iter().enumerate() {
        let total = size::mib(node.memory);
        let memory = match host.numa_memory_promised.get(number) {
            Some(reserved) => format!("{} of {total} reserved", size::mib(*reserved)),
            None => total,
        };
        details.add(
            &format!("NUMA node {number}"),
            format!("{} CPUs, {memory}", node.cpus),
        );
    }
    for nic in &inventory.nics {
        let link = if nic.carrier { "link up" } else { "no link" };
        let parts = [nic.name.as_str(), &nic.mac, link].into_iter();
        let live = live.iter().find(|it| it.name == nic.name);
        let speed = live.and_then(|it| Some(format!("{} Mbit/s", it.speed_mbps?)));
        let driver = live.and_then(|it| it.driver.as_deref());
        let parts = parts.chain(speed.as_deref()).chain(driver);
        details.joined("NIC", parts.chain(nic.addresses.iter().map(String::as_str)));
    }
    for disk in &inventory.disks {
        details.add(
            "Disk",
            format!(
                "{}, {} {}",
                disk.name,
                size::bytes(disk.size_bytes),
                disk.model
            ),
        );
    }
    details.each("VMware Tools", host.vmware_tools.then_some("supported"));
    for flaw in &host.weaknesses {
        let open = if flaw.open { " (UNMITIGATED)" } else { "" };
        details.add(
            "CPU vulnerability",
            format!("{}{open}: {}", flaw.name, flaw.answer),
        );
    }
    for device in &host.pci {
        let mut text = format!("{}  {}  {}", device.address, device.id, device.kind);
        if let Some(reason) = &device.kept {
            text += &format!("; no passthrough: {reason}");
        }
        details.add("PCI device", text);
    }
}

fn state(host: &Host) -> String {
    match &host.phase {
        HostPhase::Silent => "unreachable".to_owned(),
        other => word(other),
    }
}

fn role(host: &Host) -> &'static str {
    match host.voting {
        Some(Voting::Leads) if host.witness => "witness (leader)",
        Some(Voting::Learns) if host.witness => "witness (learner)",
        _ if host.witness => "witness",
        Some(Voting::Leads) => "leader",
        Some(Voting::Votes) => "voter",
        Some(Voting::Learns) => "learner",
        None => "",
    }
}

fn evacuation(host: &Host) -> String {
    match host.maintenance.as_ref().map(|mode| mode.staying.len()) {
        None => String::new(),
        Some(0) => "evacuated".to_owned(),
        Some(1) => "1 VM remaining".to_owned(),
        Some(count) => format!("{count} VMs remaining"),
    }
}
