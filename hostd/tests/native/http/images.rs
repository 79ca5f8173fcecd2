//! Disk images that are not raw: looked into when they are uploaded.

use std::time::Duration;

use api::appliances::{ApplianceFirmware, VmImport};
use api::client::Client;
use api::images::{ImageCreate, ImageFormat, ImageKind, ImagePhase};
use api::tasks::TaskPhase;
use api::{ErrorCode, FaultCode};
use hostd::fake::{DESCRIPTION, ova, qcow2_image, vmdk_image};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::journey::hex;
use super::lab::Lab;
use super::raw::Raw;

const WITHIN: Duration = Duration::from_secs(10);

fn spec(name: &str, format: ImageFormat, bytes: &[u8]) -> ImageCreate {
    ImageCreate {
        name: name.parse().unwrap(),
        kind: ImageKind::Disk,
        format,
        size_bytes: bytes.len() as u64,
        sha256: hex(&Sha256::digest(bytes)),
        host: None,
    }
}

async fn volume(admin: &Client, name: &str, image: &str, mib: u64) -> Result<(), api::ApiError> {
    let request =
        serde_json::from_value(json!({"name": name, "size": mib, "from_image": image})).unwrap();
    match admin.volume_create(&request).await {
        Ok(made) => {
            admin.task_wait(made.task, WITHIN).await.unwrap();
            Ok(())
        }
        Err(api::client::ClientError::Refused { error, .. }) => Err(error),
        Err(other) => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_image_says_how_large_its_disk_is_and_volumes_are_made_from_it() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let size = (20 << 20) + 512;
    for (format, name, bytes) in [
        (ImageFormat::Qcow2, "packed", qcow2_image(size, b"inside")),
        (ImageFormat::Vmdk, "foreign", vmdk_image(size, b"inside")),
    ] {
        let length = bytes.len() as u64;
        let create = admin
            .image_create(&spec(name, format, &bytes))
            .await
            .unwrap();
        assert_eq!(create.object.virtual_bytes, None);
        let image = admin
            .image_upload(name, std::io::Cursor::new(bytes), length, None)
            .await
            .unwrap();
        assert_eq!(image.phase, ImagePhase::Ready);
        assert_eq!(image.format, format);
        assert_eq!(image.virtual_bytes, Some(size));
        admin.task_wait(create.task, WITHIN).await.unwrap();

        let root = format!("root-{name}");
        let small = volume(&admin, &root, name, 20).await.unwrap_err();
        assert_eq!(small.code, ErrorCode::Invalid);
        assert!(small.hint.contains("at least 21 MiB"), "{small:?}");
        volume(&admin, &root, name, 21).await.unwrap();
    }
}

#[tokio::test]
async fn an_image_stays_as_long_as_there_are_linked_clones_of_it() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let bytes = qcow2_image(20 << 20, b"inside");
    let length = bytes.len() as u64;
    let request = spec("packed", ImageFormat::Qcow2, &bytes);
    admin.image_create(&request).await.unwrap();
    admin
        .image_upload("packed", std::io::Cursor::new(bytes), length, None)
        .await
        .unwrap();
    let request = |name: &str, image| {
        serde_json::from_value(
            json!({"name": name, "size": 64, "from_image": image, "clone": "linked"}),
        )
        .unwrap()
    };
    let alone = admin.volume_create(&request("alone", None)).await;
    let Err(api::client::ClientError::Refused { error, .. }) = alone else {
        panic!("{alone:?}");
    };
    assert_eq!(error.code, ErrorCode::Invalid);
    let made = admin
        .volume_create(&request("root", Some("packed")))
        .await
        .unwrap();
    admin.task_wait(made.task, WITHIN).await.unwrap();
    let listed = admin.volume_list().await.unwrap().items;
    assert_eq!(listed[0].cloning, api::volumes::Cloning::Linked);
    let said = serde_json::to_value(&listed[0]).unwrap();
    assert_eq!(said["clone"], "linked");

    let kept = admin.image_delete("packed").await;
    let Err(api::client::ClientError::Refused { error, .. }) = kept else {
        panic!("{kept:?}");
    };
    assert_eq!(error.code, ErrorCode::InUse);
    assert!(
        error.message.contains("`root` is a linked clone"),
        "{error:?}"
    );
    let gone = admin.volume_delete("root").await.unwrap();
    admin.task_wait(gone.task, WITHIN).await.unwrap();
    let gone = admin.image_delete("packed").await.unwrap();
    admin.task_wait(gone.task, WITHIN).await.unwrap();
}

