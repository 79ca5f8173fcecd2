//! One host's clock jumps. The model does not change, and later steps run with the wrong clock.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::run::Run;
use crate::steps::Step;

const DAY_SECONDS: i64 = 86_400;

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn shift_clock(&mut self, step: Step) -> Result<bool> {
        match step {
            Step::Ahead("dr") | Step::Behind("dr") if self.lab.clusters.len() == 1 => {
                return Ok(false);
            }
            Step::Ahead(host) => self.set_clocks(host, 2).await?,
            Step::Behind(host) => self.set_clocks(host, -2).await?,
            Step::FarFuture => {
                self.set_clocks("second", 3650).await?;
                let password = self.lab.clusters[0].lock().await.password.clone();
                let request = json!({"name": hostd_dev::ADMIN, "password": password});
                self.sites[0].api.attempt("session_create", request).await?;
                self.set_clocks("second", 0).await?;
            }
            _ => return Ok(false),
        }
        self.check_shutdown().await.map(|()| true)
    }

    /// Corrects all other clocks. Requests go to the second host, and the VM starts on the first.
    async fn set_clocks(&mut self, wrong: &str, days: i64) -> Result<()> {
        if wrong == "second" {
            self.lab
                .add_host(&self.name("host", self.step()), 2)
                .await?;
            self.connect(1).await?;
        }
        for (cluster, names) in self
            .lab
            .clusters
            .iter()
            .zip([["first", "second"], ["dr"; 2]])
        {
            for (host, name) in cluster.lock().await.hosts.iter().zip(names) {
                host.shift_clock(i64::from(name == wrong) * days * DAY_SECONDS)?;
            }
        }
        Ok(())
    }

    /// A guest gets its time to shut down, and no more.
    async fn check_shutdown(&mut self) -> Result<()> {
        for (is_deaf, seconds, expected) in [(false, 60, "guest_power_off"), (true, 1, "stopped")] {
            self.start().await?;
            let api = self.api().clone();
            let host = api.client.vm_get(api.id("@vm")).await?.host;
            let guest = self.lab.launcher(self.active, host).await?;
            guest.deaf(is_deaf);
            (self.enter("stopped", &format!("vm_stop @vm timeout={seconds}"))).await?;
            guest.deaf(false);
            let exit = api.call("vm_get @vm").await?["last_exit"].take();
            ensure!(exit == expected, "a shutdown ends with {exit}");
        }
        Ok(())
    }
}
