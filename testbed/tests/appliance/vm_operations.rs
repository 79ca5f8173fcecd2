//! Grows, clones, reverts, moves and deletes a VM with snapshots, while its guest checks its data.
//! The daemon is killed during each operation.

use std::fs;

use anyhow::{Result, ensure};
use api::client::Client;
use api::tasks::TaskPhase;
use api::vms::VmPhase;
use testbed::cluster::{form, hosts_up, upload_guest};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, phase, start_in_time};
use testbed::lab::{BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::nfs;

use crate::survival::daemon;

/// The file system stays in the first 64 MiB. The rest of the grown disk is used without one.
const FILES: &str = "cat /data/file-* | sha256sum";
const TAIL: &str = "dd if=/dev/vda bs=1M skip=64 iflag=direct 2>/dev/null | sha256sum";
const ZEROES: &str = "head -c 67108864 /dev/zero | sha256sum";
const WRITE_TAIL: &str = "dd if=/dev/urandom of=/dev/vda bs=1M seek=120 count=8 conv=fsync";

struct Guest(GuestConsole);

impl Guest {
    async fn of(api: &Client, vm: &str) -> Result<Self> {
        let id = api.vm_get(vm).await?.id;
        phase(api, id, VmPhase::Running, BOOT).await?;
        let mut console = GuestConsole::open(api, id).await?;
        console.ready(secs(180)).await?;
        Ok(Self(console))
    }

    async fn started(api: &Client, vm: &str) -> Result<Self> {
        start_in_time(api, api.vm_get(vm).await?.id).await?;
        Self::of(api, vm).await
    }

    /// The last line of the command's output.
    async fn run(&mut self, command: &str) -> Result<String> {
        let output = self.0.run(command, secs(180)).await?;
        Ok(output.lines().last().unwrap_or_default().to_owned())
    }

    async fn write(&mut self, name: &str) -> Result<()> {
        let command = format!("head -c 4194304 /dev/urandom >/data/file-{name} && sync");
        self.run(&command).await.map(drop)
    }

    /// Checksums of the files and of the disk's tail, read from the disk.
    async fn checksums(&mut self) -> Result<[String; 2]> {
        self.run("sync; echo 3 >/proc/sys/vm/drop_caches").await?;
        Ok([self.run(FILES).await?, self.run(TAIL).await?])
    }

    async fn expect(&mut self, expected: &[String; 2], after: &str) -> Result<()> {
        let found = self.checksums().await?;
        ensure!(found == *expected, "{after}: {found:?}, not {expected:?}");
        Ok(())
    }
}

/// Starts an operation, kills the daemon of `host`, and waits until no task is running.
async fn interrupt(lab: &mut Lab, lqx: &Lqx, host: usize, line: &str) -> Result<()> {
    let appliance = &mut lab.appliances()[host];
    let old = daemon(appliance)?;
    lqx.ends(0, &format!("{line} --no-wait"))?;
    appliance.agent()?.kill(old)?;
    eventually("the daemon has restarted", BOOT, async || {
        Ok((daemon(appliance)? != old).then_some(()))
    })
    .await?;
    appliance.ready(BOOT).await?;
    hosts_up(appliance, 2).await?;
    eventually("all tasks have ended", secs(300), async || {
        let tasks = appliance.api.task_list(None).await?.items;
        Ok((tasks.iter().all(|task| task.phase != TaskPhase::Running)).then_some(()))
    })
    .await
}

#[test]
#[ignore = "full tier: boots two appliances and five guests"]
fn a_guest_keeps_its_data_through_interrupted_vm_operations() -> Result<()> {
    lab_test_within("vm_operations", secs(2400), async |lab| {
        let export = lab.nfs_server()?.export();
        let machines = lab.machines(2)?;
        let hosts = form(lab, machines).await?;
        let (first, second) = (&hosts[0].name, &hosts[1].name);
        upload_guest(lab.appliance()?, first).await?;
        let api = lab.appliance()?.api.clone();
        nfs::make_pool(&api, "nas").await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let ok = |line: &str| lqx.ends(0, line);
        eventually("the cluster has raised its level", BOOT, async || {
            Ok(Some(ok(&format!("host overcommit {first} 200"))?))
        })
        .await?;
        ok(&format!(
            "volume create root --size 64M --local --host {first}"
        ))?;
        let create = async |name: &str, host: &api::names::Name| {
            let mut request = demonstration(name)?;
            request.host = Some(host.as_str().parse()?);
            api.vm_create(&request).await?;
            ok(&format!("vm disk add {name} root"))
        };
        create("web", first).await?;

        let mut guest = Guest::started(&api, "web").await?;
        guest.write("a").await?;
        let reverted = [guest.run(FILES).await?, guest.run(ZEROES).await?];
        ok("vm snapshot create web first")?;
        guest.write("b").await?;
        ok("vm snapshot create web second")?;
        let files = guest.run(FILES).await?;
        interrupt(lab, &lqx, 0, "volume resize root --size 128M").await?;
        let reopen = async || GuestConsole::open(&api, api.vm_get("web").await?.id).await;
        guest.0 = reopen().await?;
        let grown = "until [ $(cat /sys/block/vda/size) = 262144 ]; do sleep 1; done";
        guest.run(grown).await?;
        guest.expect(&[files, reverted[1].clone()], "grown").await?;

        guest.run(WRITE_TAIL).await?;
        guest.write("c").await?;
        let cloned = guest.checksums().await?;
        interrupt(lab, &lqx, 0, "vm clone web copy --pool nas").await?;
        ensure!(api.vm_get("web").await?.snapshots.len() == 2);
        guest.0 = reopen().await?;
        guest.expect(&cloned, "the clone's source").await?;
        let mut copy = Guest::started(&api, "copy").await?;
        copy.expect(&cloned, "the clone").await?;

        interrupt(lab, &lqx, 0, "vm snapshot revert web first").await?;
        let mut guest = Guest::of(&api, "web").await?;
        guest.expect(&reverted, "reverted").await?;

        guest.run(WRITE_TAIL).await?;
        ok("vm snapshot create web third")?;
        guest.write("d").await?;
        let last = guest.checksums().await?;
        ok("vm stop web")?;
        let line = format!("vm move web --to {second}");
        interrupt(lab, &lqx, 0, &line).await?;
        // An interrupted move fails and leaves the VM where it was.
        eventually("the VM has moved", secs(300), async || {
            if api.vm_get("web").await?.host != hosts[1].id {
                ok(&line)?;
            }
            Ok(Some(()))
        })
        .await?;
        let mut guest = Guest::started(&api, "web").await?;
        guest.expect(&last, "moved").await?;

        ok("vm stop web")?;
        interrupt(lab, &lqx, 1, "vm delete web --purge").await?;
        ensure!(api.vm_get("web").await.is_err(), "the VM still exists");
        create("heir", second).await?;
        let mut guest = Guest::started(&api, "heir").await?;
        guest.expect(&last, "snapshots merged").await?;

        ok("vm snapshot create copy doomed")?;
        ok("vm stop copy")?;
        ok("vm delete copy --volumes --purge")?;
        ensure!(fs::read_dir(export.join("volumes"))?.count() == 0);
        Ok(())
    })
}
