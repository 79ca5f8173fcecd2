//! The keys of an encrypted VM's disks and files, through real daemons.

use std::fs;

use anyhow::{Result, ensure};
use api::ids::{TaskId, VmId};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::TIMEOUT;

#[tokio::test]
async fn an_encrypted_vm_is_suspended_migrated_cloned_and_deployed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 2).await?;
    cluster.set_up_encryption().await?;
    let (api, guest) = (cluster.client(0)?, cluster.hosts[0].launcher()?);
    let done = async |task: TaskId| api.task_wait(task, TIMEOUT).await.map(drop);
    let data = |host: u8| dir.path().join(format!("dev-{host}/data"));
    let file =
        |host: u8, vm: VmId, kind: &str| fs::read(data(host).join(format!("firmware/{vm}.{kind}")));

    let spec = json!({"name": "root", "size": 1, "host": "dev-1", "encrypted": true});
    let created = api.volume_create(&from_value(spec)?).await?;
    done(created.task).await?;
    let spec = json!({
        "name": "web", "memory": 512, "vcpus": 1, "boot": {"firmware": {}}, "tpm": true,
        "host": "dev-1", "disks": [{"volume": "root"}],
    });
    let (vm, volume) = (
        api.vm_create(&from_value(spec)?).await?.id,
        created.object.id,
    );
    done(api.vm_start(vm).await?.task).await?;
    guest.write(vm, volume, 0, &[7; 512])?;
    done(api.vm_suspend(vm).await?.task).await?;
    let stored = fs::read(data(1).join(format!("volumes/{volume}.raw")))?;
    assert!(stored[..512] != [7; 512]);
    done(api.vm_start(vm).await?.task).await?;
    assert!(guest.has_decrypted_state(vm));
    let mut sector = [0; 512];
    guest.read(vm, volume, 0, &mut sector)?;
    assert_eq!(sector, [7; 512]);

    let (label, variables) = (file(1, vm, "key")?, file(1, vm, "vars")?);
    assert_ne!(&variables[40..44], b"_FVH");
    let to = from_value(json!({"to": "dev-2"}))?;
    done(retry(async || Ok(api.vm_migrate(vm, &to).await?.task)).await?).await?;
    assert_eq!(file(2, vm, "key")?, label);
    cluster.set_up_encryption().await?;
    retry(async || {
        ensure!(file(2, vm, "key")? != label, "the label was not rewrapped");
        Ok(())
    })
    .await?;
    done(api.vm_stop(vm).await?.task).await?;

    let template = from_value(json!({"name": "base", "vm": "web"}))?;
    done(api.template_create(&template).await?.task).await?;
    let deploy = from_value(json!({"name": "deployed", "host": "dev-2"}))?;
    let mut copies = api.template_deploy("base", &deploy).await?.vms;
    copies.push(
        api.vm_clone(vm, &from_value(json!({"name": "clone"}))?)
            .await?,
    );
    for copy in copies {
        for task in copy.tasks {
            done(task).await?;
        }
        let own = file(2, copy.vm.id, "vars")?;
        assert!(own != variables && &own[40..44] != b"_FVH");
        // A start fails unless the VM's own key decrypts its variables.
        done(api.vm_start(copy.vm.id).await?.task).await?;
    }
    Ok(())
}