#[tokio::test]
async fn an_image_that_cannot_be_used_fails_with_its_reason_and_nothing_of_it_stays() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let mut overlay = qcow2_image(1 << 20, b"");
    overlay[15] = 200;
    overlay[19] = 11;
    overlay[200..211].copy_from_slice(b"/etc/shadow");
    let mut delta = vmdk_image(1 << 20, b"");
    let at = delta.windows(9).position(|at| at == b"CID=fffff").unwrap();
    delta[at + 4] = b'0';
    let text = || b"no image at all".to_vec();
    let flat = b"# Disk DescriptorFile\ncreateType=\"monolithicFlat\"\nRW 9 FLAT \"/dev/sda\" 0";
    let (qcow2, vmdk) = (ImageFormat::Qcow2, ImageFormat::Vmdk);
    for (name, format, bytes, words) in [
        ("overlay", qcow2, overlay, "backing file"),
        ("text", qcow2, text(), "not a qcow2 image"),
        ("delta", vmdk, delta, "delta disk"),
        ("flat", vmdk, flat.to_vec(), "in other files"),
        ("letter", vmdk, text(), "not a VMDK image"),
    ] {
        let length = bytes.len() as u64;
        let create = admin
            .image_create(&spec(name, format, &bytes))
            .await
            .unwrap();
        let refused = admin
            .image_upload(name, std::io::Cursor::new(bytes), length, None)
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::ImageUnusable));
        let image = admin.image_get(name).await.unwrap();
        assert_eq!(image.phase, ImagePhase::Failed);
        let condition = image.condition.unwrap();
        assert_eq!(condition.code, FaultCode::ImageUnusable);
        assert!(condition.cause.contains(words), "{condition:?}");
        let task = admin.task_get(create.task, None).await.unwrap();
        let TaskPhase::Failed { error } = task.phase else {
            panic!("{task:?}");
        };
        assert_eq!(error.code, ErrorCode::ImageUnusable);
        let not_ready = volume(&admin, "root", name, 64).await.unwrap_err();
        assert_eq!(not_ready.code, ErrorCode::NotReady);
    }
    let files = std::fs::read_dir(lab.dir.path().join("data/images"));
    assert_eq!(files.unwrap().count(), 0);
}

/// A guest that has its raw disk look like an image of another format gains nothing.
#[tokio::test]
async fn what_was_said_to_be_raw_is_raw() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let bytes = qcow2_image(1 << 40, b"");
    let length = bytes.len() as u64;
    let request = spec("disk", ImageFormat::Raw, &bytes);
    admin.image_create(&request).await.unwrap();
    let image = admin
        .image_upload("disk", std::io::Cursor::new(bytes), length, None)
        .await
        .unwrap();
    assert_eq!(
        (image.format, image.virtual_bytes),
        (ImageFormat::Raw, None)
    );
    volume(&admin, "root", "disk", 1).await.unwrap();
}

#[tokio::test]
async fn a_disk_without_a_declared_format_is_detected() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let bytes = qcow2_image(7 << 20, b"");
    let length = bytes.len() as u64;
    let mut request = serde_json::to_value(spec("disk", ImageFormat::Raw, &bytes)).unwrap();
    request.as_object_mut().unwrap().remove("format");
    let mut raw = Raw::with_token(&lab, lab.secret("admin").await);
    let request = request.to_string();
    let created = raw.send("POST", "/api/v1/images", Some(&request)).await;
    assert!(created.status.is_success(), "{}", created.json());
    let image = admin.image_upload("disk", std::io::Cursor::new(bytes), length, None);
    let image = image.await.unwrap();
    assert_eq!(
        (image.format, image.virtual_bytes),
        (ImageFormat::Qcow2, Some(7 << 20))
    );
}

