//! Imports that copy all data before the VM's first start.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use api::import_plans::ImportPhase;
use api::vms::VmPhase;
use hostd_vsphere::simulator::{DATASTORES, DiskSpec, NicSpec, PORT_GROUP, VmSpec};
use serde_json::json;
use testbed::nfs;
use vmm::disk::content::DeltaFormat::{SeSparse, VmfsSparse};

use super::disks::{self, MIB, pattern};
use super::fixture::{COPY, Fixture};

const MAC: &str = "00:50:56:aa:bb:01";
const VMX: &str = r#".encoding = "UTF-8"
config.version = "8"
virtualHW.version = "19"
displayName = "web"
guestOS = "debian12-64"
memSize = "256"
scsi0.present = "TRUE"
scsi0.virtualDev = "pvscsi"
scsi0:0.present = "TRUE"
scsi0:0.fileName = "web-000002.vmdk"
"#;

/// A folder of three VMs: a running one with flat disks, and one for each format of snapshots.
pub async fn plan(it: &mut Fixture<'_>) -> Result<()> {
    let in_folder = |name: &str| VmSpec {
        folder: "Production".to_owned(),
        ..VmSpec::new(name)
    };
    // The second disk ends within a block of the copy.
    let (mut first, second) = (pattern(1, 24 * MIB), pattern(2, 5 * MIB + 1536));
    first[3 * MIB + 512..13 * MIB].fill(0);
    let flat = it.vcenter.create_vm(&VmSpec {
        powered_on: true,
        disks: vec![
            it.flat_disk("flat-0", &first)?,
            DiskSpec {
                datastore: DATASTORES[1].to_owned(),
                ..it.flat_disk("flat-1", &second)?
            },
        ],
        nics: vec![NicSpec::vmxnet3(MAC, PORT_GROUP)],
        ..in_folder("flat")
    })?;
    let mut expected = vec![("flat", 0, first), ("flat", 1, second)];
    for (name, format) in [("vmfs-sparse", VmfsSparse), ("se-sparse", SeSparse)] {
        let directory = it.vcenter.directory(DATASTORES[0], name)?;
        let content = disks::write_chain(&directory, name, [format; 2])?;
        it.vcenter.create_vm(&VmSpec {
            disks: vec![DiskSpec {
                chain: disks::descriptors(name).to_vec(),
                ..DiskSpec::empty(content.len() as u64)
            }],
            snapshots: vec!["older".to_owned(), "newer".to_owned()],
            ..in_folder(name)
        })?;
        expected.push((name, 0, content));
    }
    let names = ["flat", "vmfs-sparse", "se-sparse"];
    let files = it.source_files(&names)?;

    let settings = json!({"selection": {"folders": ["Production"]}});
    it.create_plan("production", settings).await?;
    ensure!(it.vcenter.is_on(&flat)?, "the source is off too early");
    it.start_plan().await?;
    for (name, disk, content) in expected {
        it.reach(name, ImportPhase::Done, COPY).await?;
        it.compare(name, disk, &content).await?;
    }
    let vm = it.api.vm_get("flat").await?;
    let macs: Vec<_> = vm.nics.iter().map(|nic| nic.mac.as_str()).collect();
    ensure!(vm.phase == VmPhase::Stopped && macs == [MAC], "{vm:?}");
    ensure!(!it.vcenter.is_on(&flat)?, "the source still runs");
    ensure!(it.source_files(&names)? == files, "the source has changed");
    Ok(())
}

fn nfs_directory(it: &Fixture<'_>) -> PathBuf {
    it.export.join("web")
}

/// Writes the folder of a VM with snapshots into the NFS export. Returns its disk's content.
pub fn write_nfs_folder(it: &Fixture<'_>) -> Result<Vec<u8>> {
    let directory = nfs_directory(it);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("web.vmx"), VMX)?;
    disks::write_chain(&directory, "web", [VmfsSparse, SeSparse])
}

/// The host mounts that folder and imports its `.vmx` file.
pub async fn nfs_folder(it: &Fixture<'_>, content: &[u8]) -> Result<()> {
    let directory = nfs_directory(it);
    let files = disks::checksums(&directory)?;
    let url = format!("nfs://{}{}/web/web.vmx", nfs::ADDRESS, nfs::EXPORT);
    it.lqx.ends(0, &format!("vm import {url} web --local"))?;
    it.compare("web", 0, content).await?;
    ensure!(
        disks::checksums(&directory)? == files,
        "the export has changed"
    );
    Ok(())
}
