//! Exports of real volumes, checked by `qemu-img`, `tar`, `sha256sum` and the importer.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use api::FaultCode;
use api::ids::VolumeId;
use api::units::{Mib, Millis};
use api::vms::{DiskBus, Firmware, NicModel, Os};
use sha2::{Digest, Sha256};

use super::*;
use crate::convert::{self, Converter, Found};
use crate::file::overlays::tests::{Pool, SIZE};
use crate::fixtures::OpenConverter;
use crate::{Progress, VolumePlan};

/// Maps three ranges of an overlay at a time, so that reads cross batches.
#[derive(Debug)]
struct SmallBatches;

impl Converter for SmallBatches {
    fn run(
        &self,
        job: convert::Job,
        image: &File,
        volume: Option<&File>,
        progress: Option<&Progress>,
    ) -> Result<Found, convert::ConvertError> {
        const RECORD_BYTES: u64 = 16;
        Ok(
            match (job, OpenConverter.run(job, image, volume, progress)?) {
                (convert::Job::Map { .. }, Found::Disk(len)) => {
                    Found::Disk(len.min(3 * RECORD_BYTES))
                }
                (_, found) => found,
            },
        )
    }
}

async fn open(pool: &Pool, volume: (VolumeId, u64), files: &[u32]) -> Disk {
    let converter: Arc<dyn Converter> = Arc::new(SmallBatches);
    let disk = Disk::open(&pool.host, &converter, volume, files, pool.linked);
    disk.await.unwrap()
}

fn machine(bus: DiskBus) -> Machine {
    Machine {
        name: "Web (01)".parse().unwrap(),
        notes: "</Annotation> & \"more\"\u{1}".to_owned(),
        os: Os::Windows11,
        vcpus: 3,
        memory: Mib(1536),
        firmware: Firmware::Uefi,
        secure_boot: false,
        boot_order: Vec::new(),
        nested_virtualization: false,
        bus,
        cdroms: 1,
        scsi: Vec::new(),
        slot_numbers: Default::default(),
        nics: vec![(NicModel::Virtio, "R&D <lan>".to_owned())],
        exported_at: Millis(1_700_000_000_000),
    }
}

fn export(job: Job, path: &Path) -> u64 {
    let prepared = job.prepare(&mut |_| Ok(())).unwrap();
    let size = prepared.size_bytes();
    prepared.write(&mut File::create(path).unwrap()).unwrap();
    assert_eq!(fs::metadata(path).unwrap().len(), size);
    size
}

fn succeeds(dir: &Path, line: &str) -> bool {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap());
    let output = command.args(words).current_dir(dir).output().unwrap();
    println!("{line}: {output:?}");
    output.status.success()
}

/// Exports a disk in all formats, compares each with the raw file `expected`, and returns the sizes
/// of the qcow2 image and the OVA.
async fn check_formats(pool: &Pool, volume: (VolumeId, u64), files: &[u32]) -> [u64; 2] {
    let dir = pool.data.path();
    let qcow2 = Job::Qcow2(open(pool, volume, files).await);
    let ova = Job::Ova(
        machine(DiskBus::Virtio),
        vec![open(pool, volume, files).await],
    );
    let sizes = [
        export(qcow2, &dir.join("out.qcow2")),
        export(ova, &dir.join("out.ova")),
    ];
    for line in [
        "qemu-img check -f qcow2 out.qcow2",
        "qemu-img compare -f raw -F qcow2 expected out.qcow2",
        "tar -xf out.ova",
        "sha256sum --strict -c web-01.mf",
        "qemu-img check -f vmdk web-01-disk1.vmdk",
        "qemu-img compare -f raw -F vmdk expected web-01-disk1.vmdk",
    ] {
        assert!(succeeds(dir, line), "{line}");
    }
    sizes
}

#[tokio::test]
async fn every_format_holds_what_the_guest_reads_through_snapshots_and_a_linked_base() {
    for pool in [Pool::new().await, Pool::linked().await] {
        pool.write(&[0], 4000, 4);
        for (number, chain) in [(1, &[1, 0][..]), (2, &[2, 1, 0])] {
            let created = pool
                .host
                .create_overlay(pool.overlay(number), number - 1, SIZE, false);
            created.await.unwrap();
            for sector in (500..8000).step_by(600 + 300 * number as usize) {
                pool.write(chain, sector, 1 + number as u8);
            }
        }
        pool.write(&[2, 1, 0], 4000, 0);
        let (dir, volume) = (pool.data.path(), (pool.volume, SIZE));
        for chain in [&[0][..], &[1, 0], &[2, 1, 0]] {
            let expected = pool.read_all(chain);
            fs::write(dir.join("expected"), &expected).unwrap();
            check_formats(&pool, volume, chain).await;
            export(Job::Raw(open(&pool, volume, chain).await), &dir.join("raw"));
            assert!(fs::read(dir.join("raw")).unwrap() == expected, "{chain:?}");
        }
    }
}

#[tokio::test]
async fn a_linked_clone_that_has_grown_ends_in_zeroes() {
    let pool = Pool::linked().await;
    pool.write(&[0], 8000, 4);
    let mut expected = pool.read_all(&[0]);
    expected.resize(2 * SIZE as usize, 0);
    fs::write(pool.data.path().join("expected"), expected).unwrap();
    check_formats(&pool, (pool.volume, 2 * SIZE), &[0]).await;
}

