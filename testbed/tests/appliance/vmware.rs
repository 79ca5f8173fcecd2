//! A guest that works only on PVSCSI and VMXNET3 is imported unchanged from a vSphere OVA. It keeps
//! its address, data and hardware clock through a migration, an upgrade, a suspend and a power-off.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::migration::VmMigrate;
use api::names::{Name, Ref};
use api::networks::{NetworkCreate, NetworkKind};
use api::vms::{DiskBus, Firmware, NicModel};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, powered_off, start_in_time};
use testbed::lab::{BOOT, lab_test_within};
use testbed::lqx::Lqx;
use testbed::vmware_debian::{self, CHECKS, MAC, READY};
use testbed::{cluster, needs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const COMMAND: Duration = secs(300);
const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
const RTC: &str = "cat /sys/class/rtc/rtc0/since_epoch";
const HOUR: i64 = 3600;

/// Runs a command on the guest's console, wherever the VM is now.
async fn run(api: &Client, vm: VmId, command: &str) -> Result<String> {
    GuestConsole::open(api, vm)
        .await?
        .run(command, COMMAND)
        .await
}

async fn boot(api: &Client, vm: VmId) -> Result<()> {
    start_in_time(api, vm).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    console.wait_for(READY, secs(1200)).await?;
    for (command, expected) in CHECKS {
        let output = console.run(command, COMMAND).await?;
        ensure!(output == expected, "`{command}` printed {output:?}");
    }
    Ok(())
}

/// Checks that the guest's hardware clock is `hours` ahead of UTC.
async fn check_rtc(api: &Client, vm: VmId, hours: i64) -> Result<()> {
    let rtc: i64 = run(api, vm, RTC).await?.parse()?;
    let offset = rtc - i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?;
    // The clocks of emulated hosts drift.
    let is_close = (offset - hours * HOUR).abs() < HOUR / 4;
    ensure!(is_close, "the RTC is {offset} s ahead, not {hours} h");
    Ok(())
}

/// Has the guest echo many frames of data.
async fn exchange(stream: &mut TcpStream) -> Result<()> {
    let sent: Vec<u8> = (0..32_768_u32).map(|index| (index % 251) as u8).collect();
    let mut received = vec![0; sent.len()];
    stream.write_all(&sent).await?;
    let echo = tokio::time::timeout(COMMAND, stream.read_exact(&mut received));
    echo.await.context("the guest did not answer")??;
    ensure!(received == sent, "the guest echoed other data");
    Ok(())
}

async fn connect(address: &str) -> Result<TcpStream> {
    eventually("the static address answers", secs(600), async || {
        let mut stream = TcpStream::connect(address).await?;
        exchange(&mut stream).await?;
        Ok(Some(stream))
    })
    .await
}

/// Checks that the same boot of the guest goes on writing, answering and keeping its time.
async fn check_continuity(
    api: &Client,
    vm: VmId,
    boot_id: &str,
    stream: &mut TcpStream,
) -> Result<()> {
    ensure!(
        run(api, vm, BOOT_ID).await? == boot_id,
        "the guest rebooted"
    );
    run(api, vm, "workload advance").await?;
    exchange(stream).await?;
    check_rtc(api, vm, 5).await
}

#[test]
#[ignore = "boots a BIOS guest on a cluster: make testbed ONLY=vmware"]
fn an_imported_vmware_debian_keeps_its_devices_and_migrates() -> Result<()> {
    let name = "an_imported_vmware_debian_keeps_its_devices_and_migrates";
    if let Some(reason) = vmware_debian::missing() {
        needs::skip(name, reason);
        return Ok(());
    }
    lab_test_within("vmware", secs(5400), async |lab| {
        let begun = Instant::now();
        let report = |what: &str| println!("{:4} s: {what}", begun.elapsed().as_secs());
        let machines = lab.machines(2)?;
        let ova = lab.file("debian.ova");
        vmware_debian::ova(&ova)?;
        let hosts = cluster::form(lab, machines).await?;
        let api = lab.appliances()[0].api.clone();
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let nic = hosts[0].inventory.nics.first().context("no NIC")?;
        let network = NetworkCreate {
            name: "lan".parse()?,
            kind: NetworkKind::Uplink {
                uplink: nic.name.clone(),
            },
            options: Default::default(),
        };
        let created = api.network_create(&network).await?;
        api.task_wait(created.task, secs(120)).await?;
        report("the cluster is formed");

        let (file, source) = (ova.display(), &hosts[0].name);
        let options = format!("--network lan --host {source} --time-zone +02:00");
        lqx.ends(0, &format!("vm import {file} debian {options}"))?;
        let imported = api.vm_get(&"debian".parse::<Name>()?).await?;
        let buses: Vec<_> = imported.disks.iter().map(|disk| disk.bus).collect();
        let nics = imported.nics.iter();
        let nics: Vec<_> = nics.map(|nic| (nic.model, nic.mac.as_str())).collect();
        ensure!(imported.firmware == Firmware::Bios, "{imported:?}");
        ensure!(buses == [DiskBus::Pvscsi; 2], "{imported:?}");
        ensure!(nics == [(NicModel::Vmxnet3, MAC)], "{imported:?}");
        // An emulated link is too slow for the default downtime target.
        lqx.ends(0, "vm set debian --max-downtime 3000")?;
        report("the VM is imported");

        let (vm, address) = (imported.id, lab.network()?.guest());
        boot(&api, vm).await?;
        let mut stream = connect(&address).await?;
        report("the guest has booted and answers at its static address");

        check_rtc(&api, vm, 2).await?;
        let set_clock = format!("date -u -s @$(($({RTC}) + {})) && hwclock -w -u", 3 * HOUR);
        run(&api, vm, &set_clock).await?;
        let boot_id = run(&api, vm, BOOT_ID).await?;
        run(&api, vm, "workload run & true").await?;
        check_continuity(&api, vm, &boot_id, &mut stream).await?;

        let request = VmMigrate {
            to: Some(Ref::Name(hosts[1].name.clone())),
            bytes_per_second: None,
            pool: None,
            drop_snapshots: false,
        };
        let task = eventually("the migration is accepted", BOOT, async || {
            Ok(Some(api.vm_migrate(vm, &request).await?.task))
        })
        .await?;
        let task = api.task_wait(task, secs(900)).await?;
        ensure!(api.vm_get(vm).await?.host == hosts[1].id);
        check_continuity(&api, vm, &boot_id, &mut stream).await?;
        report(&format!("migrated: {:?}", task.migration));

        // The source may still be cleaning up after the migration.
        let renewed = eventually("the VM process is replaced", BOOT, async || {
            Ok(Some(api.vm_renew(vm).await?))
        })
        .await?;
        check_continuity(&api, vm, &boot_id, &mut stream).await?;
        report(&format!("upgraded with a pause of {} µs", renewed.pause_us));

        let task = api.vm_suspend(vm).await?.task;
        api.task_wait(task, secs(600)).await?;
        start_in_time(&api, vm).await?;
        check_continuity(&api, vm, &boot_id, &mut stream).await?;
        report("suspended and resumed");

        let writes = run(&api, vm, "workload stop && workload verify").await?;
        ensure!(
            writes.parse().is_ok_and(|count: u32| count >= 8),
            "{writes}"
        );
        let errors = "dmesg | grep -iE 'nobody cared|I/O error|task abort|tx hang|NETDEV WATCHDOG'";
        let errors = run(&api, vm, &format!("{errors}; true")).await?;
        ensure!(errors.is_empty(), "{errors}");
        report(&format!("{writes} synced writes are intact"));

        let mut console = GuestConsole::open(&api, vm).await?;
        console.line("sync; poweroff -f").await?;
        powered_off(&api, vm).await?;
        boot(&api, vm).await?;
        ensure!(run(&api, vm, BOOT_ID).await? != boot_id);
        connect(&address).await?;
        check_rtc(&api, vm, 5).await?;
        ensure!(run(&api, vm, "workload verify").await? == writes);
        report("the address, the data and the clock have survived a power-off");
        Ok(())
    })
}
