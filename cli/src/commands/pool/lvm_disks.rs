//! Builds the requests that change the disks of an LVM pool.

use api::client::Client;
use api::names::Ref;
use api::pools::LvmThin;
use api::pools::replicated::{DiskChoice, PoolDisksChange};

use crate::args::reference;
use crate::failure::Failure;

/// The ID in `ID` or `HOST:ID`. All disks of an LVM pool are on its host.
async fn disk_id(client: &Client, lvm: &LvmThin, text: &str) -> Result<String, Failure> {
    let Some((host, id)) = text.trim().split_once(':') else {
        return Ok(text.trim().to_owned());
    };
    let host = client.host_get(&reference(host)?).await?;
    match lvm.host == Ref::Id(host.id.0) {
        true => Ok(id.to_owned()),
        false => Err(Failure::Usage(format!(
            "the pool is not on host {}; choose a disk of the pool's host",
            host.name
        ))),
    }
}

/// Adds `disks`, in place of `old` if given. `erase` names those whose data may be destroyed.
pub(super) async fn change(
    client: &Client,
    lvm: &LvmThin,
    disks: &[String],
    erase: &[String],
    old: Option<&str>,
) -> Result<PoolDisksChange, Failure> {
    let mut change = PoolDisksChange::default();
    for text in disks {
        change.add.push(DiskChoice {
            host: lvm.host.clone(),
            disk: disk_id(client, lvm, text).await?,
            erase: false,
        });
    }
    for text in erase {
        let id = disk_id(client, lvm, text).await?;
        let Some(choice) = change.add.iter_mut().find(|it| it.disk == id) else {
            return Err(Failure::Usage(format!(
                "--erase names `{text}`, which is not among the disks to use; name it in both places"
            )));
        };
        choice.erase = true;
    }
    if let Some(old) = old {
        change.replace = Some(disk_id(client, lvm, old).await?);
    }
    Ok(change)
}
