//! An update is staged before its step's fault, so that the fault can hit the activation.

use std::io::Cursor;

use anyhow::{Result, anyhow, ensure};
use hostd_testing::retry_within;

use super::{Scenario, Site};

impl<S: Site> Scenario<'_, S> {
    /// Returns the staged version, which is newer than that of any host.
    pub(super) async fn stage_update(&mut self, host: usize) -> Result<String> {
        let version = (100 + self.serial).to_string();
        let image = self.site.live_image(&version)?;
        let (api, id, len) = (self.site.api(host)?, self.hosts[host], image.len() as u64);
        let api = api.with_reply_within(S::PATIENCE);
        retry_within("the update is staged", S::PATIENCE, async || {
            Ok(api
                .host_update(id, Cursor::new(image.clone()), len, None)
                .await?)
        })
        .await?;
        self.note(format!("  version {version} is staged"));
        Ok(version)
    }

    /// The trial or a VM's upgrade may fail, which is the inner error, but they must end.
    pub(super) async fn update_outcome(
        &mut self,
        host: usize,
        version: &str,
    ) -> Result<Result<()>> {
        let (api, id) = (self.site.api(host)?, self.hosts[host]);
        let status = retry_within("the update has ended", S::PATIENCE, async || {
            let status = api.host_boot_get(id).await?;
            ensure!(
                !status.on_trial && status.pending_vm_upgrades == 0,
                "{status:?}"
            );
            Ok(status)
        })
        .await?;
        if status.running != version || !status.failed_vm_upgrades.is_empty() {
            return Ok(Err(anyhow!("the update is incomplete: {status:?}")));
        }
        Ok(Ok(()))
    }
}
