//! `lqx site protect` and `unprotect`, which edit a site's replication rules.

use api::client::Client;
use api::names::{Name, Ref};
use api::sites::{
    KEEP_POINTS_DEFAULT, KEEP_POINTS_MAX, ProtectionRule, RPO_MINUTES_DEFAULT, RPO_MINUTES_MAX,
    RPO_MINUTES_MIN, ReplicaSelection, Site, SiteUpdate,
};
use api::vms::Vm;
use clap::Args;

use super::all_projects;
use super::replicas::{sources, wait_until};
use crate::args::interval_minutes;
use crate::commands::backup::LongWait;
use crate::failure::Failure;
use crate::names::Names;
use crate::output::{Output, joined, note};
use crate::size;

#[derive(Debug, Args)]
pub(crate) struct Selectors {
    /// Select this VM (repeatable)
    #[arg(long, value_delimiter = ',')]
    vm: Vec<Ref>,
    /// Select all VMs with this tag (repeatable)
    #[arg(long, value_delimiter = ',', value_parser = Name::tag)]
    tag: Vec<Name>,
    /// Select all VMs in this project (repeatable)
    #[arg(long, value_name = "PROJECT", value_delimiter = ',')]
    in_project: Vec<Ref>,
}

#[derive(Debug, Args)]
pub(crate) struct Protection {
    #[command(flatten)]
    selectors: Selectors,
    /// Recovery point objective, such as 30m or 4h; at least 5m [default: 15m]
    #[arg(long, value_name = "INTERVAL", value_parser = rpo_minutes)]
    rpo: Option<u32>,
    /// Number of recovery points to keep of each VM [default: 24]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(KEEP_POINTS_MAX)))]
    keep: Option<u32>,
    /// Freeze the guest's file systems for each point; requires the guest agent
    #[arg(long)]
    quiesce: bool,
    /// Limit for all sending to the site per second, such as 50M; 0 removes the limit
    #[arg(long, value_name = "SIZE", value_parser = size::rate)]
    bandwidth: Option<u32>,
    #[command(flatten)]
    wait: LongWait,
}

impl Selectors {
    fn is_empty(&self) -> bool {
        self.vm.is_empty() && self.tag.is_empty() && self.in_project.is_empty()
    }

    /// Returns a rule with IDs, which can be compared with the rules of a site.
    async fn resolve(&self, client: &Client) -> Result<ProtectionRule, Failure> {
        if self.is_empty() {
            return Err(Failure::Usage(
                "specify --vm, --tag or --in-project".to_owned(),
            ));
        }
        let mut rule = ProtectionRule {
            tags: self.tag.clone(),
            ..ProtectionRule::default()
        };
        for vm in &self.vm {
            rule.vms.push(Ref::Id(client.vm_get(vm).await?.id.0));
        }
        for project in &self.in_project {
            let project = client.project_get(project).await?;
            rule.projects.push(Ref::Id(project.id.0));
        }
        Ok(rule)
    }
}

impl Protection {
    pub(super) fn is_requested(&self) -> bool {
        let has_settings = self.rpo.or(self.keep).or(self.bandwidth).is_some() || self.quiesce;
        has_settings || !self.selectors.is_empty()
    }

    pub(super) async fn rule(&self, client: &Client) -> Result<ProtectionRule, Failure> {
        Ok(ProtectionRule {
            rpo_minutes: self.rpo,
            keep_points: self.keep,
            quiesce: self.quiesce,
            ..self.selectors.resolve(client).await?
        })
    }

    /// Stores the rule and waits for the first points. Returns the site and the message to print.
    pub(super) async fn apply(
        &self,
        client: &Client,
        site: Site,
        rule: ProtectionRule,
    ) -> Result<(Site, String), Failure> {
        let update = SiteUpdate {
            rules: Some(with_rule(site.rules, rule.clone())),
            bandwidth_mib_per_second: self.bandwidth,
            revision: Some(site.revision),
            ..SiteUpdate::default()
        };
        let site = client.site_update(site.id, &update).await?;
        let mut vms = all_projects(client).vm_list().await?.items;
        vms.retain(|vm| selects(&rule, vm));
        let mut protected = sources(client, site.id).await?;
        protected.retain(|replica| vms.iter().any(|vm| vm.id == replica.vm));
        vms.retain(|vm| protected.iter().all(|replica| replica.vm != vm.id));
        if !vms.is_empty() {
            note(&format!(
                "warning: selected, but not replicated to site {}: {}; see `lqx site status`",
                site.name,
                joined(vms.iter().map(|vm| &vm.name))
            ));
        }
        let names = joined(protected.iter().map(|replica| &replica.name));
        let text = if protected.is_empty() {
            "rule saved, but it selects no VM yet".to_owned()
        } else if self.wait.no_wait {
            format!("replicating {names} in the background; see `lqx site status`")
        } else {
            let timeout = self.wait.timeout;
            wait_until(client, site.id, protected, timeout, |it| {
                it.point_at.is_some()
            })
            .await?;
            format!("replicated to site {}: {names}", site.name)
        };
        Ok((site, text))
    }
}

