//! Two hosts of one cluster: what lives on one is served by the other too.

use std::time::Duration;

use api::ErrorCode;
use api::client::Client;
use api::endpoints::REQUEST_ID;
use api::ids::RequestId;
use api::images::{ImageCreate, ImageFormat, ImageKind, ImagePhase};
use api::system::{PowerAction, PowerRequest};
use api::units::Mib;
use api::vms::MemoryTarget;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::journey::{hex, image, vm_spec};
use super::lab::{Lab, SCROLLBACK};
use super::raw::Raw;

const WITHIN: Duration = Duration::from_secs(10);

/// A host, the other one with a VM `web`, and clients of both.
async fn pair() -> (Lab, Lab, Client, Client) {
    let here = Lab::new().await;
    let admin = here.admin().await;
    let there = here.beside("beta").await;
    let neighbour = there.sign_in("admin").await;
    image(&neighbour, "kernel", b"vmlinuz").await;
    let mut spec = vm_spec();
    spec.display = Some(true);
    neighbour.vm_create(&spec).await.unwrap();
    (here, there, admin, neighbour)
}

#[tokio::test]
async fn a_console_is_reached_through_another_host() {
    let (_here, _there, admin, _) = pair().await;
    let mut serial = admin.vm_serial("web").await.unwrap();
    let work = async {
        let mut screen = Vec::new();
        while screen.len() < SCROLLBACK.len() {
            screen.extend(serial.receive().await.unwrap().unwrap());
        }
        assert_eq!(screen, SCROLLBACK);
        serial.send(b"root\n").await.unwrap();
        let mut echo = Vec::new();
        while echo.len() < 5 {
            echo.extend(serial.receive().await.unwrap().unwrap());
        }
        assert_eq!(echo, b"ROOT\n");
        let (mut sender, mut receiver) = serial.split();
        sender.close().await.unwrap();
        assert_eq!(receiver.receive().await.unwrap(), None);
    };
    timeout(WITHIN, work).await.unwrap();

    let mut display = admin.vm_display("web").await.unwrap();
    let hello = timeout(WITHIN, display.receive()).await.unwrap();
    assert!(hello.unwrap().unwrap().starts_with(b"RFB 003.008\n"));
}

#[tokio::test]
async fn questions_to_a_guest_are_passed_on_as_who_asked_them() {
    let (here, _there, admin, _) = pair().await;
    let guest = admin.vm_agent("web").await.unwrap();
    assert!(guest.version.unwrap().starts_with("lqx-agent"));
    let started = admin.vm_start("web").await.unwrap();
    admin.task_wait(started.task, WITHIN).await.unwrap();
    let target = MemoryTarget { memory: Mib(64) };
    admin.vm_memory_target_set("web", &target).await.unwrap();
    // A refusal comes back as it was made there.
    let balloon = MemoryTarget { memory: Mib(40) };
    let refused = admin.vm_memory_target_set("web", &balloon).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::WrongPhase), "{refused}");

    let mut raw = Raw::with_token(&here, here.secret("admin").await);
    let picture = raw.send("GET", "/api/v1/vms/web/screenshot", None).await;
    assert!(picture.body.starts_with(b"\x89PNG\r\n\x1a\n"));
    let records = admin.audit_list(None).await.unwrap().items;
    let mut noted = records.iter().filter(|r| r.action == "vm_screenshot");
    let record = noted.next().unwrap();
    assert_eq!(picture.headers[REQUEST_ID], record.request_id.as_str());
    assert_eq!(
        (record.who.as_str(), record.from.as_str()),
        ("admin", "127.0.0.1")
    );
    assert!(noted.next().is_none(), "{records:?}");

    // Who may not is refused before anything is passed on.
    let stranger = here.stranger().vm_agent("web").await.unwrap_err();
    assert_eq!(stranger.code(), Some(ErrorCode::Unauthenticated));
}

