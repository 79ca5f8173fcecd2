//! The options of `lqx import plan create` and `set` that say where VMs go.

use api::import_plans::ImportMappings;
use api::names::{Name, Ref};
use clap::Args;

use crate::args::{Clearable, Mapping, merge};
use crate::names::Names;
use crate::output::Details;

#[derive(Debug, Args)]
pub(crate) struct Mappings {
    /// Connect a network of the source, by name or ID, to a network of the cluster (repeatable)
    #[arg(long, value_name = "SOURCE=NETWORK")]
    map_network: Vec<Mapping<Ref>>,
    /// Network for unmapped NICs [default: such a NIC blocks its VM]
    #[arg(long)]
    network: Option<Clearable<Ref>>,
    /// Store the disks of a datastore in a pool (repeatable)
    #[arg(long, value_name = "DATASTORE=POOL")]
    map_datastore: Vec<Mapping<Ref>>,
    /// Pool for unmapped datastores [default: the only shared pool, or local storage without one]
    #[arg(long)]
    pool: Option<Clearable<Ref>>,
    /// Use local storage, which has no HA, for unmapped datastores
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    /// Put the VMs of a folder into a project (repeatable)
    #[arg(long, value_name = "FOLDER=PROJECT")]
    map_folder: Vec<Mapping<Ref>>,
    /// Project for unmapped folders [default: the current project]
    #[arg(long, value_name = "PROJECT")]
    default_project: Option<Clearable<Ref>>,
    /// Give a VM another name (repeatable)
    #[arg(long, value_name = "VM=NAME")]
    rename: Vec<Mapping<Name>>,
    /// Host for all VMs [default: automatic placement]
    #[arg(long)]
    host: Option<Clearable<Ref>>,
}

impl Mappings {
    /// Returns `base` with the changes that the options ask for.
    pub(super) fn applied_to(self, mut base: ImportMappings) -> ImportMappings {
        merge(&mut base.networks, self.map_network);
        merge(&mut base.datastores, self.map_datastore);
        merge(&mut base.folders, self.map_folder);
        merge(&mut base.names, self.rename);
        ImportMappings {
            network: self.network.map_or(base.network, |it| it.0),
            local: self.local || self.pool.as_ref().map_or(base.local, |it| it.0.is_none()),
            pool: self
                .pool
                .map_or(base.pool, |it| it.0)
                .filter(|_| !self.local),
            project: self.default_project.map_or(base.project, |it| it.0),
            host: self.host.map_or(base.host, |it| it.0),
            ..base
        }
    }
}

pub(super) fn describe(details: &mut Details, mappings: &ImportMappings, names: &Names) {
    for (label, map, default) in [
        ("Network", &mappings.networks, &mappings.network),
        ("Pool", &mappings.datastores, &mappings.pool),
        ("Project", &mappings.folders, &mappings.project),
    ] {
        for (source, target) in map {
            details.add(label, format!("{} for {source}", names.of_ref(target)));
        }
        let default = default.as_ref().map(|it| names.of_ref(it));
        details.each(label, default.map(|it| format!("{it} by default")));
    }
    details.each("Host", mappings.host.as_ref().map(|it| names.of_ref(it)));
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        mappings: Mappings,
    }

    #[test]
    fn options_add_replace_and_remove_mappings_and_keep_the_rest() {
        let base = json!({ "networks": { "old": "a", "kept": "b" }, "pool": "nas", "host": "h1" });
        let line = "x --map-network old= --map-network vlan=7=lan --pool= --network dmz";
        let options = Line::try_parse_from(line.split(' ')).unwrap().mappings;
        assert_eq!(
            json!(options.applied_to(serde_json::from_value(base).unwrap())),
            json!({ "networks": { "kept": "b", "vlan=7": "lan" }, "network": "dmz", "local": true, "host": "h1" })
        );
        let error = Line::try_parse_from(["x", "--map-network", "lan"]).unwrap_err();
        assert!(error.to_string().contains("expected SOURCE=TARGET"));
    }
}
