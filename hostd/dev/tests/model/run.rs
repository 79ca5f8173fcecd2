//! One sequence on one VM. Each run has its own projects, so that runs can share the clusters.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Result, bail};
use serde_json::{Value, json};

use crate::fields::{self, Class};
use crate::lab::{Api, Lab};
use crate::model::{ANY, State};
use crate::recovery::Saved;
use crate::report::Outcome;
use crate::repository::Stored;
use crate::sites::Link;
use crate::steps::{Sequence, Step};

pub struct Run<'a> {
    pub lab: &'a Lab,
    /// Unique in the lab.
    pub number: usize,
    pub sites: [Site; 2],
    /// The site that owns the VM.
    pub active: usize,
    pub link: Link,
    pub stays_off: bool,
    pub disks_created: usize,
    /// The step that last renamed the objects to which the VM refers.
    pub renamed_at: usize,
    /// What the last [`Step::Save`] has copied.
    pub saved: Option<Saved>,
    /// The marks that were on storage after the last event, and that nobody has asked to remove.
    pub kept: BTreeSet<String>,
    /// The backups that the repository of `main` holds. Only a run with its own lab lists them.
    pub repository: Option<Vec<Stored>>,
    pub outcome: Outcome,
}

#[derive(Clone)]
pub struct Site {
    pub api: Api,
    pub state: State,
    /// Oldest first, each with the last class of fields that it restores.
    pub snapshots: Vec<(State, Class)>,
    /// What `@backup` holds, and the ID of its VM.
    pub backup: Option<(State, String)>,
    /// The points that a failover can choose, oldest first, each with its time.
    pub points: Vec<(State, Value)>,
    /// All points that the site has ever listed. They are locked for longer than any run takes.
    pub locked: BTreeSet<String>,
    pub has_owned_vm: bool,
}

/// The reviewed refusals. The model predicts each of them, and any other refusal is a failure.
#[derive(Debug, Clone, Copy)]
pub enum Refusal {
    RevertMemoryWithOtherSeeds,
    RevertToLostNetwork,
}

impl Refusal {
    fn message(self) -> &'static str {
        match self {
            Self::RevertMemoryWithOtherSeeds => "different cloud-init or OVF media",
            Self::RevertToLostNetwork => "the network that NIC",
        }
    }
}

/// Whether a request succeeded. Fails unless that is as predicted.
pub fn accepted(reply: Result<Value>, predicted: Option<Refusal>) -> Result<bool> {
    match (reply, predicted) {
        (Ok(_), None) => Ok(true),
        (Ok(_), Some(refusal)) => bail!("expected the refusal {refusal:?}"),
        (Err(error), Some(it)) if format!("{error:#}").contains(it.message()) => Ok(false),
        (Err(error), _) => Err(error),
    }
}

impl<'a> Run<'a> {
    /// A run continues after a difference, so that one fault does not hide the next.
    pub async fn perform(lab: &'a Lab, number: usize, steps: Sequence) -> Outcome {
        let site = |api| Site {
            api,
            state: State::default(),
            snapshots: Vec::new(),
            backup: None,
            points: Vec::new(),
            locked: BTreeSet::new(),
            has_owned_vm: false,
        };
        let mut run = Self {
            lab,
            number,
            sites: lab.apis.clone().map(site),
            active: 0,
            link: Link::Unprotected,
            stays_off: false,
            disks_created: 0,
            renamed_at: 0,
            saved: None,
            kept: BTreeSet::new(),
            repository: steps.iter().any(|it| it.needs_own_lab()).then(Vec::new),
            outcome: Outcome::default(),
        };
        let start = Instant::now();
        if let Err(error) = run.take_steps(steps).await {
            run.outcome.add(
                &error.to_string(),
                format!("the run ends: {}", error.root_cause()),
            );
        }
        run.outcome.duration = start.elapsed();
        run.outcome
    }

    async fn take_steps(&mut self, steps: Sequence) -> Result<()> {
        self.create_vm().await?;
        self.check().await?;
        for step in steps {
            self.outcome.steps.push(step);
            let applies = Box::pin(self.change(step)).await?
                || Box::pin(self.capture_or_return(step)).await?
                || Box::pin(self.lose_and_undo(step)).await?
                || Box::pin(self.cross_sites(step)).await?
                || Box::pin(self.recover(step)).await?
                || Box::pin(self.change_repository(step)).await?
                || Box::pin(self.use_second_cluster(step)).await?
                || Box::pin(self.disturb(step)).await?
                || Box::pin(self.use_schedules(step)).await?
                || Box::pin(self.shift_clock(step)).await?;
            if applies && step.may_delete() {
                self.kept.clear();
            }
            match applies {
                true => self.check().await?,
                false => drop(self.outcome.steps.pop()),
            }
        }
        self.check_backups().await?;
        self.check_tasks().await?;
        match self.outcome.steps.last() {
            Some(step) if step.is_change() => self.check_idle_volumes().await,
            _ => Ok(()),
        }
    }