#[tokio::test]
async fn holes_and_zeroes_take_no_space_and_truncation_is_detected() {
    const LARGE: u64 = 100 << 30;
    let pool = Pool::new().await;
    let dir = pool.data.path();
    let path = dir.join(format!("volumes/{}.raw", pool.volume));
    let file = File::create(&path).unwrap();
    file.set_len(LARGE).unwrap();
    fs::hard_link(path, dir.join("expected")).unwrap();
    let sizes = check_formats(&pool, (pool.volume, LARGE), &[0]).await;
    assert!(sizes.iter().all(|size| *size <= 256 << 10), "{sizes:?}");

    let incompressible: Vec<u8> = (0..8192_u32)
        .flat_map(|index| Sha256::digest(index.to_le_bytes()))
        .collect();
    file.write_all_at(&vec![0; 4 << 20], 1 << 30).unwrap();
    for at in [12_345, (512 << 20) - 70_000, LARGE - (256 << 10)] {
        file.write_all_at(&incompressible, at).unwrap();
    }
    let sizes = check_formats(&pool, (pool.volume, LARGE), &[0]).await;
    assert!(sizes.iter().all(|size| *size < 2 << 20), "{sizes:?}");

    for (name, size) in ["out.qcow2", "out.ova"].into_iter().zip(sizes) {
        let file = File::options().write(true).open(dir.join(name)).unwrap();
        file.set_len(size - (128 << 10)).unwrap();
    }
    assert!(!succeeds(dir, "qemu-img check -f qcow2 out.qcow2"));
    assert!(examine(&dir.join("out.ova")).is_err());
}

fn examine(path: &Path) -> Result<Found, convert::ConvertError> {
    OpenConverter.run(
        convert::Job::Appliance,
        &File::open(path).unwrap(),
        None,
        None,
    )
}

#[tokio::test]
async fn the_importer_reads_the_hardware_and_the_disks_in_order() {
    let pool = Pool::new().await;
    let path = pool.data.path().join("out.ova");
    let mut volumes = Vec::new();
    for mib in 1..=16 {
        let plan = VolumePlan::empty(VolumeId::mint(), mib << 20);
        volumes.push((plan.volume, plan.size_bytes));
        let created = pool.host.create(plan, Progress::new(Percent(0)));
        created.await.unwrap();
    }
    for bus in [DiskBus::Virtio, DiskBus::Nvme] {
        let mut disks = Vec::new();
        for volume in &volumes {
            disks.push(open(&pool, *volume, &[0]).await);
        }
        export(Job::Ova(machine(bus), disks), &path);
        let Found::Appliance(vm) = examine(&path).unwrap() else {
            panic!("not an appliance");
        };
        assert_eq!(
            (vm.name.as_str(), vm.vcpus, vm.memory, vm.os),
            ("Web (01)", 3, Mib(1536), Os::Windows11)
        );
        assert_eq!(vm.firmware, api::appliances::ApplianceFirmware::Efi);
        assert_eq!(vm.nics[0].network, "R&D <lan>");
        let sizes = vm.disks.iter().map(|disk| disk.virtual_bytes);
        assert!(sizes.eq(volumes.iter().map(|(_, size)| *size)));
    }
}

#[tokio::test]
async fn an_export_and_a_writer_exclude_each_other() {
    let pool = Pool::new().await;
    let disk = open(&pool, (pool.volume, SIZE), &[0]).await;
    let refused = pool.host.open(pool.volume, false).await.unwrap_err();
    assert_eq!(refused.code, FaultCode::VolumeInUse);
    drop(disk);
    let _writer = pool.host.open(pool.volume, false).await.unwrap();
    let converter: Arc<dyn Converter> = Arc::new(OpenConverter);
    let disk = Disk::open(&pool.host, &converter, (pool.volume, SIZE), &[0], None);
    assert_eq!(disk.await.unwrap_err().code, FaultCode::VolumeInUse);
}

#[tokio::test]
async fn a_changed_short_or_corrupt_source_fails_the_export() {
    let pool = Pool::new().await;
    let volume = (pool.volume, SIZE);
    let disks = vec![open(&pool, volume, &[0]).await];
    let job = Job::Ova(machine(DiskBus::Virtio), disks);
    let prepared = job.prepare(&mut |_| Ok(())).unwrap();
    pool.write(&[0], 1, 9);
    let changed = prepared.write(&mut io::sink()).unwrap_err();
    assert!(matches!(changed, ExportError::Changed), "{changed:?}");

    let converter: Arc<dyn Converter> = Arc::new(OpenConverter);
    let short = Disk::open(&pool.host, &converter, (pool.volume, 2 * SIZE), &[0], None);
    assert!(short.await.unwrap_err().cause.contains("bytes are stored"));

    let created = pool.host.create_overlay(pool.overlay(1), 0, SIZE, false);
    created.await.unwrap();
    let overlay = pool.host.open_overlay(pool.overlay(1), false).await;
    // The first L1 entry points past the end of the file.
    let entry = (1_u64 << 40).to_be_bytes();
    overlay.unwrap().write_all_at(&entry, 3 << 16).unwrap();
    let job = Job::Qcow2(open(&pool, volume, &[1, 0]).await);
    let corrupt = job.prepare(&mut |_| Ok(())).unwrap_err();
    assert!(matches!(corrupt, ExportError::Overlay(_)), "{corrupt:?}");
}
