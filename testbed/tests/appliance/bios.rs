//! A BIOS guest without virtio modules is imported from an OVA, boots, and is live-migrated.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::migration::VmMigrate;
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind};
use api::vms::{DiskBus, Firmware, NicModel};
use testbed::expect::{eventually, secs};
use testbed::guest::GuestConsole;
use testbed::lab::{BOOT, lab_test_within};
use testbed::lqx::Lqx;
use testbed::{cluster, mbr_debian, needs};

const COMMAND: Duration = secs(180);
/// Reaches the gateway of the lab network.
const PING: &str = "ping -c 1 -W 60 10.0.2.2 >/dev/null && echo answered";

#[test]
#[ignore = "boots a BIOS guest on a cluster: make testbed ONLY=bios"]
fn an_imported_bios_debian_without_virtio_migrates() -> Result<()> {
    let name = "an_imported_bios_debian_without_virtio_migrates";
    if let Some(reason) = mbr_debian::missing() {
        needs::skip(name, reason);
        return Ok(());
    }
    lab_test_within("bios", secs(3600), async |lab| {
        let begun = Instant::now();
        let report = |what: &str| println!("{:4} s: {what}", begun.elapsed().as_secs());
        let machines = lab.machines(2)?;
        let ova = lab.file("debian.ova");
        mbr_debian::ova(&ova)?;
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
        lqx.ends(
            0,
            &format!("vm import {file} debian --network lan --host {source}"),
        )?;
        let vm = api.vm_get(&"debian".parse::<api::names::Name>()?).await?;
        let hardware = (vm.firmware, vm.disks[0].bus, vm.nics[0].model);
        let expected = (Firmware::Bios, DiskBus::Sata, NicModel::E1000e);
        ensure!(hardware == expected, "{vm:?}");
        // An emulated link is too slow for the default downtime target.
        lqx.ends(0, "vm set debian --max-downtime 3000")?;
        lqx.ends(0, "vm start debian")?;
        report("the VM is imported and started");

        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.wait_for(mbr_debian::READY, secs(1200)).await?;
        report("the guest has booted");
        console.run("stty cols 1000; dmesg -n 1", COMMAND).await?;
        console.run("ifconfig eth0 10.0.2.70 up", COMMAND).await?;
        for (command, expected) in [
            ("cat /sys/class/dmi/id/bios_vendor", "SeaBIOS"),
            ("grep virtio /proc/modules | wc -l", "0"),
            ("grep -c '^/dev/sda1 / ext4 rw' /proc/mounts", "1"),
            ("dmesg | grep -c 'Console: colour VGA+ 80x25'", "1"),
            (
                "grep -E 'ahci|eth0' /proc/interrupts | grep -c fasteoi",
                "2",
            ),
            (PING, "answered"),
        ] {
            let output = console.run(command, COMMAND).await?;
            ensure!(output == expected, "`{command}` printed {output:?}");
        }
        let boot_id = "cat /proc/sys/kernel/random/boot_id";
        let booted = console.run(boot_id, COMMAND).await?;
        let write = "(i=0; until [ -e /tmp/stop ]; do i=$((i+1)); echo $i >> /log; sync; sleep 0.2; \
            done; echo $i > /tmp/count) & true";
        console.run(write, COMMAND).await?;

        let request = VmMigrate {
            to: Some(Ref::Name(hosts[1].name.clone())),
            bytes_per_second: None,
            pool: None,
            drop_snapshots: false,
        };
        let task = eventually("the migration is accepted", BOOT, async || {
            Ok(Some(api.vm_migrate(vm.id, &request).await?.task))
        })
        .await?;
        let task = api.task_wait(task, secs(900)).await?;
        report(&format!("migrated: {:?}", task.migration));
        ensure!(api.vm_get(vm.id).await?.host == hosts[1].id);

        let mut console = GuestConsole::open(&api, vm.id).await?;
        ensure!(console.run(boot_id, COMMAND).await? == booted);
        ensure!(console.run(PING, COMMAND).await? == "answered");
        let verify = "touch /tmp/stop; until [ -s /tmp/count ]; do sleep 0.2; done; sync; \
            echo 3 > /proc/sys/vm/drop_caches; seq $(cat /tmp/count) | cmp - /log && wc -l < /log";
        let lines = console.run(verify, COMMAND).await?;
        ensure!(lines.parse().is_ok_and(|count: u32| count > 2), "{lines}");
        let errors = "dmesg | grep -E 'nobody cared|I/O error|exception Emask' | wc -l";
        ensure!(console.run(errors, COMMAND).await? == "0");
        report(&format!("{lines} synced writes are intact"));
        Ok(())
    })
}