    async fn create_vm(&mut self) -> Result<()> {
        self.prepare_site(0, "@shop").await?;
        self.state().vm = json!({"project": "@shop"});
        let mut vm = Value::from_iter(fields::values().map(|(field, first, _)| (field, first)));
        let mut disks = Vec::new();
        if self.lab.storage == "linked" {
            self.site().api.upload("disk").await?;
        }
        for name in ["system", "archive", "data"] {
            disks.push(self.new_disk(json!(name)).await?);
        }
        vm["name"] = json!(format!("vm{}", self.number));
        vm["uuid"] = json!(uuid::Uuid::new_v4());
        vm["disks"] = json!(disks);
        vm["nics"] = json!([fields::nic(self.number, 0)]);
        vm["boot"] = json!({"firmware": {"secure_boot": true, "order": [{"disk": 1}]}});
        self.site().api.create("vm", "@vm", vm.clone()).await?;
        vm["boot"]["firmware"]["order"][0]["disk"] = json!("@d1");
        (vm["id"], vm["project"]) = (json!("@vm"), json!("@shop"));
        (vm["phase"], vm["pci_devices"]) = (json!("stopped"), json!(ANY));
        self.state().vm = vm;
        self.site().has_owned_vm = true;
        self.change_seeds().await
    }

    /// Creates the objects to which the VM can refer.
    pub async fn prepare_site(&mut self, site: usize, project: &str) -> Result<()> {
        self.create_project(site, project).await?;
        self.create_cluster_objects(site, "").await?;
        self.create_project_objects(site, "").await
    }

    /// Later requests at the site select the new project.
    pub async fn create_project(&mut self, site: usize, label: &str) -> Result<()> {
        let spec = json!({"name": format!("{}{}", &label[1..], self.number)});
        let api = &mut self.sites[site].api;
        api.create("project", label, spec).await?;
        *api = api.within(label)?;
        Ok(())
    }

    pub async fn create_cluster_objects(&mut self, site: usize, suffix: &str) -> Result<()> {
        let [lan, gold] = ["lan", "gold"].map(|it| self.name(it, self.renamed_at));
        let subnet = (self.number, self.step());
        let api = &mut self.sites[site].api;
        (api.create_network(&format!("@lan{suffix}"), &lan, subnet)).await?;
        (api.create(
            "resource_pool",
            &format!("@gold{suffix}"),
            json!({"name": gold}),
        ))
        .await
    }

    pub async fn create_project_objects(&mut self, site: usize, suffix: &str) -> Result<()> {
        let group = json!({"rules": []});
        for (kind, label, mut spec) in [
            ("security_group", "web", group.clone()),
            ("security_group", "locked", group),
            ("vm", "database", fields::small_vm()),
        ] {
            spec["name"] = json!(self.name(label, self.renamed_at));
            let api = &mut self.sites[site].api;
            api.create(kind, &format!("@{label}{suffix}"), spec).await?;
        }
        Ok(())
    }

    /// The name that a step gives to an object.
    pub fn name(&self, object: &str, step: usize) -> String {
        format!("{object}{}-{step}", self.number)
    }

    /// The number of the current step, from 1.
    pub fn step(&self) -> usize {
        self.outcome.steps.len()
    }

    pub fn last_step(&self) -> Option<Step> {
        self.outcome.steps.last().copied()
    }

    /// The sites that have objects of this run.
    pub fn used_sites(&self) -> std::ops::Range<usize> {
        0..1 + usize::from(self.link != Link::Unprotected)
    }

    pub fn site(&mut self) -> &mut Site {
        &mut self.sites[self.active]
    }

    pub fn state(&mut self) -> &mut State {
        &mut self.site().state
    }

    pub fn api(&self) -> &Api {
        &self.sites[self.active].api
    }

    /// Sends the later requests of `main` to one of its hosts.
    pub async fn connect(&mut self, host: usize) -> Result<()> {
        let api = &mut self.sites[0].api;
        api.client = self.lab.clusters[0]
            .lock()
            .await
            .client(host)?
            .accepting_risk(true);
        let has_moved = api.ids.contains_key("@hr");
        *api = api.within(if has_moved { "@hr" } else { "@shop" })?;
        Ok(())
    }

    pub async fn start(&mut self) -> Result<()> {
        self.enter("running", "vm_start @vm").await
    }

    pub async fn stop(&mut self) -> Result<()> {
        self.enter("stopped", "vm_stop @vm").await
    }

    pub async fn enter(&mut self, phase: &str, request: &str) -> Result<()> {
        if self.state().vm["phase"] != phase {
            self.api().call(request).await?;
            self.state().vm["phase"] = json!(phase);
        }
        Ok(())
    }
}
