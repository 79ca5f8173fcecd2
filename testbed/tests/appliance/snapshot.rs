//! VMs that go back to what they were.

use std::fs;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::{TaskId, VmId};
use api::images::ImageKind;
use api::snapshots::{SnapshotCreate, SnapshotState};
use api::units::Mib;
use api::vms::{BootSpec, VmClone, VmPhase, VmUpdate};
use image::libraries;
use testbed::expect::{eventually, secs};
use testbed::guest::{
    GuestConsole, LOAD_DRIVERS, demonstration_with_disk, initramfs_with, phase, start,
};
use testbed::lab::lab_test;

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(180)).await?;
    Ok(())
}

async fn kill(api: &Client, vm: VmId) -> Result<()> {
    done(api, api.vm_kill(vm).await?.task).await
}

/// What a clone of a snapshot says, while its VM runs on.
async fn in_clone(api: &Client, vm: VmId, snapshot: &str, command: &str) -> Result<String> {
    let wanted = VmClone {
        name: format!("{snapshot}-clone").parse()?,
        snapshot: Some(snapshot.parse()?),
        host: None,
        pool: None,
        local: false,
        new_disk_identities: false,
    };
    let cloned = api.vm_clone(vm, &wanted).await?;
    for task in cloned.tasks {
        done(api, task).await?;
    }
    let clone = cloned.vm.id;
    done(api, api.vm_start(clone).await?.task).await?;
    let mut console = GuestConsole::open(api, clone).await?;
    console.ready(secs(180)).await?;
    let said = console.run(command, secs(60)).await?;
    kill(api, clone).await?;
    Ok(said)
}

#[test]
fn a_vm_goes_back_to_a_snapshot_of_when_it_ran() -> Result<()> {
    lab_test("a_vm_goes_back_to_a_snapshot_of_when_it_ran", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let vm = start(&api, &demonstration_with_disk(&api, "web").await?).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.ready(secs(180)).await?;
        let write = "echo before >/data/note && sync";
        console.run(write, secs(60)).await?;

        let name = "clean".parse()?;
        let memory = false;
        let wanted = SnapshotCreate {
            memory,
            ..SnapshotCreate::new(name)
        };
        let taken = api.vm_snapshot_take(vm.id, &wanted).await?;
        done(&api, taken.task).await?;
        let seen = api.vm_get(vm.id).await?.snapshots;
        let states: Vec<_> = seen.iter().map(|it| it.state).collect();
        ensure!(states == [SnapshotState::CrashConsistent], "{seen:?}");
        // The guest has noticed nothing, and writes over what is kept.
        let write = "grep before /data/note && echo after >/data/note && sync && echo 3 >/proc/sys/vm/drop_caches && cat /data/note";
        let said = console.run(write, secs(60)).await?;
        ensure!(said.ends_with("after"), "{said}");

        let said = in_clone(&api, vm.id, "clean", "cat /data/note").await?;
        ensure!(said == "before", "its clone reads {said:?}");
        kill(&api, vm.id).await?;
        let reverted = api.vm_snapshot_revert(vm.id, "clean").await?;
        done(&api, reverted.task).await?;
        done(&api, api.vm_start(vm.id).await?.task).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        let ready = console.ready(secs(180)).await?;
        ensure!(ready.boots == 2, "{ready:?}");
        let said = console.run("cat /data/note", secs(60)).await?;
        ensure!(said == "before", "it reads {said:?}");

        // With its memory: it goes on afterwards, and again from that moment.
        let write = "touch /tmp/here && echo warm >/data/warm && sync";
        console.run(write, secs(60)).await?;
        let (name, memory) = ("warm".parse()?, true);
        let wanted = SnapshotCreate {
            memory,
            ..SnapshotCreate::new(name)
        };
        let taken = api.vm_snapshot_take(vm.id, &wanted).await?;
        done(&api, taken.task).await?;
        phase(&api, vm.id, VmPhase::Running, secs(120)).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.run("rm /tmp/here", secs(60)).await?;
        // This one is an overlay, which the process that reads images writes over the copy of what is below.
        let said = in_clone(&api, vm.id, "warm", "cat /data/warm").await?;
        ensure!(said == "warm", "its clone reads {said:?}");
        kill(&api, vm.id).await?;
        // It has become another machine since.
        let other = VmUpdate {
            memory: Some(Mib(320)),
            display: Some(true),
            ..VmUpdate::default()
        };
        api.vm_update(vm.id, &other).await?;
        let reverted = api.vm_snapshot_revert(vm.id, "warm").await?;
        done(&api, reverted.task).await?;
        let back = phase(&api, vm.id, VmPhase::Suspended, secs(10)).await?;
        ensure!((back.memory, back.display) == (Mib(256), false), "{back:?}");
        done(&api, api.vm_start(vm.id).await?.task).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console
            .run("ls /tmp/here && cat /data/note", secs(60))
            .await?;

        // Merged by the process that reads images, behind the appliance's own walls.
        kill(&api, vm.id).await?;
        for name in ["clean", "warm", "undo-2", "undo-4"] {
            let deleted = api.vm_snapshot_delete(vm.id, name).await?;
            done(&api, deleted.task).await?;
        }
        ensure!(api.vm_get(vm.id).await?.snapshots.is_empty());
        Ok(())
    })
}