#[tokio::test]
async fn routing_is_checked_and_stored_by_the_host_that_it_names() {
    let (_here, _there, admin, _) = pair().await;
    let mut routing = admin.host_routing_get("beta").await.unwrap();
    routing.routes = vec!["10.5.0.0/16=192.0.2.1".into()];
    routing.http_proxy = Some("http://proxy.example:3128".into());
    admin.host_routing_set("beta", &routing).await.unwrap();
    for subnet in ["10.5.0.0/16", "10.6.0.1/16", "0.0.0.0/0", "x"] {
        let mut invalid = routing.clone();
        invalid.routes.push(format!("{subnet}=192.0.2.2"));
        let error = admin.host_routing_set("beta", &invalid).await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Invalid), "{subnet}");
    }
    let mut subnet = routing.clone();
    (subnet.http_proxy, subnet.no_proxy) = (None, vec!["10.0.0.0/8".into()]);
    let error = admin.host_routing_set("beta", &subnet).await.unwrap_err();
    assert!(error.to_string().contains("10.0.0.0/8"), "{error}");
    assert_eq!(admin.host_routing_get("beta").await.unwrap(), routing);
}

#[tokio::test]
async fn options_are_stored_by_the_host_that_they_name() {
    let (_here, _there, admin, _) = pair().await;
    let mut options = admin.host_options_get("beta").await.unwrap();
    options.ntp_servers = vec!["ntp.example.org".into()];
    admin.host_options_set("beta", &options).await.unwrap();
    let mut invalid = options.clone();
    invalid.ntp_servers.push("two words".into());
    let error = admin.host_options_set("beta", &invalid).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Invalid));
    assert_eq!(admin.host_options_get("beta").await.unwrap(), options);
    let connected = admin.system_get().await.unwrap().host.unwrap();
    assert_eq!(
        admin.host_options_get(connected).await.unwrap(),
        Default::default()
    );
}

#[tokio::test]
async fn a_host_is_updated_and_restarted_through_another_one() {
    let (here, there, admin, _) = pair().await;
    let version = vec![7; 3 << 20];
    let len = version.len() as u64;
    let source = std::io::Cursor::new(version.clone());
    let written = admin.host_update("beta", source, len, None).await.unwrap();
    assert_eq!(
        (written.running.as_str(), written.next.as_str()),
        ("1", "2")
    );
    assert!(*there.system.next.lock().unwrap() == version);
    assert!(here.system.next.lock().unwrap().is_empty());
    let request = PowerRequest {
        action: PowerAction::Reboot,
    };
    admin.host_power("beta", &request).await.unwrap();
    assert_eq!(*there.system.powered.lock().unwrap(), [PowerAction::Reboot]);
    assert!(here.system.powered.lock().unwrap().is_empty());
    let records = admin.audit_list(None).await.unwrap().items;
    assert!(
        records
            .iter()
            .any(|r| r.action == "host_update" && r.object == "beta")
    );
    let nobody = admin.host_power("gamma", &request).await.unwrap_err();
    assert_eq!(nobody.code(), Some(ErrorCode::NotFound));
}

#[tokio::test]
async fn an_upload_streams_through_to_the_host_that_keeps_it() {
    let (here, there, admin, neighbour) = pair().await;
    let bytes: Vec<u8> = (0..4_u32 << 20)
        .flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes())
        .collect();
    let spec = ImageCreate {
        name: "disk".parse().unwrap(),
        kind: ImageKind::Disk,
        format: ImageFormat::Raw,
        size_bytes: bytes.len() as u64,
        sha256: hex(&Sha256::digest(&bytes)),
        host: None,
    };
    let made = neighbour.image_create(&spec).await.unwrap();
    let (mut sender, source) = tokio::io::duplex(64 * 1024);
    let upload = admin.image_upload("disk", source, bytes.len() as u64, None);
    let sending = async {
        let (first, rest) = bytes.split_at(bytes.len() / 2);
        sender.write_all(first).await.unwrap();
        // What was sent is there while the rest is not: nobody on the way gathers it.
        loop {
            let task = admin.task_get(made.task, None).await.unwrap();
            if task.progress.0 > 0 {
                break;
            }
            tokio::task::yield_now().await;
        }
        sender.write_all(rest).await.unwrap();
        drop(sender);
    };
    let both = async { tokio::join!(upload, sending) };
    let (uploaded, ()) = timeout(Duration::from_secs(30), both).await.unwrap();
    assert_eq!(uploaded.unwrap().phase, ImagePhase::Ready);
    let stored = |lab: &Lab| {
        let files = walk(&lab.dir.path().join("data"));
        files.into_iter().any(|length| length == bytes.len() as u64)
    };
    assert!(stored(&there) && !stored(&here));
}

