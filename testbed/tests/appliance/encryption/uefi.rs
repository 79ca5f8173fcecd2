//! A marker in a UEFI variable, which the firmware's own shell writes and reads.

use anyhow::Result;
use api::units::Mib;
use api::vms::{BootSpec, VmCreate};
use serde_json::{from_value, json};
use testbed::accel::Accelerator;
use testbed::expect::secs;
use testbed::guest::GuestConsole;
use testbed::lab::hexadecimal;
use testbed::{needs, qemu};

use super::copies::{back_up, check_plaintext, deploy};
use super::fixture::{Fixture, POOL};

/// Without a value, the command prints the variable in hexadecimal.
const SETVAR: &str = "setvar Lab -guid 6c717800-0000-4000-8000-000000000008";

/// The variable passes through a backup, a clone and a template, each time to another VM's key.
pub async fn variables(fixture: &mut Fixture<'_>) -> Result<()> {
    if matches!(Accelerator::detect(), Ok(Accelerator::Tcg)) && qemu::mended().is_none() {
        needs::skip("encrypted UEFI variables", qemu::NOT_MENDED);
        return Ok(());
    }
    let name = fixture.create_volume(Some(POOL), true).await?;
    let firmware = BootSpec::Firmware {
        order: Vec::new(),
        secure_boot: false,
    };
    let mut vm = VmCreate::new(name.parse()?, Mib(256), firmware);
    vm.display = Some(false);
    vm.disks = from_value(json!([{"volume": name}]))?;
    let id = fixture.api.vm_create(&vm).await?.id;
    boot(fixture, &name).await?;
    // The process that writes the variable has inherited its key.
    fixture.api.vm_renew(id).await?;
    let mut shell = GuestConsole::open(&fixture.api, id).await?;
    let marker = fixture.secret("VAR");
    let value = hexadecimal(marker.as_bytes());
    shell.line(&format!("{SETVAR} -nv -bs ={value}\r")).await?;
    shell.wait_for("(?s)-bs.*Shell>", secs(60)).await?;
    expect(&mut shell, &marker).await?;
    fixture.power_off(&name).await?;
    fixture.search_for_secrets()?;

    let backup = back_up(fixture, &name).await?;
    check_plaintext(fixture, &backup, "uefi-variables.bin", &marker)?;
    let (restored, clone) = (fixture.name(), fixture.name());
    fixture.ok(&format!("backup restore {} --name {restored}", backup.id))?;
    fixture.ok(&format!("vm clone {restored} {clone}"))?;
    fixture.search_for_secrets()?;
    // The cluster state holds a template's variables unencrypted.
    fixture.disclose(&marker);
    let deployed = deploy(fixture, &clone)?;
    expect(&mut boot(fixture, &deployed).await?, &marker).await?;
    fixture.power_off(&deployed).await
}

/// The disk is not bootable, so the firmware starts its shell.
async fn boot(fixture: &Fixture<'_>, vm: &str) -> Result<GuestConsole> {
    fixture.ok(&format!("vm start {vm}"))?;
    let id = fixture.api.vm_get(vm).await?.id;
    let mut shell = GuestConsole::open(&fixture.api, id).await?;
    shell.wait_for("Shell>", secs(240)).await?;
    Ok(shell)
}

async fn expect(shell: &mut GuestConsole, marker: &str) -> Result<()> {
    let bytes = Vec::from_iter(marker.bytes().map(|it| format!("{it:02x}")));
    shell.line(&format!("{SETVAR}\r")).await?;
    let pattern = format!("(?i){}", bytes.join(" "));
    shell.wait_for(&pattern, secs(60)).await.map(drop)
}