/// What a guest has written and not yet had put on its disk is in a snapshot if its agent runs: it is asked to hold its file systems still.
#[test]
#[ignore = "on request: `make testbed ONLY=a_snapshot_has_what_an_agent`"]
fn a_snapshot_has_what_an_agent_had_written_out() -> Result<()> {
    let name = "a_snapshot_has_what_an_agent_had_written_out";
    lab_test(name, async |lab| {
        let file = lab.file("initrd");
        let agent = initramfs_with(&["virtio_console"], |root, tree| {
            tree.file("agent/qemu-ga", 0o755, &root.join("usr/sbin/qemu-ga"))?;
            libraries::add(tree, root)
        })?;
        fs::write(&file, agent)?;
        let appliance = lab.prepared().await?;
        appliance.upload("agent", ImageKind::Initrd, &file).await?;
        let api = appliance.api.clone();
        let mut web = demonstration_with_disk(&api, "web").await?;
        if let BootSpec::Kernel { initrd, .. } = &mut web.boot {
            *initrd = Some("agent".parse()?);
        }
        let vm = start(&api, &web).await?.id;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(180)).await?;
        for command in [
            LOAD_DRIVERS,
            "mkdir /dev/virtio-ports",
            "for it in /sys/class/virtio-ports/*; do ln -s /dev/${it##*/} /dev/virtio-ports/$(cat $it/name); done",
            "/agent/qemu-ga -d -t /tmp -f /tmp/agent.pid",
        ] {
            console.run(command, secs(60)).await?;
        }
        eventually("its agent answers", secs(60), async || {
            Ok(Some(api.vm_agent(vm).await?))
        })
        .await?;

        console
            .run("sync; echo early >/data/note", secs(60))
            .await?;
        let wanted = SnapshotCreate::new("still".parse()?);
        let taken = api.vm_snapshot_take(vm, &wanted).await?;
        done(&api, taken.task).await?;
        let seen = api.vm_get(vm).await?.snapshots;
        let states: Vec<_> = seen.iter().map(|it| it.state).collect();
        ensure!(states == [SnapshotState::FilesystemConsistent], "{seen:?}");
        let write = "echo late >/data/note && sync && cat /data/note";
        let said = console.run(write, secs(60)).await?;
        ensure!(said == "late", "it does not go on: {said:?}");
        let said = in_clone(&api, vm, "still", "cat /data/note").await?;
        ensure!(said == "early", "its clone reads {said:?}");
        Ok(())
    })
}
