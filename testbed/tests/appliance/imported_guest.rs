//! A stock Debian is imported from the vSphere simulator without preparation. It finds its
//! hardware, serves a neighbor, and survives a migration. Its VMware Tools serve as the agent.
//!
//! Booting takes long, so the steps after it run even if one of them fails.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::FaultCode;
use api::client::Client;
use api::hosts::Host;
use api::ids::VmId;
use api::import_plans::ImportPhase;
use api::names::Ref;
use hostd_vsphere::simulator::{self, DiskSpec, NETWORK, NicSpec, Product, Simulator, VmSpec};
use testbed::accel::Accelerator;
use testbed::expect::{eventually, secs};
use testbed::guest::{self, GuestConsole};
use testbed::lab::{Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::vsphere_router::{self as router, ADDRESS, GATEWAY, GATEWAY_MAC, HOST, LEASE};
use testbed::{cluster, debian, needs, nfs, qemu};

use crate::steps::{Progress, save_logs};

mod tools;

const BOOT: Duration = secs(1800);
const COMMAND: Duration = secs(300);
const MAC: &str = "00:50:56:91:4e:01";
/// Of the NIC that is disconnected, on a port group with VLAN 4095.
const TRUNK_MAC: &str = "00:50:56:91:4e:02";
const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

struct Site {
    api: Client,
    lqx: Lqx,
    hosts: Vec<Host>,
}

/// A root shell on a guest's console, wherever its VM runs.
struct Shell {
    api: Client,
    vm: VmId,
}

impl Shell {
    async fn log_in(api: &Client, name: &str) -> Result<Self> {
        let (api, vm) = (api.clone(), api.vm_get(name).await?.id);
        let mut console = GuestConsole::open(&api, vm).await?;
        console.wait_for(&format!("{name} login: "), BOOT).await?;
        console.line("root").await?;
        console.wait_for("Password: ", COMMAND).await?;
        console.line(debian::PASSWORD).await?;
        console.wait_for(&format!("root@{name}"), COMMAND).await?;
        // This shell does not edit lines, so it prints no escape sequences.
        console.line("PS1='ready> ' exec sh").await?;
        console.wait_for(r"\n\s*ready> ", COMMAND).await?;
        let quiet = "PS1=; stty cols 1000; dmesg -n 1; export PAGER=cat";
        console.run(quiet, COMMAND).await?;
        // A degraded system is reported by the checks of its services.
        console
            .run("systemctl is-system-running --wait; true", BOOT)
            .await?;
        Ok(Self { api, vm })
    }

    async fn run(&self, command: &str) -> Result<String> {
        let mut console = GuestConsole::open(&self.api, self.vm).await?;
        console.run(command, COMMAND).await
    }

    async fn expect(&self, command: &str, expected: &str) -> Result<()> {
        let output = self.run(command).await?;
        ensure!(output == expected, "`{command}` printed {output:?}");
        Ok(())
    }
}

#[test]
#[ignore = "boots Debian with UEFI on a cluster: make testbed ONLY=imported_guest"]
fn a_stock_debian_runs_unchanged() -> Result<()> {
    let name = "imported_guest";
    let is_emulated = matches!(Accelerator::detect(), Ok(Accelerator::Tcg));
    let no_qemu = (is_emulated && qemu::mended().is_none()).then_some(qemu::NOT_MENDED);
    let no_simulator = Simulator::program().is_none();
    let no_simulator = no_simulator.then_some("`make vcsim` builds the vSphere simulator");
    if let Some(reason) = no_qemu.or(no_simulator).or(debian::missing()) {
        needs::skip(name, reason);
        return Ok(());
    }
    lab_test_within(name, secs(7200), async |lab| {
        let outcome = run(lab).await;
        save_logs(lab).await;
        outcome
    })
}

async fn run(lab: &mut Lab) -> Result<()> {
    let progress = Progress::new(lab)?;
    let vcenter = Simulator::start(Product::Vcenter, &lab.file("vcenter"))?;
    create_source(lab, &vcenter)?;
    let site = progress.step("cluster", form(lab, &vcenter)).await?;
    progress.step("import", import(&site)).await?;
    let router = progress
        .step("boot", Shell::log_in(&site.api, HOST))
        .await?;
    let neighbor = progress.step("neighbor", start_neighbor(&site)).await?;
    let outcomes = [
        progress.step("hardware", hardware(&router)).await,
        progress.step("services", is_served(&neighbor)).await,
        progress.step("trunk", trunk(&site, &router)).await,
        progress
            .step("anti-spoofing", anti_spoofing(&site, &neighbor))
            .await,
        progress
            .step("migration", migration(&site, &router, &neighbor))
            .await,
        progress.step("tools", tools::is_unchanged(&router)).await,
        progress.step("reports", tools::reports(&site)).await,
        progress
            .step("operations", tools::operations(&site, &router))
            .await,
        progress
            .step("frozen transfers", tools::frozen_transfers(&site, &router))
            .await,
        progress.step("reboot", tools::reboot(&site, &router)).await,
        progress.step("clone", tools::clone(&site)).await,
    ];
    outcomes.into_iter().collect()
}

fn create_source(lab: &Lab, vcenter: &Simulator) -> Result<()> {
    let image = lab.file("router.raw");
    router::disk(&image)?;
    let settings = [
        ["disk.EnableUUID", "TRUE"],
        ["guestinfo.metadata", r#"{"local-hostname": "router"}"#],
        [
            "guestinfo.userdata",
            "#cloud-config\nwrite_files: [{path: /configured}]\n",
        ],
    ];
    let disk = DiskSpec {
        uuid: router::DISK_UUID.to_owned(),
        ..DiskSpec::raw(image)
    };
    let lan = NicSpec {
        slot: 192,
        ..NicSpec::vmxnet3(MAC, NETWORK)
    };
    let trunk = NicSpec {
        kind: "e1000".to_owned(),
        slot: 33,
        disconnected: true,
        ..NicSpec::vmxnet3(TRUNK_MAC, "Trunk")
    };
    vcenter.create_vm(&VmSpec {
        uuid: router::UUID.to_owned(),
        memory_mib: 512,
        efi: true,
        controller: "lsilogic-sas".to_owned(),
        disks: vec![disk],
        nics: vec![lan, trunk],
        settings: Vec::from(settings.map(|pair| pair.map(str::to_owned))),
        ..VmSpec::new(HOST)
    })?;
    Ok(())
}

/// Forms a cluster of two hosts with an NFS pool, two networks and an import source.
async fn form(lab: &mut Lab, vcenter: &Simulator) -> Result<Site> {
    let address = lab.forward(8443, vcenter.port());
    vcenter.advertise_host(&lab.forward(8444, vcenter.host_port()?))?;
    lab.nfs_server()?;
    let machines = lab.machines(2)?;
    let hosts = cluster::form(lab, machines).await?;
    cluster::upload_guest(&lab.appliances()[0], &hosts[0].name).await?;
    let api = lab.appliances()[0].api.clone();
    let mut lqx = Lqx::find(lab)?;
    lqx.set_limit(BOOT);
    lqx.login(lab, 0)?;
    let uplinks =
        (hosts.iter()).map(|it| format!("host network --host {} set-uplink lan eth0", it.name));
    let networks = ["lan --vlan 20", "trunk --trunk all"];
    let networks = networks.map(|network| format!("network create {network} --uplink lan"));
    for line in uplinks.chain(networks) {
        // A new cluster has yet to raise its level.
        eventually(&line, secs(120), async || lqx.ends(0, &line).map(Some)).await?;
    }
    nfs::make_pool(&api, "nas").await?;
    let (user, fingerprint) = (simulator::USER, vcenter.fingerprint()?);
    let source = format!(
        "import source create vc --url https://{address}/sdk --user {user} \
         --fingerprint {fingerprint} --password-stdin"
    );
    lqx.told(&source, simulator::PASSWORD)?;
    Ok(Site { api, lqx, hosts })
}

async fn import(site: &Site) -> Result<()> {
    let plan = format!(
        "import plan create wave --source vc --vm {HOST} --network lan --map-network Trunk=trunk \
         --pool nas --host {} --anti-spoofing off --start-after-copy",
        site.hosts[0].name
    );
    site.lqx.ends(0, &format!("{plan} --dry-run"))?;
    site.lqx.ends(0, &plan)?;
    site.api
        .import_plan_start("wave", &Default::default())
        .await?;
    let entry = eventually("the import ends", BOOT, async || {
        let entry = site.api.import_plan_get("wave").await?.vms.remove(0);
        ensure!(!entry.phase.is_active(), "{entry:?}");
        Ok(Some(entry))
    })
    .await?;
    ensure!(entry.phase == ImportPhase::Done, "{entry:?}");
    let vm = site.api.vm_get(HOST).await?.id;
    guest::phase(&site.api, vm, api::vms::VmPhase::Running, COMMAND).await?;
    Ok(())
}

async fn start_neighbor(site: &Site) -> Result<Shell> {
    let mut request = guest::demonstration("neighbor")?;
    request.nics = serde_json::from_str(r#"[{"network": "lan"}]"#)?;
    request.host = Some(Ref::Id(site.hosts[0].id.0));
    let (api, vm) = (
        site.api.clone(),
        guest::start(&site.api, &request).await?.id,
    );
    let mut console = GuestConsole::open(&api, vm).await?;
    console.wait_for("LQX-GUEST-READY", BOOT).await?;
    console.run("stty cols 1000", COMMAND).await?;
    Ok(Shell { api, vm })
}

async fn hardware(router: &Shell) -> Result<()> {
    let serial = "VMware-42 11 a7 c3 5d 20 81 f6-93 b4 0c 6e 2f 17 d5 8a";
    for (command, expected) in [
        ("test -d /sys/firmware/efi", ""),
        ("findmnt -no SOURCE /", router::ROOT),
        ("test -b $(findmnt -no SOURCE /)", ""),
        (
            "cat /sys/block/sda/device/../../../../scsi_host/*/proc_name",
            "mptsas",
        ),
        ("cat /sys/block/sda/device/vendor", "VMware"),
        ("cat /sys/class/dmi/id/sys_vendor", "VMware, Inc."),
        ("cat /sys/class/dmi/id/product_uuid", router::GUEST_UUID),
        ("cat /sys/class/dmi/id/product_serial", serial),
        ("cat /sys/class/net/ens192/address", MAC),
        ("cat /sys/class/net/ens33/address", TRUNK_MAC),
        ("systemctl --failed --plain --no-legend", ""),
    ] {
        router.expect(command, expected).await?;
    }
    Ok(())
}

/// The neighbor gets a lease, and reaches the virtual address at its virtual MAC address.
async fn is_served(neighbor: &Shell) -> Result<()> {
    let renew = "ip addr flush dev eth0 && udhcpc -i eth0 -nq -t 30 -T 3 -s /etc/udhcpc.sh 2>&1";
    let lease = neighbor.run(renew).await?;
    let expected = format!("lease of {LEASE} obtained from {ADDRESS}");
    ensure!(lease.contains(&expected), "{lease}");
    neighbor.run(&ping(GATEWAY)).await?;
    let entry = neighbor
        .run(&format!("grep '^{GATEWAY} ' /proc/net/arp"))
        .await?;
    ensure!(entry.contains(GATEWAY_MAC), "{entry}");
    Ok(())
}

/// A command that succeeds as soon as `address` answers.
fn ping(address: &str) -> String {
    format!("for n in $(seq 30); do ping -c 1 -W 3 {address} && n=ok && break; done; test $n = ok")
}

/// The disconnected NIC has no link. Once connected, it carries untagged and tagged frames.
async fn trunk(site: &Site, router: &Shell) -> Result<()> {
    let prepare =
        "ip netns add trunk && ip link set ens33 netns trunk && ip -n trunk link set ens33 up";
    router.run(prepare).await?;
    let carrier = "ip netns exec trunk cat /sys/class/net/ens33/carrier";
    router.expect(&format!("sleep 5; {carrier}"), "0").await?;
    site.lqx
        .ends(0, &format!("vm nic connect {HOST} {TRUNK_MAC}"))?;
    let untagged = testbed::network::GUEST;
    let configure = format!(
        "printf '%s\\n' 'address add {untagged}/24 dev ens33' \
         'link add link ens33 name tagged up type vlan id 20' \
         'address add 192.168.20.3/24 dev tagged' | ip -n trunk -batch -"
    );
    router.run(&configure).await?;
    // The first is the lab's router.
    for peer in ["10.0.2.2", LEASE] {
        let command = format!("ip netns exec trunk sh -c '{}'", ping(peer));
        router.run(&command).await?;
    }
    Ok(())
}

/// With anti-spoofing, the VM says what is dropped. Turning it off again restores the service.
async fn anti_spoofing(site: &Site, neighbor: &Shell) -> Result<()> {
    let set = |value| format!("vm nic security {HOST} {MAC} --anti-spoofing {value}");
    let condition = async || anyhow::Ok(site.api.vm_get(HOST).await?.condition);
    site.lqx.ends(0, &set("on"))?;
    let raised = eventually("the drops are reported", COMMAND, condition).await;
    site.lqx.ends(0, &set("off"))?;
    let raised = raised?;
    let text = format!("{raised:?}");
    ensure!(raised.code == FaultCode::AntiSpoofingDrops, "{text}");
    ensure!(
        text.contains(MAC) && text.contains("--anti-spoofing off"),
        "{text}"
    );
    let is_clear = async || Ok(condition().await?.is_none().then_some(()));
    eventually("the condition is cleared", COMMAND, is_clear).await?;
    is_served(neighbor).await
}

async fn migration(site: &Site, router: &Shell, neighbor: &Shell) -> Result<()> {
    let boot = router.run(BOOT_ID).await?;
    let write = "head -c 4M /dev/urandom >/note && sync && sha256sum </note";
    let checksum = router.run(write).await?;
    // An emulated link is too slow for the default downtime target.
    site.lqx
        .ends(0, &format!("vm set {HOST} --max-downtime 3000"))?;
    let destination = site.hosts.last().context("no host")?;
    site.lqx
        .ends(0, &format!("vm migrate {HOST} --to {}", destination.name))?;
    ensure!(site.api.vm_get(HOST).await?.host == destination.id);
    router.expect(BOOT_ID, &boot).await?;
    is_served(neighbor).await?;
    let read = "dd if=/note bs=1M iflag=direct status=none | sha256sum";
    router.expect(read, &checksum).await?;
    let errors = "dmesg | grep -iE 'I/O error|task abort|tx hang|NETDEV WATCHDOG'; true";
    router.expect(errors, "").await
}
