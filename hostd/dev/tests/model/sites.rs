//! Replication, failover and failback, with the commands of the runbook.

use anyhow::{Context as _, Result, ensure};
use api::client::ClientError;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::lab::{Api, SITES};
use crate::model::{State, items, text};
use crate::run::Run;
use crate::steps::Step;

/// What the site that does not own the VM has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    Unprotected,
    Standby,
    /// The VM as it was before the failover.
    FailedOver,
    Deleted,
}

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn cross_sites(&mut self, step: Step) -> Result<bool> {
        let other = 1 - self.active;
        let mut points = self.sites[other].points.clone().into_iter();
        let point = match step {
            Step::EarlierFailover => points.next(),
            _ => points.next_back(),
        };
        match (step, self.link, point) {
            (_, Link::Deleted, _) => return Ok(false),
            (Step::Replicate, ..) => self.replicate().await?,
            (Step::Failover, link, _) => {
                if link != Link::Standby {
                    self.replicate().await?;
                    self.check().await?;
                }
                self.expect_current_point().await?;
                self.take_over("failover", json!({"planned": true})).await?;
            }
            (Step::UnplannedFailover | Step::EarlierFailover, Link::Standby, Some((point, at))) => {
                self.stop().await?;
                self.expect_point(&point).await?;
                let at = (step == Step::EarlierFailover).then_some(at);
                self.take_over("failover", json!({"at": at})).await?;
            }
            (Step::Failback, Link::FailedOver, _) => {
                self.expect_current_point().await?;
                self.reprotect(self.active).await?;
                self.take_over("failback", json!({})).await?;
                self.check_objects(self.active).await?;
                self.replicate().await?;
            }
            (Step::FailoverDeleted, Link::Standby, Some(_)) => self.recover_deleted().await?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn replicate(&mut self) -> Result<()> {
        let (other, since) = (1 - self.active, api::units::Millis::now().0);
        // After a jump, a new point is known only by a date that no earlier one has.
        let has_jumped = self.outcome.steps.iter().any(|it| it.shifts_clock());
        let mut earlier = vec![Value::Null];
        for site in self.sites.iter().filter(|_| has_jumped) {
            let replica = replica(&site.api, "vm", "@vm").await;
            earlier.extend(replica.map(|mut it| it["point_at"].take()));
        }
        self.expect_current_point().await?;
        match self.link {
            Link::Unprotected => self.protect().await?,
            Link::FailedOver => {
                self.reprotect(self.active).await?;
                self.reprotect(other).await?;
            }
            Link::Standby | Link::Deleted => {
                (self.api().send("site_sync peer", json!({"vms": ["@vm"]}))).await?;
            }
        }
        self.link = Link::Standby;
        let arrival = retry(async || {
            let source = replica(self.api(), "vm", "@vm").await?;
            let is_sent = |it: &Value| match has_jumped {
                true => !earlier.contains(&it["point_at"]),
                false => it["point_at"].as_u64() >= Some(since),
            };
            let standby = replica(&self.sites[other].api, "vm", "@vm").await?;
            ensure!(
                is_sent(&source)
                    && source["syncing"] == false
                    && is_sent(&standby)
                    && standby["standby_ready"] == true,
                "{} and {}",
                summary(&source),
                summary(&standby)
            );
            Ok(standby["point_at"].clone())
        });
        let at = arrival.await.context("waiting for the standby")?;
        let point = self.state().clone();
        self.sites[other].points.push((point, at));
        Ok(())
    }

    async fn protect(&mut self) -> Result<()> {
        let vm = self.state().vm.clone();
        self.prepare_site(1, &text(&vm["project"])).await?;
        let mut protected = self.lab.protected.lock().await;
        protected.insert(self.api().id("@vm").to_owned());
        // No point is sent unless a step asks for it, even if the leader's clock jumps by days.
        let rules = json!({"rules": [{"vms": *protected, "rpo_minutes": 7 * 1440}]});
        self.api().send("site_update peer", rules).await?;
        drop(protected);
        let (api, name) = (&mut self.sites[1].api, text(&vm["name"]));
        let standby = retry(async || replica(api, "name", &name).await).await?;
        api.bind("@vm", &standby["vm"]);
        for (index, site) in self.sites.iter_mut().enumerate() {
            let plan = json!({
                "name": format!("plan{}", self.number), "site": "peer", "vms": ["@vm"],
                "networks": {format!("dmz-{}", SITES[1 - index]): "@dmz"},
            });
            site.api.create("recovery_plan", "@plan", plan).await?;
        }
        Ok(())
    }

    async fn expect_current_point(&mut self) -> Result<()> {
        let point = self.state().clone();
        self.expect_point(&point).await
    }

    /// Updates the model of the other site, before that site receives a point.
    async fn expect_point(&mut self, point: &State) -> Result<()> {
        let (step, site) = (self.step(), &mut self.sites[1 - self.active]);
        if site.state.vm.is_null() {
            site.state.vm = json!({"id": "@vm", "phase": "stopped"});
        }
        site.state.receive(point, step);
        let attached = site.state.attached();
        if !site.has_owned_vm {
            // These volumes hold nothing but points, so the product may replace or delete them.
            site.state
                .volumes
                .retain(|label, _| attached.contains(label));
            site.api.ids.retain(|label, _| !label.contains('.'));
        }
        Ok(())
    }

    async fn reprotect(&mut self, site: usize) -> Result<()> {
        (self.runbook(site, "site_reprotect peer", json!({"vms": ["@vm"]}))).await
    }

    async fn take_over(&mut self, how: &str, mut request: Value) -> Result<()> {
        (request["vms"], request["boot_timeout_seconds"]) = (json!(["@vm"]), json!(0));
        let line = format!("recovery_plan_{how} @plan");
        self.runbook(1 - self.active, &line, request).await?;
        if self.link != Link::Deleted {
            self.state().vm["phase"] = json!("stopped");
            self.link = Link::FailedOver;
        }
        self.active = 1 - self.active;
        self.site().has_owned_vm = true;
        self.state().vm["phase"] = json!("running");
        Ok(())
    }

    /// A refusal is a failure. The command is then repeated, so that the run can continue.
    async fn runbook(&mut self, site: usize, line: &str, request: Value) -> Result<()> {
        let send = async || self.sites[site].api.send(line, request.clone()).await;
        match send().await {
            Err(error) if matches!(error.downcast_ref(), Some(ClientError::Refused { .. })) => {
                retry(send).await?;
                self.outcome.add("needs a retry", format!("{error:#}"));
                Ok(())
            }
            reply => reply.map(drop),
        }
    }

    async fn recover_deleted(&mut self) -> Result<()> {
        let mut protected = self.lab.protected.lock().await;
        protected.remove(self.api().id("@vm"));
        self.delete_vm().await?;
        drop(protected);
        self.link = Link::Deleted;
        let api = &self.sites[1 - self.active].api;
        retry(async || {
            let standby = replica(api, "vm", "@vm").await?;
            ensure!(
                standby["peer_role"] != "source",
                "the deletion is not reported"
            );
            Ok(())
        })
        .await?;
        if items(&api.call("recovery_plan_get @plan").await?["problems"]).is_empty() {
            (self.outcome).add("plan.problems", "the deleted VM is not listed".to_owned());
        }
        // The request may be refused, or skip the VM.
        let all = json!({"boot_timeout_seconds": 0, "unplanned": true});
        drop(api.send("recovery_plan_failover @plan", all).await);
        let role = replica(api, "vm", "@vm").await?["role"].take();
        ensure!(
            role == "standby",
            "a deleted VM was recovered without being named"
        );
        self.take_over("failover", json!({"unplanned": true})).await
    }
}

async fn replica(api: &Api, field: &str, value: &str) -> Result<Value> {
    let mut api = api.clone();
    api.client = api.client.with_project(None);
    let mut replicas = api.list("replica_list").await?.into_iter();
    (replicas.find(|it| it[field] == value)).context("the VM is not replicated")
}

fn summary(replica: &Value) -> Value {
    let fields = ["role", "syncing", "standby_ready", "condition"];
    Value::from_iter(fields.map(|it| (it, replica[it].clone())))
}
