//! Founds a new cluster from an old state, after a permanent loss of quorum or from a backup.
//!
//! The old cluster may have gone on after all that the state knows, and its hosts may still be at it. So the new one takes nothing for granted that
//! they reach: their VMs stay down until a user starts them, the files of volumes in shared pools are looked at before anybody uses them, and no
//! revision or generation is given that the old cluster may have given.

use api::hosts::Inventory;
use api::ids::HostId;

use crate::apply::Command;
use crate::jobs::{
    backups, cluster_update, confirmation, imports, pool_evacuation, sites, survey, tasks,
};
use crate::records::state::LEAP;
use crate::records::{HostRecord, Meta, NetworkRecord, PoolRecord, Refused, State};
use crate::rules::projects;
use crate::transitions::pools::datastore;
use crate::transitions::{
    Step, everywhere, history, hosts, intents, joining, memory_tier, moves, vms, volumes,
};

impl State {
    /// Makes this the first state of a cluster in which `founder` is alone. All other hosts are removed, as those are that do not answer.
    /// Gives what was lost with them.
    ///
    /// # Errors
    /// Something in the state contradicts itself; it is of no use then.
    pub fn found(&mut self, founder: HostId, meta: &Meta) -> Result<Vec<String>, Refused> {
        let former = self.revision;
        let revision = former.saturating_add(LEAP);
        let mut step = Step::begin(self, revision, meta);
        confirmation::cluster_recovered(&mut step, former);
        // The new cluster must neither power off nor start the VMs that a shutdown has stopped.
        step.state.shutdown = None;
        step.state.encryption.cluster_recovered();
        if step.state.host(founder).is_none() {
            admit(&mut step, founder)?;
        }
        // The VMs and shared volumes need a host, so a witness that is left alone becomes one.
        if let Some(host) = step.state.host(founder).filter(|it| it.witness).cloned() {
            step.put_host(HostRecord {
                witness: false,
                ..host
            });
            everywhere::hosts_changed::<NetworkRecord>(&mut step);
            everywhere::hosts_changed::<PoolRecord>(&mut step);
        }
        let others = step.state.hosts().filter(|host| host.id != founder);
        let others: Vec<HostId> = others.map(|host| host.id).collect();
        hosts::heard(&mut step, founder, true)?;
        for host in &others {
            hosts::heard(&mut step, *host, false)?;
        }
        backups::abandon(&mut step);
        sites::ownership::cluster_recovered(&mut step);
        imports::abandon(&mut step);
        pool_evacuation::abandon(&mut step);
        crate::jobs::removals::abandon(&mut step);
        moves::mark::cluster_recovered(&mut step, founder);
        intents::cluster_recovered(&mut step);
        vms::lost::doubt(&mut step, founder);
        volumes::doubt(&mut step);
        survey::cluster_recovered(&mut step, founder);
        memory_tier::withdraw_consent(&mut step, founder);
        datastore::recovery::cluster_recovered(&mut step, founder);
        let mut lost = Vec::new();
        for host in others {
            lost.extend(joining::lost_with(step.state, host));
            joining::remove(&mut step, host, true)?;
        }
        vms::migration::abandon_all(&mut step);
        cluster_update::abandon(&mut step);
        sites::runs::abandon(&mut step);
        vms::order::proceed(&mut step, None);
        vms::creation::keep_all(step.state);
        crate::jobs::trash::purging::cluster_recovered(&mut step);
        tasks::proceed(&mut step);
        datastore::proceed(&mut step);
        history::record(&mut step, meta, None);
        step.audit(meta, &Command::AuditNote, Ok(None));
        projects::label_changes(step.state, &mut step.changes);
        Ok(lost)
    }
}

/// A host that the old cluster did not know. Who it is it tells when its daemon starts; until then no other one has its name.
fn admit(step: &mut Step<'_>, founder: HostId) -> Result<(), Refused> {
    let name = format!("host-{}", founder.0.simple()).parse();
    let name = name.map_err(|_| Refused::not_found("host", founder))?;
    step.put_host(HostRecord {
        id: founder,
        name,
        version: String::new(),
        inventory: Inventory::default(),
        numa: Vec::new(),
        weaknesses: Vec::new(),
        cpu: None,
        pci: Vec::new(),
        fingerprint: String::new(),
        boot_id: None,
        peer: None,
        silent_since: None,
        up_since: None,
        restarted: false,
        lost_at: Vec::new(),
        claim: None,
        maintenance: None,
        zone: None,
        memory_tier: None,
        witness: false,
        revision: 0,
    });
    everywhere::host_came::<NetworkRecord>(step, founder);
    everywhere::host_came::<PoolRecord>(step, founder);
    Ok(())
}
