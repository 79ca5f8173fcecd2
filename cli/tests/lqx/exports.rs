//! Exports. The daemon and the files are real; VM processes and storage engines are simulated.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;

use api::ErrorCode;
use api::exports::{ExportFormat, ExportPhase, VolumeExport};
use hostd_testing::eventually;

use crate::lab::Lab;

const KEY: &str = "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==";

#[track_caller]
fn run(lab: &Lab, line: &str) {
    let words = shlex::split(line).unwrap();
    let mut command = Command::new(&words[0]);
    let output = command.args(&words[1..]).current_dir(lab.file(""));
    let output = output.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

/// A disk with data at both ends and a hole in between.
fn write_disk(lab: &Lab, name: &str, mib: u64) {
    let file = File::create(lab.file(name)).unwrap();
    file.write_all_at(name.repeat(9000).as_bytes(), 777)
        .unwrap();
    file.write_all_at(b"end", (mib << 20) - 3).unwrap();
}

#[track_caller]
fn assert_exports_as(lab: &Lab, volume: &str, expected: &str) {
    for format in ["qcow2", "raw"] {
        let file = format!("out.{format}");
        lab.ok(&format!("volume export {volume} {file}"));
        run(
            lab,
            &format!("qemu-img compare -f raw -F {format} {expected} {file}"),
        );
        let allocated = fs::metadata(lab.file(&file)).unwrap().blocks() * 512;
        assert!(allocated < 1 << 20, "{file} takes {allocated} bytes");
    }
    run(lab, "qemu-img check out.qcow2");
    run(lab, "rm out.qcow2 out.raw");
}

#[test]
fn volumes_are_exported_from_every_type_of_pool_through_any_host() {
    let lab = Lab::start(2);
    fs::write(lab.file("key"), KEY).unwrap();
    write_disk(&lab, "disk.raw", 8);
    lab.ok("image upload disk.raw --host dev-2");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("pool create fast --lvm dev-2 --disk sim-1");
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key");
    lab.ok("pool create san --iscsi san.invalid/iqn.test --state-pool nas");
    for (name, flags) in [
        ("local", "--local"),
        ("linked", "--linked --local"),
        ("nas", "--pool nas"),
        ("fast", "--pool fast"),
        ("rbd", "--pool rbd"),
    ] {
        lab.ok(&format!(
            "volume create {name} --from-image disk.raw --host dev-2 {flags}"
        ));
        assert_exports_as(&lab, name, "disk.raw");
    }
    // The smallest simulated LUN has 1 MiB.
    write_disk(&lab, "lun.raw", 1);
    lab.ok("image upload lun.raw");
    lab.ok("volume create san --from-image lun.raw --pool san");
    assert_exports_as(&lab, "san", "lun.raw");
    // A LUN can be larger than its volume's record, and the guest uses all of it.
    let id = lab.json("volume show local")["id"]
        .as_str()
        .unwrap()
        .to_owned();
    write_disk(&lab, "grown.raw", 9);
    let file = lab.file(&format!("cluster/dev-2/data/volumes/{id}.raw"));
    let original = fs::read(&file).unwrap();
    fs::write(&file, fs::read(lab.file("grown.raw")).unwrap()).unwrap();
    assert_exports_as(&lab, "local", "grown.raw");
    fs::write(&file, original).unwrap();
    lab.prints(2, "volume export local out.img", "--format");
    lab.prints(1, "volume export local disk.raw", "already exists");
}

#[test]
fn an_exported_vm_imports_with_its_hardware_and_current_disks() {
    let lab = Lab::start(1);
    write_disk(&lab, "root.raw", 8);
    write_disk(&lab, "data.raw", 3);
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("image upload data.raw");
    lab.ok("volume create data --from-image data.raw --linked");
    lab.ok(
        "vm create web --image root.raw --disk data --vcpus 3 --memory 768M --os bsd --network lan",
    );
    lab.ok("vm snapshot create web first");
    // Stands in for the guest, which writes to the overlay after the snapshot.
    let id = lab.json("volume show web-disk0")["id"].clone();
    let id = id.as_str().unwrap();
    let overlay = format!("cluster/dev-1/data/volumes/{id}.1.qcow2");
    for target in [format!("qcow2 {overlay}"), "raw root.raw".to_owned()] {
        run(
            &lab,
            &format!("qemu-io -c 'write -P 9 1M 5k' -c 'write -z 0 64k' -f {target}"),
        );
    }

    lab.ok("vm start web");
    lab.prints(1, "vm export web web.ova", "not stopped");
    lab.prints(1, "volume export data out.raw", "not stopped");
    lab.ok("vm stop web");
    lab.prints(0, "vm export web web.ova", "snapshots are not exported");
    run(&lab, "tar -xf web.ova");
    run(&lab, "sha256sum --strict -c web.mf");
    run(&lab, "qemu-img compare root.raw web-disk1.vmdk");

    lab.ok("vm import web.ova copy --map lan=lan");
    let [original, copy] = ["web", "copy"].map(|name| lab.json(&format!("vm show {name}")));
    for field in ["/vcpus", "/memory", "/os", "/boot", "/nics/0/network"] {
        assert!(original.pointer(field).is_some(), "{field}");
        assert_eq!(original.pointer(field), copy.pointer(field), "{field}");
    }
    assert_exports_as(&lab, "copy-disk0", "root.raw");
    assert_exports_as(&lab, "copy-disk1", "data.raw");
}

#[test]
fn starting_the_vm_fails_a_download_and_no_file_remains() {
    let lab = Lab::start(2);
    lab.ok("volume create big --size 1G --host dev-2");
    lab.ok("vm create web --disk big --host dev-2");
    let api = lab.cluster.client(0).unwrap();
    let raw = VolumeExport {
        format: ExportFormat::Raw,
    };
    let (export, mut download) = lab.runtime.block_on(async {
        let export = api.volume_export("big", &raw).await.unwrap();
        let phase = async || api.export_get(export.host, export.id).await.unwrap().phase;
        while phase().await == ExportPhase::Preparing {}
        let download = api.export_download(export.host, export.id).await.unwrap();
        let again = api.export_download(export.host, export.id).await;
        assert_eq!(again.err().unwrap().code(), Some(ErrorCode::Gone));
        (export, download)
    });
    // The client does not read, and must not keep the VM from starting.
    lab.ok("vm start web");
    lab.runtime.block_on(async {
        while let Ok(chunk) = download.next().await {
            assert!(chunk.is_some(), "the download ended like a whole one");
        }
        let failed = api.export_get(export.host, export.id).await.unwrap();
        assert_eq!(failed.phase, ExportPhase::Failed);
        assert!(failed.error.unwrap().message.contains("is not stopped"));
    });

    lab.ok("vm stop web");
    let files = || {
        let entries = fs::read_dir(lab.file("")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        Vec::from_iter(names.filter(|name| name.starts_with("big")))
    };
    let mut lqx = lab.spawn("volume export big big.raw");
    assert!(eventually(|| !files().is_empty()));
    let pid = lqx.child.id();
    run(&lab, &format!("sh -c 'kill -STOP {pid}'"));
    assert!(files()[0].ends_with(".partial"));
    lab.ok("vm start web");
    run(&lab, &format!("sh -c 'kill -CONT {pid}'"));
    assert!(
        lqx.exits(1)
            .contains("the source changed during the export")
    );
    assert!(files().is_empty());
}