/// The power went between the last byte and the word that it had come.
#[tokio::test]
async fn an_upload_that_nobody_was_told_of_is_looked_into_again() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let good = qcow2_image(7 << 20, b"inside");
    let mut bad = good.clone();
    bad[35] = 1;
    let mut tasks = Vec::new();
    for (name, bytes) in [("good", good), ("bad", bad)] {
        let spec = spec(name, ImageFormat::Qcow2, &bytes);
        let create = admin.image_create(&spec).await.unwrap();
        let images = lab.dir.path().join("data/images");
        let unfinished = lab.dir.path().join(name);
        std::fs::write(&unfinished, bytes).unwrap();
        std::fs::rename(unfinished, images.join(create.object.id.to_string())).unwrap();
        tasks.push(create.task);
    }
    // Any change makes the host look at what it has.
    admin
        .image_create(&spec("another", ImageFormat::Raw, b"x"))
        .await
        .unwrap();
    admin.task_wait(tasks[0], WITHIN).await.unwrap();
    let image = admin.image_get("good").await.unwrap();
    assert_eq!(image.virtual_bytes, Some(7 << 20));
    admin.task_wait(tasks[1], WITHIN).await.unwrap_err();
    let image = admin.image_get("bad").await.unwrap();
    let condition = image.condition.unwrap();
    assert!(condition.cause.contains("encryption"), "{condition:?}");
}

#[tokio::test]
async fn a_vm_is_made_of_an_ova() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let network = json!({"name": "lan", "kind": {"isolated": {"subnet": "10.77.0.0/24"}}});
    let network = serde_json::from_value(network).unwrap();
    let made = admin.network_create(&network).await.unwrap();
    admin.task_wait(made.task, WITHIN).await.unwrap();
    let upload = async |name: &str, bytes: Vec<u8>| {
        let mut spec = spec(name, ImageFormat::Raw, &bytes);
        spec.kind = ImageKind::Ova;
        let length = bytes.len() as u64;
        admin.image_create(&spec).await.unwrap();
        let bytes = std::io::Cursor::new(bytes);
        admin.image_upload(name, bytes, length, None).await
    };
    let image = upload("exported", ova(DESCRIPTION, [b"a", b"b"])).await;
    let image = image.unwrap();
    assert_eq!(
        (image.phase, image.virtual_bytes),
        (ImagePhase::Ready, None)
    );
    let vm = image.appliance.unwrap();
    assert_eq!((vm.vcpus, vm.firmware), (2, ApplianceFirmware::Efi));

    let no_disk = volume(&admin, "root", "exported", 64).await.unwrap_err();
    assert_eq!(no_disk.code, ErrorCode::Invalid);
    let asked: VmImport = serde_json::from_value(json!({
        "name": "web", "memory": 256, "networks": {"VM Network": "lan"},
    }))
    .unwrap();
    let imported = admin.vm_import("exported", &asked).await.unwrap();
    assert_eq!(imported.vm.disks.len(), 2);
    assert_eq!(imported.vm.nics.len(), 1);
    assert_eq!(imported.volumes.len(), 2);
    let left_out = imported.warnings.concat();
    assert!(left_out.contains("`Storage` is dropped"), "{left_out}");
    for task in imported.tasks {
        admin.task_wait(task, WITHIN).await.unwrap();
    }
    let disk = admin.volume_get("web-disk1").await.unwrap();
    assert_eq!((disk.size.0, disk.attached_to), (5, Some(imported.vm.id)));
    let start = admin.vm_start("web").await.unwrap();
    admin.task_wait(start.task, WITHIN).await.unwrap();
    let again = admin.vm_import("exported", &asked).await.unwrap_err();
    assert_eq!(again.code(), Some(ErrorCode::Exists));

    let mut torn = ova(DESCRIPTION, [b"a", b"b"]);
    torn[600] ^= 1;
    let refused = upload("torn", torn).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::ImageUnusable));
    let condition = admin.image_get("torn").await.unwrap().condition.unwrap();
    assert!(condition.cause.contains("manifest"), "{condition:?}");
    assert!(admin.vm_import("torn", &asked).await.is_err());
}
