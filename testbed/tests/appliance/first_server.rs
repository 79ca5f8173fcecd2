//! A rack that boots from the network, the preinstalled image, and a stick with the ISO's files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use api::boot::HostKernelSettings;
use api::client::Client;
use api::hosts::{HostApproval, HostPhase};
use api::joining::JoinTokenCreate;
use api::users::Secret;
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::dist;
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::lab::{
    Appliance, BOOT, Lab, RAFT_ARGUMENTS, direct, lab_test, lab_test_within, set_up,
};
use testbed::machine::{Boot, FIRMWARE_CODE, FIRMWARE_VARIABLES, Hardware, Machine, MachineConfig};
use testbed::media;
use testbed::netboot::{BootNetwork, mac};
use testbed::release::variant;

use crate::boot::build_keys;

fn add_arguments(config: &mut MachineConfig, arguments: &str) {
    config
        .qemu_arguments
        .extend(arguments.split(' ').map(str::to_owned));
}

/// A blank machine whose first NIC has DHCP, but no boot server. Machine 1 boots by PXE, and the
/// others by HTTP.
fn rack_machine(lab: &Lab, network: &BootNetwork, port: u8) -> Result<Machine> {
    let disk = lab.file(&format!("rack-{port}.raw"));
    media::blank(&disk, 8 << 30)?;
    let mut config = MachineConfig::new(&format!("rack-{port}"), Boot::Firmware).disk(&disk);
    config.namespace = Some((network.namespace(), port));
    for protocol in ["IPv4", "IPv6"] {
        let name = format!("opt/org.tianocore/{protocol}PXESupport");
        let value = if port == 1 { "y" } else { "n" };
        config.firmware_options.push((name, value.to_owned()));
    }
    let arguments = format!(
        "-smbios type=1,serial=SN{port} -netdev user,id=other,restrict=on \
         -device virtio-net-pci,netdev=other,romfile=,mac=52:54:00:00:00:0{port}"
    );
    add_arguments(&mut config, &arguments);
    config.start(lab.folder())
}

/// All machines start at once. Two wait for their seeds, which need the first one's fingerprint.
/// The last has no name or token in its seed, so it is named by DHCP and needs approval.
#[test]
#[ignore = "on request, as root: `make prove GROUP=first-server`"]
fn a_rack_becomes_one_cluster_without_a_key_press() -> Result<()> {
    let name = "a_rack_becomes_one_cluster_without_a_key_press";
    lab_test_within(name, secs(1800), async |lab| {
        let folder = lab.file("published");
        fs::create_dir_all(folder.join("seeds"))?;
        let arguments = format!("{KERNEL_ARGUMENTS} {RAFT_ARGUMENTS}");
        fs::write(
            folder.join("limiquantix.efi"),
            variant("99.0", &arguments, &build_keys()?)?,
        )?;
        let publish = |file: &str, port: u8, rest: &str| {
            let seed = format!(
                "[network]\n\
                 address = {{ static = {{ address = '192.0.2.1{port}/24', gateway = '192.0.2.1' }} }}\n\
                 [install]\ndisk = 'lab-disk-0'\n{rest}\n"
            );
            fs::write(folder.join("draft"), seed)?;
            let file = format!("seeds/{}.toml", file.replace(':', "-"));
            fs::rename(folder.join("draft"), folder.join(file))
        };
        publish(&mac(0), 0, "hostname = 'rack-0'")?;
        let network = BootNetwork::start(&folder, &format!("dhcp-host={},rack-2\n", mac(2)))?;
        let machines = (0..3).map(|port| rack_machine(lab, &network, port));
        let mut machines = machines.collect::<Result<Vec<_>>>()?;

        let facts = Facts::wait(&mut machines[0], secs(720), |_| ())?;
        println!("the first host is up after {:.0?}", machines[0].age());
        let screens = || String::from_iter(machines.iter().map(|it| it.serial().screen() + "\n"));
        let client = |port: u8| -> Result<Client> {
            let address = network.forward(format!("192.0.2.1{port}:443"))?;
            Ok(Client::https(&address, facts.fingerprint.parse()?)?)
        };
        let api = client(0)?;
        let ready = eventually("the first host has its address", secs(120), async || {
            Ok(api.health_get().await?.ready.then_some(()))
        });
        ready.await.with_context(screens)?;
        let session = Secret(set_up(&api, facts.clone()).await?.token);
        let api = api.with_token(session.clone());

        let token = api.join_token_create(&JoinTokenCreate::default()).await?;
        let (fingerprint, token) = (token.fingerprint, token.secret.0);
        let join = format!("[join]\naddress = '192.0.2.10'\nfingerprint = '{fingerprint}'");
        publish(
            "SN1",
            1,
            &format!("hostname = 'rack-1'\n{join}\ntoken = '{token}'"),
        )?;
        publish(&mac(2), 2, &join)?;

        let pending = eventually("the last host asks to join", secs(600), async || {
            Ok(Some(api.host_get("rack-2").await?))
        });
        let pending = pending.await.with_context(screens)?;
        ensure!(pending.inventory.product.ends_with("SN2"), "{pending:?}");
        let code = testbed::cluster::join_code(&machines[2]).await?;
        api.host_approve(pending.id, &HostApproval { code }).await?;
        for port in 0..3 {
            let (name, own) = (
                format!("rack-{port}"),
                client(port)?.with_token(session.clone()),
            );
            let what = format!("{name} is a member at its own address");
            let member = eventually(&what, secs(240), async || {
                let host = api.host_get(name.as_str()).await?;
                ensure!(host.phase == HostPhase::Up, "{host:?}");
                ensure!(host.inventory.nics.len() == 2, "{host:?}");
                Ok((own.system_get().await?.host == Some(host.id)).then_some(()))
            });
            member.await.with_context(screens)?;
        }
        println!("the cluster is complete after {:.0?}", machines[0].age());
        Ok(())
    })
}

