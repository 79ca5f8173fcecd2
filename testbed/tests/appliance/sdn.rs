//! Security groups and overlays between guests on several appliances, configured with `lqx`.

mod probes;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::names::Ref;
use api::units::Mib;
use api::vms::{VmCreate, VmPhase};
use serde_json::{from_value, json};
use testbed::cluster;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, demonstration_in_pool, start_in_time};
use testbed::lab::{BOOT, INITRD, KERNEL, Lab, lab_test, lab_test_within};
use testbed::lqx::Lqx;
use testbed::network::{GUEST, GUEST_PORT};
use testbed::nfs;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use self::probes::{Probes, count_from_boot};
use crate::steps::remove_vm;

const SERVER: &str = "10.1.0.10";
const DATABASE: &str = "10.1.0.12";
/// The host that loses power. It runs the guest `database` and OVN's central services.
const LOST_HOST: usize = 2;

/// A cluster, and the guests `server` and `client` on the network `net`.
struct Fixture {
    api: Client,
    lqx: Lqx,
    hosts: Vec<Host>,
    started: Instant,
}

impl Fixture {
    async fn new(lab: &mut Lab, host_count: usize, uplink_network: &str) -> Result<Self> {
        let (started, machines) = (Instant::now(), lab.machines(host_count)?);
        let hosts = cluster::form(lab, machines).await?;
        cluster::upload_guest(lab.appliance()?, &hosts[1].name).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let fixture = Self {
            api: lab.appliances()[0].api.clone(),
            lqx,
            hosts,
            started,
        };
        let nic = &fixture.hosts[0]
            .inventory
            .nics
            .first()
            .context("no NIC")?
            .name;
        fixture.run(&format!("network create {uplink_network} --uplink {nic}"))?;
        eventually("the cluster level is raised", secs(60), async || {
            fixture.run("security-group create clients").map(Some)
        })
        .await?;
        fixture.run("security-group create servers --no-default-egress --rule ingress,tcp,ports=7,group=clients")?;
        Ok(fixture)
    }

    fn run(&self, line: &str) -> Result<String> {
        print!("[{:.0?}] ", self.started.elapsed());
        self.lqx.ends(0, line)
    }

    async fn console(&self, name: &str) -> Result<GuestConsole> {
        GuestConsole::open(&self.api, self.api.vm_get(name).await?.id).await
    }

    /// Returns the guest's console and the address that the guest received by DHCP.
    async fn boot(
        &self,
        mut vm: VmCreate,
        group: &str,
        host: usize,
        address: &str,
    ) -> Result<(GuestConsole, String)> {
        vm.memory = Mib(128);
        vm.migration_downtime_ms = Some(1000);
        vm.host = Some(Ref::Id(self.hosts[host].id.0));
        let security = json!({"groups": [group], "addresses": [address]});
        vm.nics = vec![from_value(json!({"network": "net", "security": security}))?];
        start_in_time(&self.api, self.api.vm_create(&vm).await?.id).await?;
        let mut console = self.console(vm.name.as_str()).await?;
        let leased = console.ready(secs(300)).await?.address;
        ensure!(leased != "none", "DHCP did not pass the filter");
        if leased != address {
            console
                .run(&format!("ip addr add {address}/24 dev eth0"), secs(30))
                .await?;
        }
        Ok((console, leased))
    }

    /// Boots the guests and checks the rules. Leaves a connection open from client to server.
    async fn check_rules(&self) -> Result<(GuestConsole, String)> {
        let (server, client) = (demonstration("server")?, demonstration("client")?);
        let ((mut server, leased), (mut client, _)) = tokio::try_join!(
            self.boot(server, "servers", 1, SERVER),
            self.boot(client, "clients", 0, "10.1.0.11")
        )?;
        client
            .run(
                &format!("touch /tmp/in; (tail -f /tmp/in | nc {SERVER} 7 >/tmp/out &)"),
                secs(30),
            )
            .await?;
        echo(&mut client, "first").await?;
        expect(&mut client, &http(), false).await?;
        self.run("security-group set servers --add-rule ingress,tcp,ports=80,cidr=10.1.0.0/24")?;
        expect(&mut client, &http(), true).await?;
        self.run("security-group set servers --remove-rule 2")?;
        expect(&mut client, &http(), false).await?;
        server
            .run(&format!("(nc -ll -p {GUEST_PORT} -e /bin/cat &)"), secs(30))
            .await?;
        Ok((server, leased))
    }

