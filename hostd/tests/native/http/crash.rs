//! Guests that hang: what may be done to them, and by whom.

use api::ErrorCode;
use api::client::{Client, ClientError, Download};
use api::users::Role;

use super::journey::{image, vm_spec};
use super::lab::Lab;

async fn whole(mut coming: Download) -> Result<Vec<u8>, ClientError> {
    let mut all = Vec::new();
    while let Some(bytes) = coming.next().await? {
        all.extend(bytes);
    }
    Ok(all)
}

async fn all_of(client: &Client, vm: &str) -> Result<Vec<u8>, ClientError> {
    whole(client.vm_dump(vm).await?).await
}

#[tokio::test]
async fn a_guest_is_read_interrupted_and_dumped_by_who_may_open_its_console() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    admin.vm_create(&vm_spec()).await.unwrap();
    let operator = lab.user(&admin, "operator", Role::Operator).await;
    assert_eq!(operator.vm_log("web").await.unwrap(), "Kernel panic\n");
    assert_eq!(operator.vm_vmm_log("web").await.unwrap(), "vmm: failed\n");
    operator.vm_nmi("web").await.unwrap();
    let renewed = operator.vm_renew("web").await.unwrap();
    assert_eq!(renewed.pause_us, 7000);
    let memory = all_of(&operator, "web").await.unwrap();
    assert_eq!(memory.len(), 10_000_000);
    assert!(memory.ends_with(&[99; 100_000]));

    let viewer = lab.user(&admin, "viewer", Role::Viewer).await;
    let refused = viewer.vm_log("web").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
    let refused = viewer.vm_vmm_log("web").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
    let refused = viewer.vm_nmi("web").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
    let refused = viewer.vm_renew("web").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
    let refused = all_of(&viewer, "web").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
    let refused = all_of(&admin, "nothing").await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::NotFound));

    let records = admin.audit_list(None).await.unwrap().items;
    for action in ["vm_log", "vm_nmi", "vm_renew", "vm_dump"] {
        let done = records
            .iter()
            .filter(|r| r.action == action && r.outcome == "ok");
        let done: Vec<_> = done.map(|r| (r.who.as_str(), r.object.as_str())).collect();
        assert_eq!(done, [("operator", "web")], "{action}");
    }
}

#[tokio::test]
async fn a_report_has_what_is_known_of_a_vm_and_is_an_administrators() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    let vm = admin.vm_create(&vm_spec()).await.unwrap();
    let report = whole(admin.vm_report("web").await.unwrap()).await.unwrap();
    let report = String::from_utf8(report).unwrap();
    let id = format!("\"id\": \"{}\"", vm.id);
    for part in [
        "web/vm.json\0",
        &id,
        "web/counters.json\0",
        "\"disk.root.reads_total\": 5",
        "web/console.txt\0",
        "Kernel panic\n",
        "web/vmm.log\0",
        "vmm: failed\n",
        "web/host-log.jsonl\0",
    ] {
        assert!(report.contains(part), "{part}");
    }
    let bundle = whole(admin.support_bundle_get().await.unwrap())
        .await
        .unwrap();
    // The host's archive follows the first tar header.
    let host = std::io::read_to_string(flate2::read::GzDecoder::new(&bundle[512..])).unwrap();
    assert!(host.contains(&format!("/vmm/{}.log", vm.id)) && host.contains("vmm: failed\n"));
    let operator = lab.user(&admin, "operator", Role::Operator).await;
    let refused = operator.vm_report("web").await.map(drop).unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Forbidden));
}

#[tokio::test]
async fn a_dump_that_breaks_off_is_not_taken_for_a_whole_one() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    let mut spec = vm_spec();
    spec.name = "torn".parse().unwrap();
    admin.vm_create(&spec).await.unwrap();
    let broken = all_of(&admin, "torn").await.unwrap_err();
    assert!(matches!(broken, ClientError::Broken(_)), "{broken:?}");
}
