//! A pool evacuation between real daemons, with real files.

use std::fs;
use std::io::Cursor;

use anyhow::{Context as _, Result};
use api::pools::evacuation::PoolEvacuate;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

const CONTENT: &[u8] = b"the disk of a template";

#[tokio::test]
async fn a_linked_clone_and_saved_memory_leave_a_pool_across_a_restart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    let mut exports = Vec::new();
    for name in ["old", "new"] {
        let nfs = json!({"nfs": {"server": "127.0.0.1", "export": format!("/{name}")}});
        let spec = json!({"name": name, "kind": nfs});
        let pool = api.pool_create(&from_value(spec)?).await?;
        api.task_wait(pool.task, TIMEOUT).await?;
        exports.push(dir.path().join(format!("exports/{}", pool.object.id)));
    }
    let size = CONTENT.len() as u64;
    let sha256 = format!("{:x}", Sha256::digest(CONTENT));
    for kind in ["kernel", "disk"] {
        let spec = json!({"name": kind, "kind": kind, "size_bytes": size, "sha256": sha256});
        api.image_create(&from_value(spec)?).await?;
        api.image_upload(kind, Cursor::new(CONTENT), size, None)
            .await?;
    }
    for (name, cloning) in [("root", "full"), ("clone", "linked")] {
        let spec = json!({
            "name": name, "size": 1, "pool": "old", "from_image": "disk", "clone": cloning,
        });
        let volume = api.volume_create(&from_value(spec)?).await?;
        api.task_wait(volume.task, TIMEOUT).await?;
    }
    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1, "boot": {"kernel": {"kernel": "kernel"}},
        "disks": [{"volume": "root"}],
    });
    api.vm_create(&from_value(spec)?).await?;
    api.task_wait(api.vm_start("web").await?.task, TIMEOUT)
        .await?;
    api.task_wait(api.vm_suspend("web").await?.task, TIMEOUT)
        .await?;
    let memory = fs::read_dir(exports[0].join("suspended"))?.next();
    let memory = memory.context("no saved memory")??;
    // A simulated VM saves nothing.
    fs::write(memory.path(), "saved memory")?;

    let request: PoolEvacuate = from_value(json!({"to": "new"}))?;
    let plan = api.pool_evacuation_plan("old", &request).await?;
    assert_eq!(plan.contents.len(), 2, "{plan:?}");
    assert!(
        plan.contents.iter().all(|it| it.blocker.is_none()),
        "{plan:?}"
    );
    let task = api.pool_evacuate("old", &request).await?.task;
    cluster.hosts[0].restart().await?;
    let api = cluster.client(0)?;
    retry(async || Ok(api.task_wait(task, TIMEOUT).await?)).await?;

    let root = api.volume_get("root").await?.id;
    assert!(fs::read(exports[1].join(format!("volumes/{root}.raw")))?.starts_with(CONTENT));
    let moved = exports[1].join("suspended").join(memory.file_name());
    assert_eq!(fs::read_to_string(moved)?, "saved memory");
    for folder in ["volumes", "suspended", "bases"] {
        let left: Vec<_> = fs::read_dir(exports[0].join(folder))?.collect();
        assert!(left.is_empty(), "{left:?}");
    }
    assert_eq!(api.pool_get("new").await?.volumes, 2);
    api.task_wait(api.pool_delete("old").await?.task, TIMEOUT)
        .await?;
    Ok(())
}
