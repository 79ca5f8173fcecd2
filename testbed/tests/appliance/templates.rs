//! Stock cloud-init in Debian's cloud kernel configures VMs that are deployed from templates.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::images::ImageKind;
use api::vms::{Vm, VmPhase};
use testbed::artifacts::dist;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start_in_time};
use testbed::lab::{INITRD, KERNEL, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::{cluster, debian_cloud, media, needs};

use crate::steps::save_logs;

const BOOT: Duration = secs(1200);
const COMMAND: Duration = secs(180);
const COPY_SEED: &str = "dd if=/dev/vdb bs=64k iflag=direct status=none of=";
/// What a failure prints of the guest.
const EVIDENCE: [&str; 4] = [
    "wc -c /run/seed.*; cmp -l /run/seed.old /run/seed.new | head",
    "dmesg | tail -n 60",
    "cat /run/cloud-init/result.json",
    "tail -n 40 /var/log/cloud-init.log",
];
const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH \"a\": #ü";
/// As Notepad saves it. RSA keys and locales would take minutes under emulation.
const USER_DATA: &str = "\u{feff}#cloud-config\r\nlocale: false\r\nssh_genkeytypes: [ed25519]\r\n\
    runcmd:\r\n  - hostname >> /root/instances\r\n";
/// A root shell on the serial port, in place of the login prompt.
const CMDLINE: &str = "root=/dev/vda rw quiet no_timer_check console=ttyS0 systemd.show_status=0 \
    systemd.debug_shell=ttyS0 systemd.mask=serial-getty@ttyS0.service";

/// Waits for cloud-init to finish, and checks the identity that the guest has taken.
async fn configured(api: &Client, name: &str) -> Result<(Vm, GuestConsole)> {
    let vm = api.vm_get(name).await?;
    let mut console = GuestConsole::open(api, vm.id).await?;
    let finished = r"Cloud-init v\S+ \S+ finished at .* Datasource (.*)\.\s+Up";
    let source = console.wait_for(finished, BOOT).await?.concat();
    ensure!(source.contains("NoCloud [seed=/dev/vdb]"), "{source}");
    console.line("exec sh").await?;
    // Until the new shell prompts, the terminal may be in Bash's mode, which does not echo.
    console.wait_for(r"exec sh[^#]*# ", COMMAND).await?;
    // Level 1 would still print a soft lockup, as after a slow resume, into a command's output.
    console
        .run(
            "PS1=; stty cols 1000; echo 0 >/proc/sys/kernel/printk",
            COMMAND,
        )
        .await?;
    let settings = vm.cloud_init.as_ref().context("no cloud-init settings")?;
    for (command, expected) in [
        ("hostname", name),
        (
            "cat /var/lib/cloud/data/instance-id",
            settings.instance_id.as_str(),
        ),
        ("cat /sys/class/dmi/id/product_uuid", &vm.uuid.to_string()),
        ("cat /sys/class/net/eth0/address", vm.nics[0].mac.as_str()),
        ("cat /home/debian/.ssh/authorized_keys", KEY),
        ("cat /sys/block/vdb/ro", "1"),
    ] {
        let actual = console.run(command, COMMAND).await?;
        ensure!(actual == expected, "{command}: {actual}");
    }
    Ok((vm, console))
}

/// Compares the guest's seed disk with its earlier copy.
async fn seed_is_unchanged(api: &Client, vm: &Vm) -> Result<GuestConsole> {
    let mut console = GuestConsole::open(api, vm.id).await?;
    let compare = format!("{COPY_SEED}/run/seed.new && cmp /run/seed.old /run/seed.new");
    console.run(&compare, COMMAND).await?;
    Ok(console)
}

/// Prints each running VM and what its guest can still tell, and saves the host's logs.
async fn print_evidence(lab: &mut Lab) -> Result<()> {
    save_logs(lab).await;
    let api = &lab.appliance()?.api;
    for vm in api.vm_list().await?.items {
        println!("--- {vm:?}");
        if vm.phase != VmPhase::Running {
            continue;
        }
        let mut console = GuestConsole::open(api, vm.id).await?;
        for command in EVIDENCE {
            // The error of a guest that does not answer includes its console's output.
            let output = console.run(&format!("{command}; true"), COMMAND).await?;
            println!("--- {command}\n{output}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "boots Debian twice: make testbed ONLY=template"]
fn template_clones_are_configured_by_cloud_init() -> Result<()> {
    let name = "template_clones_are_configured_by_cloud_init";
    if let Some(reason) = debian_cloud::missing() {
        needs::skip(name, reason);
        return Ok(());
    }
    let guest = debian_cloud::files()?;
    lab_test_within(name, secs(3600), async |lab| {
        let outcome = Box::pin(deploy_twice(lab, &guest)).await;
        if outcome.is_err()
            && let Err(error) = print_evidence(lab).await
        {
            println!("--- no further evidence: {error:#}");
        }
        outcome
    })
}

async fn deploy_twice(lab: &mut Lab, guest: &Path) -> Result<()> {
    let started = Instant::now();
    let log = |what: &str| println!("{:4} s: {what}", started.elapsed().as_secs());
    let (key, user_data) = (lab.file("id.pub"), lab.file("user.yaml"));
    fs::write(&key, KEY)?;
    fs::write(&user_data, USER_DATA)?;
    let files = format!(
        "--ssh-key {} --user-data {}",
        key.display(),
        user_data.display()
    );
    let appliance = lab.prepared().await?;
    let api = appliance.api.clone();
    for (file, kind) in [
        ("vmlinuz", ImageKind::Kernel),
        ("initrd.img", ImageKind::Initrd),
        ("root.raw", ImageKind::Disk),
    ] {
        appliance.upload(file, kind, &guest.join(file)).await?;
    }
    let lqx = Lqx::find(lab)?;
    lqx.login(lab, 0)?;
    log("uploaded");

    // `Lqx` splits its command line at spaces.
    let request = serde_json::json!({
        "name": "debian", "image": "root.raw", "disk_size": 640,
        "settings": {
            "memory": 512, "nics": [{"network": "lab"}],
            "boot": {"kernel": {"kernel": "vmlinuz", "initrd": "initrd.img", "cmdline": CMDLINE}},
        },
    });
    api.template_create(&serde_json::from_value(request)?)
        .await?;
    let network = "--ip 10.77.0.200/24 --gateway 10.77.0.1 --dns 10.77.0.1";
    lqx.ends(
        0,
        &format!("vm create web --template debian --count 2 {files} {network}"),
    )?;
    lqx.ends(0, "vm start web-2")?;
    let (web, mut console) = configured(&api, "web-2").await?;
    log("the first clone is configured");
    let routes = console.run("ip -4 route", COMMAND).await?;
    ensure!(
        routes.contains("default via 10.77.0.1 ") && routes.contains("src 10.77.0.201"),
        "{routes}"
    );
    let drivers = console
        .run("find /lib/modules -name 'ahci.ko*' | wc -l", COMMAND)
        .await?;
    println!("AHCI modules of the cloud kernel: {drivers}");

    // A new VM process generates the same seed.
    let copy = format!("{COPY_SEED}/run/seed.old && grep -qa web-2 /run/seed.old");
    console.run(&copy, COMMAND).await?;
    lqx.ends(0, "vm suspend web-2")?;
    lqx.ends(0, "vm start web-2")?;
    seed_is_unchanged(&api, &web).await.context("resumed")?;
    lqx.ends(0, "vm live-upgrade web-2")?;
    let mut console = seed_is_unchanged(&api, &web).await.context("upgraded")?;
    console.run("sync", COMMAND).await?;
    lqx.ends(0, "vm power-off web-2")?;
    log("resumed and live-upgraded");

    // A template of a guest that has already run cloud-init, and that is deleted in use.
    lqx.ends(0, "template create golden --from-vm web-2 --timeout 900")?;
    lqx.ends(0, &format!("vm create db --template golden {files}"))?;
    lqx.ends(0, "template delete golden --purge")?;
    lqx.ends(0, "vm start db")?;
    log("the second template is deployed");
    let (_, mut console) = configured(&api, "db").await?;
    let instances = console.run("cat /root/instances", COMMAND).await?;
    ensure!(instances == "web-2\ndb", "{instances}");
    let leased = api
        .vm_get("db")
        .await?
        .nics
        .remove(0)
        .address
        .context("no DHCP lease")?;
    let routes = console.run("ip -4 route", COMMAND).await?;
    ensure!(routes.contains(&format!("src {leased}")), "{routes}");
    log("the second clone is configured");
    Ok(())
}

#[test]
#[ignore = "full tier"]
fn template_clone_keeps_its_seed_media_through_a_live_migration() -> Result<()> {
    lab_test_within("template_migration", secs(1800), async |lab| {
        let machines = lab.machines(2)?;
        cluster::form(lab, machines).await?;
        let disk = lab.file("disk.raw");
        media::blank(&disk, 16 << 20)?;
        let appliance = lab.appliance()?;
        for (name, kind, file) in [
            (KERNEL, ImageKind::Kernel, dist("guest/vmlinuz")?),
            (INITRD, ImageKind::Initrd, dist("guest/initrd")?),
            ("disk", ImageKind::Disk, disk),
        ] {
            appliance.upload(name, kind, &file).await?;
        }
        let api = appliance.api.clone();
        let template = serde_json::from_value(serde_json::json!({
            "name": "demo", "image": "disk",
            "settings": {"memory": 256, "boot": demonstration("demo")?.boot},
        }))?;
        eventually("the cluster level is raised", COMMAND, async || {
            Ok(Some(api.template_create(&template).await?))
        })
        .await?;
        let deploy = serde_json::from_value(serde_json::json!({
            "name": "web", "cloud_init": {}, "settings": {"ovf_environment": "<Environment/>"},
        }))?;
        let vm = api.template_deploy("demo", &deploy).await?.vms.remove(0).vm;
        start_in_time(&api, vm.id).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.ready(BOOT).await?;
        // The guest's kernel has no driver for the CD, but sees its AHCI controller.
        console
            .run("grep 0x010601 /sys/bus/pci/devices/*/class", COMMAND)
            .await?;
        let read = "dd if=/dev/vdb bs=64k iflag=direct status=none | grep -a local-hostname";
        ensure!(console.run(read, COMMAND).await? == "local-hostname: \"web\"");

        // The destination generates the seed from the current settings.
        let changed = serde_json::from_value(serde_json::json!({"hostname": "shop"}))?;
        (api.clone().accepting_risk(true))
            .vm_cloud_init_set(vm.id, &changed)
            .await?;
        let anywhere = serde_json::from_value(serde_json::json!({}))?;
        let migration = eventually("the VM can migrate", COMMAND, async || {
            Ok(Some(api.vm_migrate(vm.id, &anywhere).await?))
        });
        api.task_wait(migration.await?.task, BOOT).await?;
        ensure!(api.vm_get(vm.id).await?.host != vm.host);
        let mut console = GuestConsole::open(&api, vm.id).await?;
        ensure!(console.run(read, COMMAND).await? == "local-hostname: \"shop\"");
        Ok(())
    })
}