    /// The rules and the open connection survive a migration and a crash of the daemon.
    async fn check_continuity(&self, lab: &mut Lab) -> Result<()> {
        self.run(&format!("vm migrate server --to {}", self.hosts[0].name))?;
        let mut client = self.console("client").await?;
        echo(&mut client, "migrated").await?;
        ensure!(!succeeds(&mut client, &http()).await?);
        let agent = lab.appliances()[0].agent()?;
        for daemon in agent.processes_with("hostd daemon")? {
            agent.kill(daemon.pid)?;
        }
        let mut client = eventually("the daemon is back", secs(120), async || {
            self.console("client").await.map(Some)
        })
        .await?;
        echo(&mut client, "restarted").await?;
        ensure!(!succeeds(&mut client, &http()).await?);
        Ok(())
    }

    async fn check_group_removal(&self) -> Result<()> {
        self.run("vm nic security server --no-groups")?;
        expect(&mut self.console("client").await?, &http(), true).await
    }

    /// Renumbers the hosts so that [`LOST_HOST`] is the one with OVN's central services.
    async fn renumber_hosts(&mut self, lab: &mut Lab) -> Result<()> {
        let central = eventually("OVN has a central host", secs(180), async || {
            let central = self.api.overlay_get().await?.central;
            Ok(self.hosts.iter().position(|host| Some(host.id) == central))
        })
        .await?;
        self.hosts.swap(central, LOST_HOST);
        lab.appliances().swap(central, LOST_HOST);
        self.api = lab.appliances()[0].api.clone();
        self.lqx.login(lab, 0)
    }

    /// Boots the guest `database` with a disk on NFS, and waits until it can fail over.
    async fn boot_database(&self) -> Result<()> {
        nfs::make_pool(&self.api, "nas").await?;
        let mut vm = demonstration_in_pool(&self.api, "database", Some("nas")).await?;
        count_from_boot(&mut vm, DATABASE)?;
        self.boot(vm, "servers", LOST_HOST, DATABASE).await?;
        eventually("two hosts have the guest's images", BOOT, async || {
            for image in [KERNEL, INITRD] {
                let image = self.api.image_get(image).await?;
                ensure!(!image.copies.is_empty(), "{image:?}");
            }
            Ok(Some(()))
        })
        .await?;
        self.check_database_answers().await
    }

    /// Cuts the power of [`LOST_HOST`]. The guest `database` must answer from another host.
    async fn check_failover(&self, lab: &mut Lab) -> Result<()> {
        let lost = self.hosts[LOST_HOST].id;
        ensure!(self.api.vm_get("database").await?.host == lost);
        ensure!(self.api.overlay_get().await?.central == Some(lost));
        lab.appliances()[LOST_HOST].machine.cut_power()?;
        let mut database = eventually("the VM runs elsewhere", secs(600), async || {
            let vm = self.api.vm_get("database").await?;
            ensure!(vm.host != lost && vm.phase == VmPhase::Running, "{vm:?}");
            self.console("database").await.map(Some)
        })
        .await?;
        let ready = database.ready(secs(300)).await?;
        ensure!(ready.boots == 2, "{ready:?}");
        // The probes are counted from the first frame only if `count_from_boot` took effect.
        let loopback = database.run("ip addr show dev lo", secs(30)).await?;
        ensure!(loopback.contains(DATABASE), "{loopback}");
        // This guest tries DHCP for only 10 s, and OVN's databases may take longer to be rebuilt.
        if ready.address != DATABASE {
            println!("the guest booted before its port was connected");
            expect(&mut database, "udhcpc -nq -i eth0 -s /etc/udhcpc.sh", true).await?;
        }
        self.check_database_answers().await?;
        echo(&mut self.console("client").await?, "failover").await
    }

    async fn check_database_answers(&self) -> Result<()> {
        let request = format!("echo hello | timeout 6 nc {DATABASE} 7 | grep -q hello");
        expect(&mut self.console("client").await?, &request, true).await
    }

    async fn ovn_processes(lab: &mut Lab, expected: usize) -> Result<()> {
        eventually("OVN's services are as expected", secs(60), async || {
            let mut found = Vec::new();
            for appliance in lab.appliances() {
                found.extend(
                    appliance
                        .agent()?
                        .processes_with("--pidfile=/run/lqx/sdn")?,
                );
            }
            ensure!(found.len() == expected, "{found:?}");
            Ok(Some(()))
        })
        .await
    }
}

