//! A steady stream of pings that no rule allows, counted by the kernels of the guests it targets.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use api::vms::{BootSpec, VmCreate};
use testbed::expect::{eventually, secs};

use super::{DATABASE, Fixture, SERVER};

/// The members of the group `servers`. Each is sent ten pings per second.
const TARGETS: [(&str, &str); 2] = [("server", SERVER), ("database", DATABASE)];
/// Records the sender's uptime and the packets that its NIC has sent, every second.
const RECORD: &str = "(while read up idle </proc/uptime; do \
    read sent </sys/class/net/eth0/statistics/tx_packets; \
    echo $up $sent >>/tmp/sent; sleep 1; done &)";
/// Prints the longest time that 20 packets took, and the time from the first record to the last
/// such batch. The sender's other traffic is too sparse to fill the batches.
const SUMMARIZE: &str = "awk 'NR==1{f=t=$1;n=$2} $2>=n+20{if($1-t>m)m=$1-t;t=$1;n=$2} \
    END{printf \"%d %d\",m,t-f}' /tmp/sent";
/// A batch is due every second, but an emulated host can stall for several.
const GAP_SECONDS_MAX: u64 = 10;

/// The running pings of the guest `client`.
pub(super) struct Probes<'a> {
    fixture: &'a Fixture,
    began: Instant,
}

impl<'a> Probes<'a> {
    pub(super) async fn start(fixture: &'a Fixture) -> Result<Self> {
        let mut client = fixture.console("client").await?;
        for (name, address) in TARGETS {
            let vm = fixture.api.vm_get(name).await?;
            let mac = &vm.nics.first().context("no NIC")?.mac;
            // With a static ARP entry, the pings also leave while their target is down.
            let ping = format!(
                "/bin/busybox arp -s {address} {mac} && (ping -q -i 0.1 {address} >/dev/null &)"
            );
            client.run(&ping, secs(30)).await?;
        }
        client.run(RECORD, secs(30)).await?;
        let began = Instant::now();
        Ok(Self { fixture, began })
    }

    /// Checks that no ping has reached a target since it booted, and that the sender never paused.
    pub(super) async fn check_none_arrived(&self) -> Result<()> {
        for (name, _) in TARGETS {
            let count = self.received(name).await?;
            ensure!(count == 0, "{count} forbidden packets reached `{name}`");
        }
        let mut client = self.fixture.console("client").await?;
        let elapsed = self.began.elapsed().as_secs();
        let summary = client.run(SUMMARIZE, secs(60)).await?;
        let (gap, span) = summary.split_once(' ').context("no summary")?;
        let (gap, span): (u64, u64) = (gap.parse()?, span.parse()?);
        let sent = format!("sent for {span} of {elapsed} s, with a longest gap of {gap} s");
        ensure!(
            gap <= GAP_SECONDS_MAX && span + GAP_SECONDS_MAX >= elapsed,
            "the sender paused: {sent}"
        );
        println!("no forbidden packet arrived: {sent}");
        Ok(())
    }

    /// The control: once a rule allows them, the same processes' pings move the same counters.
    pub(super) async fn allow_and_stop(self) -> Result<()> {
        self.fixture
            .run("security-group set servers --add-rule ingress,icmp")?;
        for (name, _) in TARGETS {
            eventually(&format!("`{name}` counts pings"), secs(120), async || {
                Ok((self.received(name).await? > 0).then_some(()))
            })
            .await?;
        }
        let mut client = self.fixture.console("client").await?;
        client.run("kill $(pidof ping)", secs(30)).await.map(drop)
    }

    /// The echo requests that a guest has received since it booted.
    async fn received(&self, name: &str) -> Result<u64> {
        let mut guest = self.fixture.console(name).await?;
        let table = guest.run("grep ^Icmp: /proc/net/snmp", secs(60)).await?;
        let (names, values) = table.split_once('\n').context("no ICMP counters")?;
        let mut counters = names.split_whitespace().zip(values.split_whitespace());
        let found = counters.find(|(counter, _)| *counter == "InEchos");
        Ok(found.context("no counter InEchos")?.1.parse()?)
    }
}

/// Gives the guest its address on the loopback interface before it loads the NIC's driver. Linux
/// then counts pings from the NIC's first frame, instead of discarding them until DHCP is done.
pub(super) fn count_from_boot(vm: &mut VmCreate, address: &str) -> Result<()> {
    let BootSpec::Kernel { cmdline, .. } = &mut vm.boot else {
        bail!("the VM does not boot a kernel directly");
    };
    let script = format!("/bin/busybox ip addr add {address}/32 dev lo && exec /init");
    cmdline.push_str(&format!(" rdinit=/bin/sh -- -c \"{script}\""));
    Ok(())
}
