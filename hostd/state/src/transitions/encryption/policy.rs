//! Sets the encryption policies, and applies them to volumes.

use api::backups::VmBackupDisk;
use api::ids::{PoolId, ProjectId};
use api::volumes::VolumeCreate;

use crate::records::encryption::{KeyOwner, set_member};
use crate::records::{Outcome, Refused, State};
use crate::transitions::Step;

const SETUP_HINT: &str = "create and export a key with `lqx encryption init FILE`";

impl State {
    /// Refuses to encrypt anything until an administrator has saved a cluster key.
    pub(crate) fn can_encrypt(&self) -> Result<(), Refused> {
        match self.encryption.current {
            Some(_) => Ok(()),
            None => Err(Refused::not_ready(
                "encryption requires a cluster key that has been exported",
                SETUP_HINT,
            )),
        }
    }

    /// Whether a new volume gets a key that its image does not have.
    pub(crate) fn needs_new_key(
        &self,
        spec: &VolumeCreate,
        pool: Option<PoolId>,
        project: ProjectId,
    ) -> Result<bool, Refused> {
        if !spec.encrypted && !self.requires_encryption(pool, project) {
            return Ok(false);
        }
        if !spec.kind.is_disk() {
            return Err(Refused::invalid(
                match spec.encrypted {
                    true => "a shared folder cannot be encrypted",
                    false => "the project requires encryption, which shared folders do not support",
                },
                "use a disk instead",
            ));
        }
        self.can_encrypt()?;
        let image = spec.from_image.as_ref().and_then(|it| self.image_ref(it));
        Ok(image.is_none_or(|it| self.data_key(KeyOwner::Image(it.id)).is_none()))
    }

    /// Whether a backup's disk was encrypted, or its volume has been encrypted since.
    pub(crate) fn restores_encrypted(&self, disk: &VmBackupDisk) -> Result<bool, Refused> {
        let is_encrypted = disk.encrypted || self.is_encrypted(disk.volume);
        if is_encrypted && self.can_encrypt().is_err() {
            let name = &disk.name;
            let message = format!("disk `{name}` was encrypted, but this cluster has no key");
            return Err(Refused::not_ready(message, SETUP_HINT));
        }
        Ok(is_encrypted)
    }
}

pub(super) fn set_for_pool(
    step: &mut Step<'_>,
    pool: PoolId,
    required: bool,
) -> Result<Outcome, Refused> {
    (step.state.pool(pool)).ok_or_else(|| Refused::not_found("pool", pool))?;
    if required {
        step.state.can_encrypt()?;
    }
    if set_member(&mut step.state.encryption.required_pools, pool, required) {
        step.touch_pool(Some(pool));
    }
    Ok(Outcome::object(pool.0))
}

pub(super) fn set_for_project(
    state: &mut State,
    project: ProjectId,
    required: bool,
) -> Result<Outcome, Refused> {
    (state.project(project)).ok_or_else(|| Refused::not_found("project", project))?;
    if required {
        state.can_encrypt()?;
    }
    set_member(&mut state.encryption.required_projects, project, required);
    Ok(Outcome::object(project.0))
}