fn http() -> String {
    format!("timeout 6 wget -qO- {SERVER}")
}

async fn succeeds(guest: &mut GuestConsole, command: &str) -> Result<bool> {
    Ok(guest
        .run(&format!("{command} && echo passed || true"), secs(60))
        .await?
        .contains("passed"))
}

async fn expect(guest: &mut GuestConsole, command: &str, wanted: bool) -> Result<()> {
    eventually(
        &format!("`{command}` succeeds: {wanted}"),
        secs(60),
        async || Ok((succeeds(guest, command).await? == wanted).then_some(())),
    )
    .await
}

async fn echo(client: &mut GuestConsole, word: &str) -> Result<()> {
    client
        .run(&format!("echo {word} >>/tmp/in"), secs(30))
        .await?;
    expect(client, &format!("grep -q {word} /tmp/out"), true).await
}

async fn exchange(stream: &mut TcpStream) -> Result<()> {
    stream.write_u8(42).await?;
    ensure!(tokio::time::timeout(secs(20), stream.read_u8()).await?? == 42);
    Ok(())
}

#[test]
fn security_groups_follow_a_guest_on_a_bridge() -> Result<()> {
    lab_test("security_groups", async |lab| {
        let fixture = Fixture::new(lab, 2, "net").await?;
        fixture.check_rules().await?;
        fixture.check_continuity(lab).await?;
        fixture.check_group_removal().await?;
        Fixture::ovn_processes(lab, 0).await
    })
}

#[test]
#[ignore = "boots three hosts, and needs root"]
fn an_overlay_passes_only_allowed_traffic_through_migration_and_failover() -> Result<()> {
    lab_test_within("ovn", secs(2400), async |lab| {
        lab.nfs_server()?;
        let mut fixture = Fixture::new(lab, 3, "lan").await?;
        lab.pause_consoles()?;
        Fixture::ovn_processes(lab, 0).await?;
        fixture.run("network create net --subnet 10.1.0.0/24 --overlay")?;
        fixture.renumber_hosts(lab).await?;
        fixture.run("router create edge --network net --external lan --address 10.0.2.71/24 --next-hop 10.0.2.2")?;
        let (_, leased) = fixture.check_rules().await?;
        ensure!(leased == SERVER, "DHCP assigned {leased}");
        Fixture::ovn_processes(lab, 12).await?;
        ensure!(fixture.lqx.json("overlay")?["central"] == json!(fixture.hosts[LOST_HOST].id));
        fixture.boot_database().await?;
        expect(
            &mut fixture.console("client").await?,
            "ping -c1 -W3 10.0.2.15",
            true,
        )
        .await?;

        fixture.run(&format!(
            "security-group set servers --add-rule ingress,tcp,ports={GUEST_PORT}"
        ))?;
        fixture.run(&format!(
            "floating-ip create {GUEST} --router edge --vm server"
        ))?;
        let address = lab.network()?.guest();
        let mut outside = eventually("the floating IP answers", secs(60), async || {
            let mut stream = TcpStream::connect(&address).await?;
            exchange(&mut stream).await?;
            Ok(Some(stream))
        })
        .await?;
        let probes = Probes::start(&fixture).await?;
        fixture.check_continuity(lab).await?;
        exchange(&mut outside).await?;
        fixture.run(&format!("floating-ip delete {GUEST}"))?;
        fixture.run("router delete edge")?;

        // The power cut resets the counter of `database`.
        probes.check_none_arrived().await?;
        fixture.check_failover(lab).await?;
        probes.check_none_arrived().await?;
        probes.allow_and_stop().await?;
        fixture.check_group_removal().await?;

        let lost = &mut lab.appliances()[LOST_HOST];
        lost.switch_on()?;
        lost.ready(BOOT).await?;
        cluster::all_up(lost).await?;
        remove_vm(&fixture.api, "database").await?;
        for name in ["server", "client"] {
            let stop = fixture.api.vm_kill(name).await?;
            fixture.api.task_wait(stop.task, secs(60)).await?;
            fixture.run(&format!("vm delete {name}"))?;
        }
        fixture.run("network delete net")?;
        Fixture::ovn_processes(lab, 0).await
    })
}
