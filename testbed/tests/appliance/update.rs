//! Hosts that get another version, the way their administrators give it to them.

mod automation;
mod new_features;
mod paired_site;
mod released;

use anyhow::{Context, Result, bail, ensure};
use api::ErrorCode;
use api::client::ClientError;
use api::hosts::{Host, HostPhase};
use api::names::Ref;
use api::users::{Role, Secret, UserCreate};
use api::vms::{BootSpec, MachineType};
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts;
use testbed::cluster::{all_up, all_vote, three_of, upload_guest};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start};
use testbed::lab::{Appliance, BOOT, Lab, RAFT_ARGUMENTS, direct_boot, lab_test_within};
use testbed::lqx::Lqx;
use testbed::machine::{Boot, MachineConfig};
use testbed::release::{Older, Release};

fn arguments() -> String {
    format!("{RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}")
}

/// The daemon of the new version ends each time it is started: three boots later the host is what it was, without anybody near it.
#[test]
#[ignore = "takes a quarter of an hour: make testbed ONLY=update"]
fn update_to_a_broken_version_is_undone() -> Result<()> {
    let name = "update_to_a_broken_version_is_undone";
    lab_test_within(name, secs(2400), async |lab| {
        let old = Release::make(lab.folder(), "9.1.0", &arguments(), false)?;
        let broken = Release::make(lab.folder(), "9.2.0", &arguments(), true)?;
        let disk = old.disk()?;
        let config = MachineConfig::new("appliance", Boot::Firmware).disk(&disk);
        let appliance = Appliance::enrol(config.start(lab.folder())?, BOOT).await?;
        let api = lab.keep(appliance)?.api.clone();
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let told = lqx.ends(1, &format!("cluster update {}", broken.uki.display()))?;
        ensure!(told.contains("9.2.0 was not healthy there"), "{told}");
        let health = api.health_get().await?;
        ensure!(health.version == "9.1.0" && health.ready, "{health:?}");
        Ok(())
    })
}

/// One command: each of three hosts is emptied, restarted and waited for, and the cluster decides all the time.
#[test]
#[ignore = "takes a quarter of an hour: make testbed ONLY=update"]
fn update_of_three_hosts_by_one_command() -> Result<()> {
    let name = "update_of_three_hosts_by_one_command";
    lab_test_within(name, secs(3000), async |lab| {
        let old = Release::make(lab.folder(), "9.1.0", &arguments(), false)?;
        let new = Release::make(lab.folder(), "9.2.0", &arguments(), false)?;
        let machines = lab.machines_with_firmware(3, &old.disk()?)?;
        three_of(lab, machines).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let update = format!("cluster update {}", new.uki.display());
        lqx.ends(0, &update)?;
        for appliance in lab.appliances() {
            eventually("it sees all up to date", secs(120), async || {
                let hosts = appliance.api.host_list().await?.items;
                let well = |host: &Host| {
                    let works = host.phase == HostPhase::Up && host.maintenance.is_none();
                    works && host.version == "9.2.0"
                };
                Ok((hosts.len() == 3 && hosts.iter().all(well)).then_some(()))
            })
            .await?;
        }
        let again = lqx.call(&update)?;
        let told = String::from_utf8(again.stderr).context("what it says")?;
        ensure!(told.matches("runs 9.2.0 already").count() == 3, "{told}");
        Ok(())
    })
}

/// A VM that is made through the first host, which has the present build, runs on the second one, which has not.
async fn guest_across_builds(lab: &mut Lab) -> Result<()> {
    let [newer, older, _] = lab.appliances() else {
        bail!("not three appliances");
    };
    let place = older.api.system_get().await?;
    let name = place.hostname.context("it has no name")?;
    upload_guest(newer, &name).await?;
    let mut spec = demonstration("across")?;
    spec.host = Some(Ref::Name(name));
    let vm = start(&newer.api, &spec).await?;
    ensure!(Some(vm.host) == place.host, "it runs on {}", vm.host);
    let mut console = GuestConsole::open(&newer.api, vm.id).await?;
    console.ready(secs(240)).await?;
    Ok(())
}

/// A cluster of hosts of an older build, `LQX_OLDER` (its `dist/`): they get the present one in turns, as hosts that boot over the network do. Both work
/// together, and what the older one does not know can be used once the last of them is gone.
#[test]
#[ignore = "needs a built release"]
fn update_while_hosts_of_two_builds_work_together() -> Result<()> {
    let name = "update_while_hosts_of_two_builds_work_together";
    let older = Older::find()?;
    lab_test_within(name, secs(2400), async |lab| {
        let machines = lab.machines_with(3, &older.dist.join("initrd.lz4"))?;
        three_of(lab, machines).await?;
        let initrd = lab.file("initrd");
        for number in 0..3 {
            let updated = lab.appliances().get_mut(number).context("not three")?;
            let disk = updated.machine.disk()?;
            updated.machine.cut_power()?;
            updated.switch_on_with(direct_boot(&initrd, &artifacts::initrd()?, &disk)?)?;
            updated.ready(BOOT).await?;
            for appliance in lab.appliances() {
                all_up(appliance).await?;
                all_vote(appliance).await?;
                // Whatever both know goes through either.
                let user = UserCreate {
                    name: format!("user-{number}-{}", appliance.machine.pid()).parse()?,
                    role: Role::Viewer,
                    password: Secret("correct horse battery".to_owned()),
                };
                appliance.api.user_create(&user).await?;
            }
            println!("{} of 3 have the present build", number + 1);
            if number == 0 {
                guest_across_builds(lab).await?;
            }
            let mut vm = demonstration("web")?;
            vm.boot = BootSpec::Kernel {
                kernel: "nothing".parse()?,
                initrd: None,
                cmdline: String::new(),
            };
            // This machine type needs the current cluster level.
            vm.machine = Some(MachineType::Q35Lqx5);
            let api = &lab.appliances().get(number).context("not three")?.api;
            // There is no such kernel; as long as there is an older host, nobody gets so far.
            let wanted = match number {
                0 | 1 => ErrorCode::NotReady,
                _ => ErrorCode::NotFound,
            };
            eventually(
                &format!("it is refused as {wanted:?}"),
                secs(60),
                async || {
                    let refused = api.vm_create(&vm).await.err();
                    let code = refused.as_ref().and_then(ClientError::code);
                    ensure!(code == Some(wanted), "{refused:?}");
                    Ok(Some(()))
                },
            )
            .await?;
        }
        Ok(())
    })
}
