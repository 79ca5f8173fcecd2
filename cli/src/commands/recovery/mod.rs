//! `lqx recovery`: recovery plans for the VMs of another site. `lqx cluster recover` restores this
//! cluster's quorum.

mod runs;

use std::collections::BTreeMap;

use api::client::Client;
use api::names::{Name, Ref};
use api::recovery_plans::{RecoveryGroup, RecoveryPlan, RecoveryPlanSpec};
use clap::{Args, Subcommand};

use super::site::all_projects;
use crate::args::{CommaList, Mapping, Wait, merge};
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined, note, time};

const EXAMPLES: &str = "An empty target, as in `--map-network lan=`, removes a mapping.

Examples:
  lqx recovery set main --group db --group app1,app2 --map-network lan=dr-lan
  lqx recovery set main --map-pool '*=nas' --map-address 10.1.0.0/24=10.2.0.0/24";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List recovery plans; pairing creates one with the name of the site
    List,
    /// Show a recovery plan, its problems and its latest reports
    Show {
        /// Plan name or ID
        plan: Ref,
    },
    /// Create a recovery plan
    Create {
        /// Name of the new plan
        name: Name,
        /// Site whose VMs the plan recovers
        #[arg(long)]
        site: Ref,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a recovery plan; omitted settings are unchanged
    #[command(alias = "update", after_help = EXAMPLES)]
    Set {
        /// Plan name or ID
        plan: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        #[command(flatten)]
        settings: Settings,
    },
    /// Delete a recovery plan; replication continues
    Delete {
        /// Plan name or ID
        plan: Ref,
    },
    /// Start copies of the VMs on an isolated network, report the result, and delete them
    Test(runs::Test),
    /// End a test, and delete its VMs, volumes and networks
    Cleanup {
        /// Plan name or ID
        plan: Ref,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take over the VMs from the other site, and start them in this cluster
    Failover(runs::Failover),
    /// Bring VMs that were failed over back to this cluster, and replicate them again
    ///
    /// Run `lqx site hand-back` at the other site first. Writes that this cluster had not
    /// replicated before the failover are kept as a backup.
    Failback {
        #[command(flatten)]
        options: runs::Takeover,
        /// Also wait until the first new points have reached the other site
        #[arg(long)]
        reprotect: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// The plan's VMs (repeatable); "" selects all VMs of the site, as in a new plan
    #[arg(long, value_name = "VM,...")]
    vm: Vec<CommaList<Ref>>,
    /// VMs that start together (repeatable, in start order); all others start last
    #[arg(long, value_name = "VM,...")]
    group: Vec<CommaList<Ref>>,
    /// Replace a network of the other site (repeatable) [default: the same name]
    #[arg(long, alias = "network", value_name = "SOURCE=NETWORK")]
    map_network: Vec<Mapping<Ref>>,
    /// Use an isolated network in tests (repeatable) [default: a temporary network]
    #[arg(long, value_name = "SOURCE=NETWORK")]
    test_network: Vec<Mapping<Ref>>,
    /// Pool for standby volumes (repeatable); * matches local storage and all other pools
    #[arg(long, alias = "pool", value_name = "SOURCE=POOL")]
    map_pool: Vec<Mapping<Ref>>,
    /// Project for standby VMs (repeatable) [default: the same name, or the default project]
    #[arg(long, value_name = "SOURCE=PROJECT")]
    map_project: Vec<Mapping<Ref>>,
    /// Replace a static address or a subnet in cloud-init and NIC settings (repeatable)
    #[arg(long, value_name = "OLD=NEW")]
    map_address: Vec<Mapping<String>>,
}

impl Settings {
    fn applied_to(self, mut spec: RecoveryPlanSpec) -> RecoveryPlanSpec {
        if !self.vm.is_empty() {
            spec.vms = self.vm.into_iter().flat_map(|vms| vms.0).collect();
        }
        if !self.group.is_empty() {
            let groups = self.group.into_iter().filter(|vms| !vms.0.is_empty());
            spec.start_order = groups.map(|vms| RecoveryGroup { vms: vms.0 }).collect();
        }
        merge(&mut spec.networks, self.map_network);
        merge(&mut spec.test_networks, self.test_network);
        merge(&mut spec.pools, self.map_pool);
        merge(&mut spec.projects, self.map_project);
        merge(&mut spec.addresses, self.map_address);
        spec
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let saved = |plan: RecoveryPlan, verb: &str| {
        print_warnings(&plan);
        output.object(&plan, format!("recovery plan {} {verb}", plan.name))
    };
    match command {
        Command::List => {
            let plans = client.recovery_plan_list().await?.items;
            let names = load_names(client, output, &[]).await?;
            let headers = ["name", "site", "vms", "test", "failover", "message"];
            output.list(&plans, &headers, |plan| {
                vec![
                    plan.name.to_string(),
                    names.of_ref(&plan.spec.site),
                    plan.selected_vms.len().to_string(),
                    plan.test.as_ref().map(runs::state).unwrap_or_default(),
                    plan.failover.as_ref().map(runs::state).unwrap_or_default(),
                    plan.problems.first().cloned().unwrap_or_default(),
                ]
            })
        }
        Command::Show { plan } => {
            let plan = client.recovery_plan_get(&plan).await?;
            let kinds = [Kind::Network, Kind::Pool, Kind::Project];
            let names = load_names(client, output, &kinds).await?;
            let mut sections = vec![String::from(details(&plan, &names))];
            sections.extend(plan.test.iter().chain(&plan.failover).map(runs::report));
            output.object(&plan, sections.join("\n\n"))
        }
        Command::Create {
            name,
            site,
            settings,
        } => {
            let spec = settings.applied_to(RecoveryPlanSpec {
                name,
                site,
                vms: Vec::new(),
                start_order: Vec::new(),
                networks: BTreeMap::new(),
                test_networks: BTreeMap::new(),
                pools: BTreeMap::new(),
                projects: BTreeMap::new(),
                addresses: BTreeMap::new(),
                revision: None,
            });
            saved(client.recovery_plan_create(&spec).await?, "created")
        }
        Command::Set {
            plan,
            name,
            settings,
        } => {
            let plan = client.recovery_plan_get(&plan).await?;
            let spec = RecoveryPlanSpec {
                name: name.unwrap_or(plan.name),
                revision: Some(plan.revision),
                ..settings.applied_to(plan.spec)
            };
            saved(
                client.recovery_plan_update(plan.id, &spec).await?,
                "updated",
            )
        }
        Command::Delete { plan } => {
            let plan = client.recovery_plan_get(&plan).await?;
            client.recovery_plan_delete(plan.id).await?;
            output.object(&plan, format!("recovery plan {} deleted", plan.name))
        }
        Command::Test(options) => runs::test(client, &options, output).await,
        Command::Cleanup { plan, wait } => runs::cleanup(client, &plan, &wait, output).await,
        Command::Failover(options) => runs::failover(client, &options, output).await,
        Command::Failback { options, reprotect } => {
            runs::failback(client, &options, reprotect, output).await
        }
    }
}

fn print_warnings(plan: &RecoveryPlan) {
    for text in plan.problems.iter().chain(&plan.warnings) {
        note(&format!("warning: {text}"));
    }
}

/// Loads the names of `kinds`, sites and replicas. A standby has no VM before its first point.
async fn load_names(client: &Client, output: Output, kinds: &[Kind]) -> Result<Names, Failure> {
    let client = all_projects(client);
    let mut all = Names::load(&client, output, kinds).await?;
    if !output.is_json() {
        for site in client.site_list().await?.items {
            all.names.insert(site.id.0, site.name.to_string());
        }
        for replica in client.replica_list().await?.items {
            all.names.insert(replica.vm.0, replica.name.to_string());
        }
    }
    Ok(all)
}

fn details(plan: &RecoveryPlan, names: &Names) -> Details {
    let spec = &plan.spec;
    let mut details = Details::of(&plan.name, plan.id);
    details
        .add("Site", names.of_ref(&spec.site))
        .each("Selection", spec.vms.is_empty().then_some("all VMs"))
        .joined("VMs", plan.selected_vms.iter().map(|vm| names.of(vm.0)))
        .each("Problem", &plan.problems)
        .each("Warning", &plan.warnings);
    for (index, group) in spec.start_order.iter().enumerate() {
        let vms = joined(group.vms.iter().map(|vm| names.of_ref(vm)));
        details.add(&format!("Group {}", index + 1), vms);
    }
    for (label, map) in [
        ("Network", &spec.networks),
        ("Test network", &spec.test_networks),
        ("Pool", &spec.pools),
        ("Project", &spec.projects),
    ] {
        for (source, target) in map {
            details.add(label, format!("{} for {source}", names.of_ref(target)));
        }
    }
    for (old, new) in &spec.addresses {
        details.add("Address", format!("{new} for {old}"));
    }
    details.add("Created", time(plan.created_at));
    details
}