#[test]
fn the_disk_image_grows_names_a_slow_disk_and_applies_kernel_settings() -> Result<()> {
    const DISK_MIB: u64 = 200 << 10;
    const IOMMU: &str = "/sys/bus/pci/devices/0000:00:1f.2/iommu_group/type";
    const LATENCY: &str = "/sys/module/nvme_core/parameters/default_ps_max_latency_us";
    let name = "the_disk_image_grows_names_a_slow_disk_and_applies_kernel_settings";
    lab_test(name, async |lab| {
        let [disk, variables, spare] = ["disk.raw", "vars.fd", "spare.raw"].map(|it| lab.file(it));
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        media::copy(FIRMWARE_VARIABLES.as_ref(), &variables)?;
        media::blank(&spare, 64 << 20)?;
        let mut config = direct(lab.folder(), &disk)?;
        File::options()
            .write(true)
            .open(&disk)?
            .set_len(DISK_MIB << 20)?;
        // UEFI firmware starts the kernel, so that there are both variables and the lab agent.
        if let Boot::Direct { kernel, .. } = &mut config.boot {
            *kernel = dist("vmlinuz")?;
        }
        for drive in [
            format!("if=pflash,unit=0,format=raw,readonly=on,file={FIRMWARE_CODE}"),
            format!("if=pflash,unit=1,format=raw,file={}", variables.display()),
        ] {
            config.qemu_arguments.extend(["-drive".to_owned(), drive]);
        }
        config.spare = Some(spare);
        add_arguments(&mut config, "-device nvme,serial=empty");

        let mut first = config.clone();
        add_arguments(
            &mut first,
            "-blockdev null-co,node-name=slow,read-zeroes=on,latency-ns=11000000000 \
             -device virtio-scsi-pci -device scsi-hd,drive=slow,serial=SLOW",
        );
        let host = lab.keep(Appliance::enrol(first.start(lab.folder())?, BOOT).await?)?;
        println!("up with a slow disk after {:.0?}", host.machine.age());
        let [_, _, data] = image::layout::places(DISK_MIB << 20).context("no layout")?;
        let grown = format!("resized filesystem to {}", data.len / 4096);
        let log = host.agent()?.kernel_log()?;
        ensure!(log.contains(&grown), "no `{grown}` in {log}");
        let system = host.api.system_get().await?;
        let is_named = system.conditions.iter().any(|it| it.cause.contains("SLOW"));
        ensure!(is_named, "{system:?}");

        let id = system.host.context("no host ID")?;
        let mut request = HostKernelSettings::default();
        for setting in ["iommu=pt", "nvme_core.default_ps_max_latency_us=0"] {
            request.settings.push(setting.to_owned());
            let boot = host.api.host_kernel_settings_set(id, &request).await?;
            ensure!(boot.kernel_settings == request.settings, "{boot:?}");
        }
        let in_effect = |host: &mut Appliance| -> Result<[String; 2]> {
            let values = [host.agent()?.read(IOMMU)?, host.agent()?.read(LATENCY)?];
            Ok(values.map(|it| it.trim().to_owned()))
        };
        let before = in_effect(host)?;
        ensure!(before[0] != "identity" && before[1] != "0", "{before:?}");

        let access = lab.cut_power()?;
        let host = lab.keep(Appliance::known(config.start(lab.folder())?, access)?)?;
        host.ready(BOOT).await?;
        let after = in_effect(host)?;
        ensure!(after == ["identity", "0"], "{after:?}");
        Ok(())
    })
}

#[test]
fn a_stick_with_the_files_of_the_iso_boots_and_names_vmfs() -> Result<()> {
    let name = "a_stick_with_the_files_of_the_iso_boots_and_names_vmfs";
    lab_test(name, async |lab| {
        let [file, stick, disk] = ["boot.efi", "stick.raw", "disk.raw"].map(|it| lab.file(it));
        let mut extract = Command::new("xorriso");
        extract
            .args(["-osirrox", "on", "-indev"])
            .arg(dist("limiquantix.iso")?);
        let output = extract
            .args(["-extract", "/EFI/BOOT/BOOTX64.EFI"])
            .arg(&file)
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        media::bootable(&stick, &file)?;
        media::blank(&disk, 8 << 30)?;
        File::options()
            .write(true)
            .open(&disk)?
            .write_all_at(b"\x0d\xd0\x01\xc0", 1 << 20)?;

        let mut config = MachineConfig::new("installer", Boot::Firmware).disk(&disk);
        (config.hardware, config.medium) = (Hardware::Server, Some(stick));
        let machine = config.start(lab.folder())?;
        let serial = machine.serial();
        serial.wait_for_screen("choose the disk", BOOT)?;
        for text in ["installer medium", "UEFI yes", r"Address 10\.0\.2\.15"] {
            serial.wait_for_screen(text, secs(60))?;
        }
        println!("{}", serial.screen());
        serial.send("\r")?;
        serial.wait_for_screen("NOT blank: VMware VMFS datastore", secs(60))?;
        serial.wait_for_screen("No longer waiting for a seed", secs(60))?;
        Ok(())
    })
}
