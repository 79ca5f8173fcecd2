//! Downloads from a URL, and the names of failed transfers.

use api::FaultCode;
use api::ids::ImageId;
use api::images::{ImageKind, ImagePhase};
use api::tasks::TaskKind;
use api::vms::CdromSpec;
use hostd_state::apply::snapshot;
use hostd_state::{Command, Report};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

const OLD: ImageId = ImageId(Uuid::from_u128(50));
const NEW: ImageId = ImageId(Uuid::from_u128(51));

fn report(image: ImageId, report: Report) -> Command {
    Command::ImageObserved {
        image,
        report,
        virtual_bytes: None,
    }
}

fn with_upload() -> World {
    let mut world = World::furnished();
    let create = world.image_create(OLD, "installer", ImageKind::Iso);
    world.ok(create);
    world
}

fn retry(world: &mut World) -> bool {
    let create = world.image_create(NEW, "Installer", ImageKind::Iso);
    world.apply(create).is_ok()
}

#[test]
fn only_a_stopped_upload_is_replaced() {
    let mut world = with_upload();
    world.ok(raise());
    assert!(!retry(&mut world));
    let interrupted = Command::ImageUploadInterrupted {
        image: OLD,
        fault: fault(FaultCode::UploadInterrupted),
    };
    world.ok(interrupted.clone());
    world.ok(report(OLD, Report::Progress(api::units::Percent(1))));
    assert!(!retry(&mut world), "the upload has resumed");
    world.ok(interrupted);
    assert!(retry(&mut world));
    assert_eq!(world.state.image(OLD).unwrap().phase, ImagePhase::Deleting);
    let (image, host) = (OLD, Some(HOST));
    world.ok(Command::ImageRemoved { image, host });
    assert!(world.state.image(OLD).is_none());
    assert_eq!(
        world.state.image_ref(&by_name("installer")).unwrap().id,
        NEW
    );
}

#[test]
fn a_failed_image_keeps_its_name_while_a_vm_or_an_older_host_needs_that() {
    let mut world = with_upload();
    world.ok(report(OLD, Report::Failed(fault(FaultCode::ImageUnusable))));
    assert!(!retry(&mut world), "older hosts refuse the name");
    world.ok(raise());
    assert!(retry(&mut world));

    let mut world = with_upload();
    world.ok(raise());
    world.ok(report(OLD, Report::Ready));
    let mut spec = vm_spec("web", 256);
    let image = Some(by_name("installer"));
    spec.cdroms = vec![CdromSpec { image }];
    world.ok(create(WEB, spec));
    world.ok(report(OLD, Report::Failed(fault(FaultCode::ImageLost))));
    assert!(!retry(&mut world));
}

#[test]
fn the_url_of_a_download_is_kept_only_until_the_download_ends() {
    for end in [Report::Ready, Report::Failed(fault(FaultCode::Unavailable))] {
        let mut world = World::furnished();
        world.ok(raise());
        let spec = json!({
            "name": "installer", "kind": "iso", "checksum": "0f".repeat(64),
            "url": "https://mirror.invalid/a.iso?key=hush",
        });
        let pull = Command::ImagePull {
            image: NEW,
            task: world.task(),
            host: HOST,
            spec: from_value(spec).unwrap(),
            source_url: "https://mirror.invalid/a.iso".to_owned(),
        };
        assert!(!format!("{pull:?}").contains("hush"));
        world.ok(pull);
        let has_url = |world: &World| {
            String::from_utf8_lossy(&snapshot::encode(&world.state).unwrap()).contains("hush")
        };
        world.ok(Command::ImageDownloaded {
            image: NEW,
            size_bytes: 7,
            sha256: "ab".repeat(32),
        });
        assert!(has_url(&world));
        world.ok(report(NEW, end));
        assert!(!has_url(&world));
        assert_eq!(world.state.image(NEW).unwrap().size_bytes, 7);
    }
}

#[test]
fn only_a_valid_nfs_url_needs_no_checksum_and_only_from_level_4() {
    let is_accepted = |level: u32, url: &str| {
        let mut world = World::furnished();
        world.ok(Command::LevelRaise { level });
        let spec = json!({"name": "web", "kind": "ova", "checksum": "", "url": url});
        let pull = Command::ImagePull {
            image: NEW,
            task: world.task(),
            host: HOST,
            spec: from_value(spec).unwrap(),
            source_url: url.to_owned(),
        };
        world.apply(pull).is_ok()
    };
    assert!(is_accepted(4, "nfs://nas/srv/web/web.vmx"));
    assert!(!is_accepted(3, "nfs://nas/srv/web/web.vmx"));
    for url in [
        "https://nas/web.ova",
        "nfs://nas/srv/",
        "nfs://nas/../web.vmx",
        "nfs:///web.vmx",
    ] {
        assert!(!is_accepted(4, url), "{url}");
    }
}

#[test]
fn a_cancelled_upload_task_deletes_its_image() {
    let mut world = with_upload();
    world.ok(raise());
    let task = world.newest_task(TaskKind::ImageUpload);
    world.ok(Command::TaskCancel { task });
    world.assert_cancelled(task);
    assert_eq!(world.state.image(OLD).unwrap().phase, ImagePhase::Deleting);
    world.assert_too_late(task);
}