pub(super) async fn unprotect(
    client: &Client,
    site: &Ref,
    selectors: &Selectors,
    output: Output,
) -> Result<(), Failure> {
    let removed = selectors.resolve(client).await?;
    let site = client.site_get(site).await?;
    let mut ended = sources(client, site.id).await?;
    let rules = without(site.rules.clone(), &removed);
    let names_a_source = (ended.iter()).any(|it| removed.vms.contains(&Ref::Id(it.vm.0)));
    if rules == site.rules && !names_a_source {
        return Err(Failure::Ended(format!(
            "no replication rule of site `{}` has that VM, tag or project; see `lqx site show`",
            site.name
        )));
    }
    let update = SiteUpdate {
        rules: Some(rules),
        revision: Some(site.revision),
        ..SiteUpdate::default()
    };
    let site = client.site_update(site.id, &update).await?;

    // A reprotected VM is replicated without a rule, and must be released. The server refuses that
    // if a tag or project still selects the VM.
    let remaining = sources(client, site.id).await?;
    let (vms, kept): (Vec<_>, Vec<_>) = (remaining.iter())
        .map(|replica| Ref::Id(replica.vm.0))
        .partition(|vm| removed.vms.contains(vm));
    if !vms.is_empty() {
        let selection = ReplicaSelection { vms, force: false };
        client.site_release(site.id, &selection).await?;
    }
    ended.retain(|replica| !kept.contains(&Ref::Id(replica.vm.0)));
    let text = match ended.is_empty() {
        true => "rules updated; the same VMs are still replicated".to_owned(),
        false => format!(
            "no longer replicated: {}; `lqx site release` at site {} deletes the standbys",
            joined(ended.iter().map(|replica| &replica.name)),
            site.name
        ),
    };
    output.object(&site, text)
}

pub(super) fn describe(rule: &ProtectionRule, names: &Names) -> String {
    let vms = rule.vms.iter().map(|vm| names.of_ref(vm));
    let tags = rule.tags.iter().map(|tag| format!("tag {tag}"));
    let projects = (rule.projects.iter()).map(|it| format!("project {}", names.of_ref(it)));
    let selected = joined(vms.chain(tags).chain(projects));
    let (rpo, keep, quiesce) = settings(rule);
    let quiesced = if quiesce { ", quiesced" } else { "" };
    format!("{selected} (RPO {rpo} min, keep {keep}{quiesced})")
}

/// Puts `rule` first. It absorbs a first rule with equal settings, so that protecting VMs one by
/// one does not reach the limit on rules.
fn with_rule(rules: Vec<ProtectionRule>, rule: ProtectionRule) -> Vec<ProtectionRule> {
    let mut rules = without(rules, &rule);
    match rules.first_mut() {
        Some(first) if settings(first) == settings(&rule) => {
            first.vms.extend(rule.vms);
            first.tags.extend(rule.tags);
            first.projects.extend(rule.projects);
        }
        _ => rules.insert(0, rule),
    }
    rules
}

fn without(mut rules: Vec<ProtectionRule>, removed: &ProtectionRule) -> Vec<ProtectionRule> {
    rules.retain_mut(|rule| {
        rule.vms.retain(|it| !removed.vms.contains(it));
        rule.tags.retain(|it| !removed.tags.contains(it));
        rule.projects.retain(|it| !removed.projects.contains(it));
        !(rule.vms.is_empty() && rule.tags.is_empty() && rule.projects.is_empty())
    });
    rules
}

fn settings(rule: &ProtectionRule) -> (u32, u32, bool) {
    (
        rule.rpo_minutes.unwrap_or(RPO_MINUTES_DEFAULT),
        rule.keep_points.unwrap_or(KEEP_POINTS_DEFAULT),
        rule.quiesce,
    )
}

fn selects(rule: &ProtectionRule, vm: &Vm) -> bool {
    rule.vms.contains(&Ref::Id(vm.id.0))
        || rule.projects.contains(&Ref::Id(vm.project.0))
        || rule.tags.iter().any(|tag| vm.tags.contains(tag))
}

/// A plain number is minutes.
fn rpo_minutes(text: &str) -> Result<u32, String> {
    match text.parse::<u32>().or_else(|_| interval_minutes(text))? {
        minutes @ RPO_MINUTES_MIN..=RPO_MINUTES_MAX => Ok(minutes),
        _ => Err(format!(
            "expected {RPO_MINUTES_MIN} to {RPO_MINUTES_MAX} minutes"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(tags: &[&str], rpo: &str) -> ProtectionRule {
        ProtectionRule {
            tags: tags.iter().map(|tag| Name::tag(tag).unwrap()).collect(),
            rpo_minutes: Some(rpo_minutes(rpo).unwrap()),
            ..ProtectionRule::default()
        }
    }

    #[test]
    fn a_new_rule_takes_precedence_and_leaves_no_duplicate() {
        let rules = with_rule(vec![rule(&["web"], "60")], rule(&["db"], "1h"));
        assert_eq!(rules, [rule(&["web", "db"], "1h")]);
        let rules = with_rule(rules, rule(&["db"], "15m"));
        assert_eq!(rules, [rule(&["db"], "15m"), rule(&["web"], "1h")]);
        assert_eq!(without(rules, &rule(&["db"], "1h")), [rule(&["web"], "1h")]);
    }
}
