//! The safe choice for each field that a request to create something can omit.
//!
//! The daemon applies these before it logs a command, so old log entries keep their meaning.

use api::appliances::VmImport;
use api::ids::ProjectId;
use api::import_plans::{ImportMappings, ImportMode, ImportPlanCreate};
use api::names::Ref;
use api::pools::{Allocation, PoolPhase};
use api::volumes::VolumeCreate;

use crate::records::table::{Record, Table};
use crate::records::vms::snapshots::written;
use crate::records::{Refused, State, VmRecord, refused};

const CHOOSE: &str = "choose a pool with `--pool`, or local storage without HA with `--local`";

impl State {
    /// Chooses the pool of new volumes. Afterwards `local` is false, and no pool means local storage.
    ///
    /// # Errors
    /// The request has both fields, or neither although the choice is not obvious.
    pub fn default_pool(&self, pool: &mut Option<Ref>, local: &mut bool) -> Result<(), Refused> {
        match (&pool, std::mem::take(local)) {
            (Some(_), true) => {
                let message = "specify either `pool` or `local`";
                return Err(Refused::invalid(message, "change the request"));
            }
            (Some(_), false) | (None, true) => return Ok(()),
            (None, false) => {}
        }
        // An unavailable pool is still chosen, so that the command refuses it by name.
        let (shared, evacuated): (Vec<_>, Vec<_>) = (self.pools())
            .filter(|it| it.kind.host().is_none() && it.phase != PoolPhase::Deleting)
            .partition(|it| it.evacuation.is_none());
        match shared[..] {
            [] if let Some(pool) = evacuated.first() => {
                let message = format!("the shared pool `{}` is being evacuated", pool.name);
                return Err(Refused::invalid(message, CHOOSE));
            }
            [] => {}
            [only] if only.kind.properties().allocation == Allocation::WholeLuns => {
                let message = format!("each volume in pool `{}` takes a whole LUN", only.name);
                return Err(Refused::invalid(message, CHOOSE));
            }
            [only] => *pool = Some(Ref::Id(only.id.0)),
            ref several => {
                let names = Vec::from_iter(several.iter().map(|it| format!("`{}`", it.name)));
                return Err(Refused::invalid(
                    format!(
                        "the cluster has several shared pools: {}",
                        refused::listed(&names)
                    ),
                    CHOOSE,
                ));
            }
        }
        Ok(())
    }

    /// A volume for a VM is stored and encrypted like the VM's disks.
    ///
    /// # Errors
    /// As for [`Self::default_pool`].
    pub fn volume_defaults(
        &self,
        project: ProjectId,
        spec: &mut VolumeCreate,
    ) -> Result<(), Refused> {
        let vm = spec
            .for_vm
            .as_ref()
            .and_then(|it| find(&self.vms, project, it));
        let vm = vm.filter(|it| self.vms.project(it.id.0) == project && spec.kind.is_disk());
        spec.encrypted |= vm.is_some_and(|it| self.is_wholly_encrypted(it));
        if spec.pool.is_none() && !spec.local {
            let first = vm.and_then(|it| self.volume(written(it).next()?));
            spec.pool = first.and_then(|it| Some(Ref::Id(it.pool?.0)));
            spec.local = spec.pool.is_none() && (first.is_some() || !spec.kind.is_disk());
        }
        self.default_pool(&mut spec.pool, &mut spec.local)
    }

    /// Chooses the pool and the anti-spoofing of an OVA import.
    ///
    /// # Errors
    /// One of them needs a choice.
    pub fn import_defaults(&self, project: ProjectId, spec: &mut VmImport) -> Result<(), Refused> {
        let networks = Vec::from_iter(spec.networks.values().chain(&spec.network));
        self.default_anti_spoofing(project, &networks, &mut spec.anti_spoofing)?;
        self.default_pool(&mut spec.pool, &mut spec.local)
    }

    /// The same for an import plan, whose instant imports also require their snapshot.
    ///
    /// # Errors
    /// The pool or the anti-spoofing needs a choice.
    pub fn plan_defaults(&self, spec: &mut ImportPlanCreate) -> Result<(), Refused> {
        let is_required = (spec.require_snapshot).unwrap_or(spec.mode == ImportMode::Instant);
        spec.require_snapshot = is_required.then_some(true);
        let ImportMappings {
            networks,
            network,
            pool,
            local,
            ..
        } = &mut spec.mappings;
        let networks = Vec::from_iter(networks.values().chain(&*network));
        self.default_anti_spoofing(ProjectId::DEFAULT, &networks, &mut spec.anti_spoofing)?;
        self.default_pool(pool, local)
    }

    /// Whether the VM has writable disks, and all of them are encrypted.
    pub(crate) fn is_wholly_encrypted(&self, vm: &VmRecord) -> bool {
        written(vm).next().is_some() && written(vm).all(|it| self.is_encrypted(it))
    }

    /// Anti-spoofing would stop an imported DHCP server or router. Without it, a guest on a shared
    /// network can impersonate the VMs of other projects.
    fn default_anti_spoofing(
        &self,
        project: ProjectId,
        networks: &[&Ref],
        setting: &mut Option<bool>,
    ) -> Result<(), Refused> {
        let mut networks = networks
            .iter()
            .filter_map(|it| find(&self.networks, project, it));
        match networks.find(|it| setting.is_none() && self.networks.is_shared(it.id.0)) {
            Some(shared) => Err(Refused::invalid(
                format!("network `{}` is shared with other projects", shared.name),
                "choose `--anti-spoofing on`, or `off` for a DHCP server, router or VRRP",
            )),
            None => {
                setting.get_or_insert(false);
                Ok(())
            }
        }
    }
}

/// The object that a command in `project` would find: the project's own, or else a shared one.
fn find<'a, R: Record>(table: &'a Table<R>, project: ProjectId, it: &Ref) -> Option<&'a R> {
    match it {
        Ref::Id(id) => table.get(*id),
        Ref::Name(name) => (table.named_in(project, name)).or_else(|| {
            table
                .iter()
                .find(|it| table.is_shared(it.id()) && it.name() == name)
        }),
    }
}
