//! The evacuation of a pool, with a power cut in the middle.

use std::fs;

use anyhow::{Context, Result, ensure};
use api::vms::VmIntent;
use serde_json::{from_value, json};
use testbed::accel::Accelerator;
use testbed::expect::{eventually, secs};
use testbed::guest::GuestConsole;
use testbed::lab::{BOOT, lab_test_within};
use testbed::verifier::{self, Verifier};
use testbed::{needs, nfs, qemu};

use super::{Host, expect, write};

const GUID: &str = "-guid 6c717800-0000-4000-8000-000000000008";

#[test]
fn a_pool_is_emptied_across_a_power_cut() -> Result<()> {
    lab_test_within("pool_evacuation", secs(900), async |lab| {
        let disk = lab.file("disk");
        fs::File::create(&disk)?.set_len(256 << 20)?;
        let host = Host::boot(lab, &[disk]).await?;
        let api = &host.api;
        nfs::make_pool(api, "nas").await?;
        let name = &host.name;
        host.ok(&format!("pool create thin --lvm {name} --disk lab-disk-1"))?;
        for volume in ["web-data", "db-data", "spare"] {
            host.ok(&format!("volume create {volume} --size 16M --pool nas"))?;
        }
        host.create_vm("web-data").await?;
        write(&mut host.start_vm().await?, "running").await?;

        let mut db = verifier::vm("db")?;
        db.tpm = Some(true);
        api.vm_create(&db).await?;
        host.ok("vm disk add db db-data")?;
        host.ok("vm start db")?;
        let mut guest = Verifier::open(api, "db").await?;
        write(&mut guest, "suspended").await?;
        guest.store_in_tpm().await?;
        drop(guest);
        host.ok("pool evacuate nas --to thin --dry-run")?;
        host.ok("vm suspend db")?;

        // The frozen server keeps the first move from finishing before the power cut.
        lab.nfs_server()?.freeze(true)?;
        host.ok("pool evacuate nas --to thin --no-wait")?;
        let evacuation = api.pool_get("nas").await?.evacuation;
        let task = evacuation.context("no evacuation")?.task;
        lab.appliance()?.machine.cut_power()?;
        lab.nfs_server()?.freeze(false)?;
        let appliance = lab.appliance()?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        eventually("the pool is empty", secs(400), async || {
            Ok(Some(api.task_wait(task, secs(30)).await?))
        })
        .await?;
        ensure!(api.pool_get("thin").await?.volumes == 3);
        for folder in ["volumes", "suspended"] {
            let left: Vec<_> = fs::read_dir(lab.nfs_server()?.export().join(folder))?.collect();
            ensure!(left.is_empty(), "{left:?}");
        }
        host.ok("pool delete nas")?;

        if api.vm_get("web").await?.intent != VmIntent::Stopped {
            host.kill_vm().await?;
        }
        expect(&mut host.start_vm().await?, 0, "running").await?;
        host.ok("vm start db")?;
        let mut guest = Verifier::open(api, "db").await?;
        expect(&mut guest, 0, "suspended").await?;
        guest.check_tpm().await
    })
}

#[test]
fn running_vms_leave_a_pool_with_their_uefi_variables_and_tpm_state() -> Result<()> {
    if matches!(Accelerator::detect(), Ok(Accelerator::Tcg)) && qemu::mended().is_none() {
        needs::skip("moving UEFI variables", qemu::NOT_MENDED);
        return Ok(());
    }
    lab_test_within("firmware_evacuation", secs(900), async |lab| {
        let disk = lab.file("disk");
        fs::File::create(&disk)?.set_len(256 << 20)?;
        let host = Host::boot(lab, &[disk]).await?;
        let (api, name) = (&host.api, &host.name);
        nfs::make_pool(api, "nas").await?;
        host.ok(&format!("pool create thin --lvm {name} --disk lab-disk-1"))?;
        let uefi = json!({
            "name": "uefi", "memory": 256, "vcpus": 1, "boot": {"firmware": {}}, "display": false,
        });
        for mut vm in [verifier::vm("db")?, from_value(uefi)?] {
            host.ok(&format!("volume create {} --size 16M --pool nas", vm.name))?;
            (vm.tpm, vm.disks) = (Some(true), from_value(json!([{"volume": vm.name}]))?);
            vm.autostart = true;
            api.vm_create(&vm).await?;
            host.ok(&format!("vm start {}", vm.name))?;
        }
        let id = api.vm_get("uefi").await?.id;
        let mut shell = GuestConsole::open(api, id).await?;
        shell.wait_for("Shell>", secs(240)).await?;
        let mut guest = Verifier::open(api, "db").await?;
        guest.write_tpm("in a NAS").await?;
        set_variable(&mut shell, "a1").await?;

        host.ok("pool evacuate nas --to thin")?;
        let left: Vec<_> = fs::read_dir(lab.nfs_server()?.export().join("firmware"))?.collect();
        ensure!(left.is_empty(), "{left:?}");
        host.ok("pool delete nas")?;
        guest.expect_tpm("in a NAS").await?;
        guest.write_tpm("is moved").await?;
        set_variable(&mut shell, "b2").await?;

        api.cluster_key_create().await?;
        api.cluster_key_import(&api.cluster_key_export().await?)
            .await?;
        for volume in ["db", "uefi"] {
            host.ok(&format!("volume move {volume} --encrypt"))?;
        }
        guest.expect_tpm("is moved").await?;
        guest.write_tpm("a secret").await?;
        // The next process must inherit the new file and its key.
        api.vm_renew(id).await?;
        set_variable(&mut GuestConsole::open(api, id).await?, "c3").await?;

        let appliance = lab.appliance()?;
        appliance.machine.cut_power()?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        Verifier::open(api, "db")
            .await?
            .expect_tpm("a secret")
            .await?;
        let open = async || Ok(GuestConsole::open(api, id).await.ok());
        let mut shell = eventually("the VM has restarted", secs(120), open).await?;
        shell.wait_for("Shell>", secs(240)).await?;
        for byte in ["a1", "b2", "c3"] {
            shell.line(&format!("setvar V{byte} {GUID}\r")).await?;
            shell
                .wait_for(&format!("(?i){byte} {byte}"), secs(60))
                .await?;
        }
        Ok(())
    })
}

/// Creates a variable that is named after a byte, and holds it twice.
async fn set_variable(shell: &mut GuestConsole, byte: &str) -> Result<()> {
    shell
        .line(&format!("setvar V{byte} {GUID} -nv -bs ={byte}{byte}\r"))
        .await?;
    let done = format!("(?s)V{byte}.*Shell>");
    shell.wait_for(&done, secs(60)).await.map(drop)
}
