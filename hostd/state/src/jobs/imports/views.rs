//! How the API shows the VMs of a plan, with their expected downtime.

use api::FaultCode;
use api::condition::Condition;
use api::import_plans::{
    ImportDowntime, ImportMethod, ImportMode, ImportPasses, ImportPhase, ImportPlan, ImportPlanVm,
    ImportStage,
};

use super::{protection, snapshots};
use crate::records::imports::passes::Passes;
use crate::records::imports::{Entry, Order, PlanRecord};
use crate::records::{self, State};

/// The allowance for a guest's shutdown and boot.
const RESTART_SECONDS: u64 = 60;
/// The assumed rates of file reads and exports, in bytes per second.
const FILE_RATE: u64 = 40_000_000;
const EXPORT_RATE: u64 = 29_000_000;

impl Entry {
    pub(super) fn view(&self, state: &State, plan: &PlanRecord) -> ImportPlanVm {
        let name = self.our_vm(state).map_or(&self.name, |vm| &vm.name);
        let (order, progress) = (Order::new(plan, &self.source, name), self.progress(state));
        let is_open =
            self.is_under_way() || matches!(self.phase, ImportPhase::Pending | ImportPhase::Queued);
        // The downtime ends with our VM's first start, unless a retry replaces that VM.
        let has_started = !self.discards && self.our_vm(state).is_some_and(|vm| vm.generation > 0);
        let expected = downtime(&order, self.warm(), progress.bytes_per_second);
        let snapshots = state
            .import_snapshots()
            .filter(|it| it.plan == plan.id && it.is_on(plan, self));
        let is_outdated = self.phase == ImportPhase::Done && self.has_run(state);
        let condition = self.condition.clone().filter(|_| !is_outdated);
        ImportPlanVm {
            source_id: self.source.id.clone(),
            source_name: self.source.name.clone(),
            folder: self.source.folder.clone(),
            name: name.clone(),
            vm: self.vm,
            phase: self.phase,
            condition: condition.or_else(|| self.delay(state, plan)),
            progress,
            started_at: self.started_at,
            created_at: self.created_at,
            finished_at: self.finished_at,
            method: Some(order.method()),
            stage: self.stage(plan),
            passes: self.warm().map(|it| ImportPasses {
                completed: it.completed,
                current: self.pass_progress(),
                last_bytes: it.last_bytes,
                pending_bytes: it.usage.filter(|_| is_open).map(|it| it.pending_bytes),
                synced_at: it.synced_at,
                next_at: self.next_pass_at(plan),
            }),
            expected_downtime: expected.filter(|_| is_open && !has_started),
            cutover_at: self.cutover.request.map(|it| it.at),
            cutover_expires_at: self.cutover.request.and_then(|it| it.expires_at),
            cutover_error: self.cutover.error.clone().filter(|_| is_open),
            shutdown_at: self.cutover.shutdown_at,
            snapshots: snapshots.map(|it| it.name.clone()).collect(),
            warnings: self.warnings(state),
        }
    }

    fn stage(&self, plan: &PlanRecord) -> Option<ImportStage> {
        if !self.awaits_cutover(plan) {
            let stage = match self.cutover.abort {
                Some(_) => ImportStage::RestartingSource,
                None => ImportStage::CuttingOver,
            };
            return (plan.spec.mode == ImportMode::Warm && self.is_under_way()).then_some(stage);
        }
        match self.warm() {
            _ if self.method(plan) != ImportMethod::Warm => Some(ImportStage::Ready),
            _ if self.phase == ImportPhase::Queued => None,
            Some(it) if it.is_ready => Some(ImportStage::Ready),
            Some(it) if it.completed > 0 => Some(ImportStage::CatchingUp),
            _ => Some(ImportStage::InitialCopy),
        }
    }

    /// What holds an active import up, apart from the runner's current step.
    fn delay(&self, state: &State, plan: &PlanRecord) -> Option<Condition> {
        if !self.is_under_way() && self.phase != ImportPhase::Queued {
            return None;
        }
        let host = self.our_vm(state).and_then(|vm| state.host(vm.host));
        if let Some(since) = host.and_then(|it| it.silent_since) {
            return Some(Condition {
                code: FaultCode::HostUnreachable,
                cause: "the host that writes the copy is unreachable".to_owned(),
                since,
                next: "restore the host, and the copy continues".to_owned(),
                reason: None,
            });
        }
        if let Some(problem) = self.problems(state).next() {
            return Some(problem.clone());
        }
        let snapshot = snapshots::in_removal(state, plan, self)?;
        let removing = Condition {
            code: FaultCode::RemovingSnapshot,
            cause: "an earlier snapshot of the source VM is being removed".to_owned(),
            since: snapshot.released_at?,
            next: "the import continues automatically".to_owned(),
            reason: None,
        };
        Some(snapshot.problem.clone().unwrap_or(removing))
    }

