//! Finds the objects of a verification, and removes them.

use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::endpoints;
use api::ids::ProjectId;
use api::images::{ImagePhase, TestGuest};
use api::names::Name;
use api::verification::is_object_name;
use api::vms::VmPhase;
use api::volumes::VolumePhase;

use super::report::Problem;
use crate::POLL_EVERY;

/// Whether a host has published this image, whose name then holds the start of its digest.
fn is_test_image(name: &str, sha256: &str) -> bool {
    let prefix = format!("{}-{sha256:.8}-", TestGuest::NAME_PREFIX);
    let host = name.strip_prefix(prefix.as_str());
    host.is_some_and(|it| it.len() == 4 && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether 0.3.0 could have generated this name. It had no checksum, so a user could have too.
fn is_legacy_name(name: &str) -> bool {
    let is_hex = |text: &str, digits: usize| {
        text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let rest = name.strip_prefix(TestGuest::NAME_PREFIX);
    let parts = rest.and_then(|rest| rest.strip_prefix('-')?.split_once('-'));
    parts.is_some_and(|(run, number)| is_hex(run, 8) && is_hex(number, 4)) && !is_object_name(name)
}

/// Describes the VMs and volumes that 0.3.0 may have left, which the cleanup keeps.
pub(super) async fn legacy_objects(client: &Client) -> Result<Vec<String>, ClientError> {
    let vms = client.call(&endpoints::vm_list, &[], &[("brief", 1)], &());
    let vms = vms.await?.items;
    let volumes = client.volume_list().await?.items;
    let vms = vms.iter().map(|it| ("VM", it.project, &it.name));
    let volumes = volumes.iter().map(|it| ("volume", it.project, &it.name));
    Ok(vms
        .chain(volumes)
        .filter(|(_, project, name)| project.is_default() && is_legacy_name(name.as_str()))
        .map(|(kind, _, name)| format!("{kind} {name}"))
        .collect())
}

pub(super) fn unfinished(cause: &str) -> Problem {
    Problem::Failed(format!(
        "test objects may remain ({cause}); remove them with `lqx cluster verify --clean`"
    ))
}

/// Removes the selected test objects, and returns how many there were.
pub(super) async fn remove(
    client: &Client,
    selected: &dyn Fn(&Name) -> bool,
    within: Duration,
) -> Result<usize, Problem> {
    let (started, mut found) = (Instant::now(), 0);
    loop {
        let cause = match clean_once(client, selected).await {
            Ok(left) if left.is_empty() => return Ok(found),
            Ok(left) => {
                found = found.max(left.len());
                left.join(", ")
            }
            Err(failure) if failure.is_transient() => failure.to_string(),
            Err(failure) => return Err(unfinished(&failure.to_string())),
        };
        if started.elapsed() > within {
            return Err(unfinished(&cause));
        }
        tokio::time::sleep(POLL_EVERY / 2).await;
    }
}

/// Requests the next step in removing each test object, and describes those that still exist.
pub async fn clean_once(
    client: &Client,
    selected: &dyn Fn(&Name) -> bool,
) -> Result<Vec<String>, ClientError> {
    let is_ours = |project: ProjectId, name: &Name| {
        project.is_default() && is_object_name(name.as_str()) && selected(name)
    };
    let mut left = Vec::new();
    let mut remains = |kind: &str, name: &Name, refusal: Option<ClientError>| {
        let refusal = refusal.map(|error| format!(": {error}"));
        left.push(format!("{kind} {name}{}", refusal.unwrap_or_default()));
    };

    let vms = client.call(&endpoints::vm_list, &[], &[("brief", 1)], &());
    let mut vms = vms.await?.items;
    vms.retain(|vm| is_ours(vm.project, &vm.name));
    for vm in &vms {
        let refusal = match vm.phase {
            VmPhase::Stopping | VmPhase::Deleting => None,
            _ if vm.migration_task.is_some() => client.vm_migrate_cancel(vm.id).await.err(),
            VmPhase::Stopped | VmPhase::Failed => {
                client.discard(&endpoints::vm_delete, vm.id).await.err()
            }
            _ => client.vm_kill(vm.id).await.err(),
        };
        remains("VM", &vm.name, refusal);
    }
    let volumes = client.volume_list().await?.items;
    for volume in volumes.iter().filter(|it| is_ours(it.project, &it.name)) {
        let is_idle = matches!(volume.phase, VolumePhase::Ready | VolumePhase::Failed);
        let refusal = match is_idle && volume.attached_to.is_none() {
            true => client
                .discard(&endpoints::volume_delete, volume.id)
                .await
                .err(),
            false => None,
        };
        remains("volume", &volume.name, refusal);
    }
    let mut images = client.image_list().await?.items;
    images.retain(|it| it.project.is_default() && is_test_image(it.name.as_str(), &it.sha256));
    for image in images.iter().filter(|it| selected(&it.name)) {
        let refusal = match vms.is_empty() && image.phase != ImagePhase::Deleting {
            true => client
                .discard(&endpoints::image_delete, image.id)
                .await
                .err(),
            false => None,
        };
        remains("image", &image.name, refusal);
    }
    Ok(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_removed() {
        let name = api::verification::object_name(7, 1);
        assert!(is_object_name(name.as_str()));
        assert!(!is_object_name(&format!("{name}-copy")));
        assert!(is_test_image("lqx-verify-0123abcd-7f00", "0123abcdef"));
        for other in [
            "lqx-verify",
            "lqx-verify-results",
            "lqx-verify-20270101-0001",
            "lqx-verify-deadbeef-0001",
            "lqx-verify-20270101-keep",
            "lqx-verify-00000007-0001-copy",
            "my-lqx-verify-00000007-0001",
        ] {
            assert!(!is_object_name(other), "{other}");
            assert!(!is_test_image(other, "0123abcdef"), "{other}");
        }
    }
}
