//! Derives the risks of the cluster itself from its settings.

use api::host_performance::SHARED_CORES;
use api::risks::{ClusterRisk, ClusterRiskKind as Kind};
use api::users::Role;

use crate::records::access::GrantScope;
use crate::records::refused::listed;
use crate::records::{NetworkRecord, State};

impl State {
    /// The risks that belong to no VM.
    pub fn cluster_risks(&self) -> Vec<ClusterRisk> {
        let mut all = Vec::new();
        let mut add = |kind, message: String, remedy: &str| {
            all.push(ClusterRisk {
                kind,
                message,
                remedy: remedy.to_owned(),
            });
        };
        if self.webhooks().is_empty() && self.web.email.is_none() {
            let message = "alerts are sent to nobody".to_owned();
            let remedy = "run `lqx alerts webhook set` or `lqx alerts email set`";
            add(Kind::NoAlertReceiver, message, remedy);
        }
        for message in (self.listed_backup_targets()).filter_map(|it| self.target_shares_server(it))
        {
            add(Kind::TargetBesidePool, message, "back up to another server");
        }
        let hosts = (self.compute_hosts())
            .filter(|host| host.weaknesses.iter().any(|it| it.name == SHARED_CORES));
        if let names @ [_, ..] = &Vec::from_iter(hosts.map(|it| format!("`{}`", it.name)))[..] {
            let message = format!(
                "VMs can share the threads of a core on host {}",
                listed(names)
            );
            let remedy = "install a release image, or turn off SMT in the firmware";
            add(Kind::SharedCores, message, remedy);
        }
        for network in self.networks() {
            if self.exposes_hosts(network) {
                let message = format!(
                    "all projects can use network `{}`, which is the hosts' management network",
                    network.name
                );
                add(
                    Kind::SharedManagementNetwork,
                    message,
                    "share a network on another VLAN",
                );
            }
        }
        // Only administrators may list users, so the message has no names.
        let is_confined = |user| {
            let grants = self.access.held_by(user);
            !grants.is_empty() && grants.iter().all(|it| it.scope != GrantScope::Cluster)
        };
        let viewers = (self.users()).filter(|it| it.role == Role::Viewer && is_confined(it.id.0));
        if let count @ 1.. = viewers.count() {
            let message =
                format!("users with a grant on a project or VM can view all others: {count}");
            let remedy = "change their role from `viewer` to `none` with `lqx user set`";
            add(Kind::WideAccess, message, remedy);
        }
        all
    }

    /// Whether all projects can use a network that the hosts use themselves.
    pub(crate) fn exposes_hosts(&self, network: &NetworkRecord) -> bool {
        self.networks.is_shared(network.id.0) && self.is_management_network(network)
    }
}