    /// The temporary problems that the runner's watch and the VM's host have reported.
    pub(super) fn problems<'s>(&'s self, state: &'s State) -> impl Iterator<Item = &'s Condition> {
        let copies = self
            .our_volumes(state)
            .filter_map(|it| it.on_demand.as_ref());
        let copies = copies.filter_map(|copy| copy.problem.as_ref().filter(|_| !copy.is_halted));
        self.source_problem
            .iter()
            .chain(copies)
            .filter(move |_| self.is_under_way())
    }

    fn warnings(&self, state: &State) -> Vec<String> {
        let mut all = Vec::new();
        if self.source.details.incomplete {
            let text = "some tags, rules or advanced settings could not be read when the plan was \
                        created, and are not imported";
            all.push(text.to_owned());
        }
        if let Some(why) = self
            .unprotected
            .as_ref()
            .filter(|_| self.needs_source(state))
        {
            all.push(format!(
                "no snapshot protects the source: {}; {}",
                why.cause,
                protection::RISK
            ));
        }
        let Some(passes) = self.warm() else {
            return all;
        };
        let usage = passes.usage.unwrap_or_default();
        let cases = [
            (
                passes.is_locked && self.is_under_way(),
                "the running source locks its changes, so they are copied during the cutover; the \
                 downtime grows until then",
            ),
            (
                usage.is_space_low && self.is_under_way(),
                "a datastore of the source is low on space; the copy fails before it is full",
            ),
            (
                usage.is_reconfigured,
                "the source VM's hardware has changed since the copy began; change the imported VM \
                 to match",
            ),
        ];
        all.extend(cases.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        all
    }
}

impl State {
    /// A plan as the API shows it.
    pub fn import_plan_view(&self, plan: &PlanRecord) -> ImportPlan {
        let spec = plan.spec.clone();
        ImportPlan {
            id: plan.id,
            name: spec.name,
            source: plan.source,
            selection: spec.selection,
            mappings: api::import_plans::ImportMappings {
                local: spec.mappings.pool.is_none(),
                ..spec.mappings
            },
            mode: spec.mode,
            warm: spec.mode == ImportMode::Warm,
            shut_down_sources: spec.shut_down_sources,
            shutdown_timeout_seconds: plan.shutdown_timeout_seconds(),
            force_power_off: spec.force_power_off,
            start_after_copy: spec.start_after_copy,
            concurrency: plan.concurrency(),
            bandwidth_mib_per_second: spec.bandwidth_mib_per_second,
            vms: plan.entries.iter().map(|it| it.view(self, plan)).collect(),
            created_at: plan.created_at,
            revision: plan.revision,
            sync_interval_seconds: (spec.mode == ImportMode::Warm)
                .then(|| plan.sync_interval_seconds()),
            require_snapshot: spec.require_snapshot == Some(true),
            anti_spoofing: spec.anti_spoofing,
            new_identity: spec.new_identity,
            no_vmware_tools: spec.no_vmware_tools,
            time_zone: spec.time_zone,
        }
    }
}

/// The expected downtime, given the state of a warm copy and the current rate of the copy.
pub(super) fn downtime(
    order: &Order<'_>,
    warm: Option<&Passes>,
    rate: Option<u64>,
) -> Option<ImportDowntime> {
    let (bytes, assumed) = match order.method() {
        ImportMethod::Instant => (0, FILE_RATE),
        ImportMethod::Cold => (records::imports::disk_bytes(order.source), FILE_RATE),
        ImportMethod::Export => (records::imports::disk_bytes(order.source), EXPORT_RATE),
        // A cutover catches up before the shutdown, and then has about one more pass to copy.
        ImportMethod::Warm => match warm? {
            it if it.completed > 1 && !it.is_locked => (it.last_bytes, FILE_RATE),
            it => (it.usage?.pending_bytes, FILE_RATE),
        },
    };
    let limit = order.spec.bandwidth_mib_per_second;
    let assumed = limit.map_or(assumed, |mib| assumed.min(u64::from(mib) << 20));
    let rate = warm.map_or(rate, |it| it.bytes_per_second);
    let seconds = bytes.div_ceil(rate.unwrap_or(assumed).max(1));
    Some(ImportDowntime {
        seconds: seconds.saturating_add(RESTART_SECONDS),
        bytes,
        measured: rate.is_some(),
    })
}
