//! A program written against the Rust client of release 584e83a. Never edit it.

use std::error::Error;
use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, fetch_fingerprint};
use api::events::{ChangeOp, Noun};
use api::tasks::TaskPhase;
use api::units::Mib;
use api::users::{Secret, SessionCreate};
use api::vms::{VmPhase, VmUpdate};
use serde_json::{from_value, json};

const WAIT: Duration = Duration::from_secs(60);

/// Signs in to an empty cluster and takes a VM through its life cycle.
pub async fn run(address: &str, password: &str) -> Result<(), Box<dyn Error>> {
    let anonymous = Client::https(address, fetch_fingerprint(address).await?)?;
    let refused = anonymous.vm_list().await.err();
    assert_eq!(
        refused.and_then(|error| error.code()),
        Some(ErrorCode::Unauthenticated)
    );
    let login = SessionCreate {
        name: "admin".parse()?,
        password: Secret(password.to_owned()),
    };
    let session = anonymous.session_create(&login).await?;
    let client = anonymous.with_token(session.secret);
    let host = client.host_list().await?.items.remove(0);

    let volume = from_value(json!({"name": "root", "size": 8}))?;
    let volume = client.volume_create(&volume).await?;
    client.task_wait(volume.task, WAIT).await?;
    let mut events = client.events(Some(volume.revision));
    let vm = from_value(json!({
        "name": "web", "memory": 64, "vcpus": 1, "boot": {"firmware": {}},
        "disks": [{"volume": "root"}],
    }))?;
    let created = client.vm_create(&vm).await?;
    assert_eq!(created.disks[0].volume, volume.object.id);
    loop {
        let event = tokio::time::timeout(WAIT, events.next()).await??;
        if event.noun == Noun::Vm {
            assert_eq!((event.id, event.op), (created.id.0, ChangeOp::Put));
            break;
        }
    }
    let taken = client.vm_create(&vm).await.err();
    assert_eq!(
        taken.and_then(|error| error.code()),
        Some(ErrorCode::Exists)
    );

    let update = VmUpdate {
        memory: Some(Mib(128)),
        ..VmUpdate::default()
    };
    client.vm_update(created.id, &update).await?;
    let started = client.vm_start("web").await?;
    let task = client.task_wait(started.task, WAIT).await?;
    assert!(matches!(task.phase, TaskPhase::Succeeded));
    let running = client.vm_get("web").await?;
    assert_eq!(
        (running.phase, running.memory, running.host),
        (VmPhase::Running, Mib(128), host.id)
    );
    assert!(client.metrics_get().await?.contains("lqx_vms{"));

    let stopped = client.vm_stop("web").await?;
    client.task_wait(stopped.task, WAIT).await?;
    let removal = client.vm_delete("web").await?;
    client.task_wait(removal.task, WAIT).await?;
    let missing = client.vm_get("web").await.err();
    assert_eq!(
        missing.and_then(|error| error.code()),
        Some(ErrorCode::NotFound)
    );
    client.session_delete().await?;
    Ok(())
}