/// The lengths of all files below a folder.
fn walk(folder: &std::path::Path) -> Vec<u64> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        match entry.file_type().unwrap().is_dir() {
            true => found.extend(walk(&entry.path())),
            false => found.push(entry.metadata().unwrap().len()),
        }
    }
    found
}

#[tokio::test]
async fn a_silent_host_is_named() {
    let (here, there, admin, _) = pair().await;
    let host = there.context.host().unwrap();
    here.routers.lock().unwrap().remove(&host);
    let silent = admin.vm_agent("web").await.unwrap_err();
    assert_eq!(silent.code(), Some(ErrorCode::Unavailable));
    assert!(silent.to_string().contains("`beta`"), "{silent}");
    // What is agreed is known here too.
    assert_eq!(admin.vm_get("web").await.unwrap().host, host);
}

#[tokio::test]
async fn nobody_but_a_host_says_who_asks() {
    let (here, _there, ..) = pair().await;
    let request = RequestId::mint();
    let forged = format!(
        r#"{{"request":"{request}","caller":"Console","from":{{"Local":{{"uid":0}}}},"revision":0}}"#
    );
    for token in [None, Some(here.secret("admin").await)] {
        let mut raw = match token {
            Some(token) => Raw::with_token(&here, token),
            None => Raw::stranger(&here),
        };
        let header = [("lqx-asked", forged.as_str())];
        let answer = raw.send_with("GET", "/api/v1/users", &header, None).await;
        answer.is_refusal(ErrorCode::BadRequest, "a forged caller");
        assert_ne!(answer.headers[REQUEST_ID], request.to_string().as_str());
    }
}

#[tokio::test]
async fn an_image_comes_to_the_host_of_the_vm_that_needs_it() {
    let here = Lab::new().await;
    let admin = here.admin().await;
    let there = here.beside("beta").await;
    image(&admin, "kernel", b"vmlinuz").await;
    let mut spec = vm_spec();
    spec.host = Some("beta".parse().unwrap());
    let vm = admin.vm_create(&spec).await.unwrap();
    assert_eq!(vm.host, there.context.host().unwrap());
    let copied = async {
        while admin.image_get("kernel").await.unwrap().copies != [vm.host] {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WITHIN, copied).await.unwrap();
    let started = admin.vm_start("web").await.unwrap();
    admin.task_wait(started.task, WITHIN).await.unwrap();

    // It is there, not only told of: the host that it was uploaded to is silent.
    let uploaded = here
        .routers
        .lock()
        .unwrap()
        .remove(&here.context.host().unwrap());
    let mut raw = Raw::with_token(&there, there.secret("admin").await);
    let content = raw.send("GET", "/api/v1/images/kernel/content", None).await;
    assert_eq!(content.body, b"vmlinuz".as_slice());
    let uploaded = uploaded.unwrap();
    here.routers
        .lock()
        .unwrap()
        .insert(here.context.host().unwrap(), uploaded);

    let killed = admin.vm_kill("web").await.unwrap();
    admin.task_wait(killed.task, WITHIN).await.unwrap();
    let gone = admin
        .call(&api::endpoints::vm_delete, &[&"web"], &[("purge", 1)], &())
        .await
        .unwrap();
    admin.task_wait(gone.task, WITHIN).await.unwrap();
    let gone = admin
        .call(
            &api::endpoints::image_delete,
            &[&"kernel"],
            &[("purge", 1)],
            &(),
        )
        .await
        .unwrap();
    admin.task_wait(gone.task, WITHIN).await.unwrap();
    for lab in [&here, &there] {
        let left = std::fs::read_dir(lab.dir.path().join("data/images")).unwrap();
        assert_eq!(left.count(), 0);
    }
}
