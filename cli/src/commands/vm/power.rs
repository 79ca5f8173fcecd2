//! The power commands, for one VM or several.

use std::time::Duration;

use api::client::{Client, ClientError};
use api::costs::PlannedRequest;
use api::endpoints::Accepted;
use api::ids::VmId;
use api::names::Ref;
use api::vms::{Vm, VmExit, VmPhase};
use clap::{Args, Subcommand};

use super::operation::Target;
use super::selection::{Filter, Results};
use crate::args::{Wait, seconds};
use crate::commands::dry_run::Confirm;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Format, Output, joined, note, word};
use crate::waiting;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Power on VMs, or resume suspended VMs
    #[command(aliases = ["power-on", "resume"])]
    Start {
        #[command(flatten)]
        targets: Targets,
        /// Allow the VM to use memory that is reserved for failover
        #[arg(long)]
        from_reserve: bool,
    },
    /// Shut down guests; fails if a guest still runs after 4 minutes
    #[command(visible_alias = "shutdown")]
    Stop(Shutdown),
    /// Power off immediately, discarding any suspended state
    #[command(visible_alias = "kill")]
    PowerOff {
        #[command(flatten)]
        targets: Targets,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Shut down guests and start them again
    #[command(visible_alias = "restart")]
    Reboot(Shutdown),
    /// Save the state of VMs to disk and free their memory
    Suspend {
        #[command(flatten)]
        targets: Targets,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// VM names or IDs
    #[arg(required_unless_present = "filter", conflicts_with = "filter")]
    vm: Vec<Ref>,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
pub(crate) struct Shutdown {
    #[command(flatten)]
    targets: Targets,
    /// Power off if the guest has not shut down after this time [default: never]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    force_after: Option<Duration>,
    /// Keep waiting however long the guest takes, for example to install updates
    #[arg(long, conflicts_with = "force_after")]
    no_force: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Shutdown {
    /// The API's timeout, in which 0 means never.
    fn timeout(&self) -> Option<u64> {
        let after = self.force_after.map(|time| time.as_secs().max(1));
        after.or(self.no_force.then_some(0))
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let (targets, verb, words) = match &command {
        Command::Start { targets, .. } => (targets, "Start", ["starting", "started"]),
        Command::Stop(it) => (&it.targets, "Stop", ["stopping", "stopped"]),
        Command::PowerOff { targets, .. } => {
            (targets, "Power off", ["powering off", "powered off"])
        }
        Command::Reboot(it) => (&it.targets, "Reboot", ["rebooting", "rebooted"]),
        Command::Suspend { targets, .. } => (targets, "Suspend", ["suspending", "suspended"]),
    };
    let wait = targets.wait;
    let is_power_off = matches!(command, Command::PowerOff { .. });
    if let [vm] = &targets.vm[..] {
        let question = is_power_off.then(|| format!("{verb} {vm}?"));
        let Some(client) = &command.ask(client, &targets.vm, question, output).await? else {
            return Ok(());
        };
        let (accepted, vm) = (command.send(client, vm).await?, vm.clone());
        let (id, target) = (accepted.object.id, Target { vm, wait });
        target.finish(client, accepted, words, output).await?;
        command.warn_if_forced(client, id, wait).await;
        return Ok(());
    }
    let mut vms = targets.filter.select(client, &targets.vm).await?;
    let mut results = Results::default();
    for vm in vms.extract_if(.., |vm| command.skips(vm.phase)) {
        results.add(vm.id, &vm.name, Ok(format!("skipped: {}", word(&vm.phase))));
    }
    let mut question = None;
    let is_unnamed = targets.vm.is_empty() && !matches!(command, Command::Start { .. });
    if (is_unnamed || is_power_off) && !vms.is_empty() {
        let names = Names::load(client, Output(Format::Table), &[Kind::Project]).await?;
        let names = joined(vms.iter().map(|vm| names.qualified(vm.project, &vm.name)));
        question = Some(format!("{verb} {names}?"));
    }
    let ids = Vec::from_iter(vms.iter().map(|vm| Ref::Id(vm.id.0)));
    let Some(client) = &command.ask(client, &ids, question, output).await? else {
        return Ok(());
    };
    // All requests go first, so that one slow guest does not delay the others.
    let mut tasks = Vec::new();
    for vm in &ids {
        let sent = command.send(client, vm).await;
        tasks.push(sent.map(|accepted| accepted.task));
    }
    for (vm, task) in vms.iter().zip(tasks) {
        let result = async {
            waiting::finish(client, task?, &wait, &format!("VM {}", vm.name)).await?;
            command.warn_if_forced(client, vm.id, wait).await;
            Ok(words[usize::from(!wait.no_wait)].to_owned())
        };
        results.add(vm.id, &vm.name, result.await);
    }
    results.print(output)
}

impl Command {
    /// See [`Confirm::ask`].
    async fn ask(
        &self,
        client: &Client,
        vms: &[Ref],
        question: Option<String>,
        output: Output,
    ) -> Result<Option<Client>, Failure> {
        let (operation, confirm) = match self {
            Self::Stop(it) => ("vm_stop", it.confirm),
            Self::Reboot(it) => ("vm_reboot", it.confirm),
            Self::PowerOff { confirm, .. } => ("vm_kill", *confirm),
            // These lose nothing, and have no dry run.
            Self::Start { .. } | Self::Suspend { .. } => {
                if let (Self::Suspend { yes: false, .. }, Some(question)) = (self, question) {
                    crate::terminal::confirm_on_terminal(&question)?;
                }
                return Ok(Some(client.clone()));
            }
        };
        let planned = vms
            .iter()
            .map(|vm| PlannedRequest::new(operation, &[("vm", vm)]));
        let planned = Vec::from_iter(planned);
        confirm
            .ask(client, &planned, question.as_deref(), output)
            .await
    }

    async fn send(&self, client: &Client, vm: &Ref) -> Result<Accepted<Vm>, ClientError> {
        match self {
            Self::Start { from_reserve, .. } => match from_reserve {
                true => client.vm_start_from_reserve(vm).await,
                false => client.vm_start(vm).await,
            },
            Self::Stop(options) => match options.timeout() {
                None => client.vm_stop(vm).await,
                Some(timeout) => client.vm_stop_within(vm, timeout).await,
            },
            Self::PowerOff { .. } => client.vm_kill(vm).await,
            Self::Reboot(options) => match options.timeout() {
                None => client.vm_reboot(vm).await,
                Some(timeout) => client.vm_reboot_within(vm, timeout).await,
            },
            Self::Suspend { .. } => client.vm_suspend(vm).await,
        }
    }

    /// Whether a command for several VMs has nothing to do in this phase.
    fn skips(&self, phase: VmPhase) -> bool {
        match self {
            Self::Start { .. } => phase == VmPhase::Running,
            Self::PowerOff { .. } => phase == VmPhase::Stopped,
            _ => matches!(phase, VmPhase::Stopped | VmPhase::Suspended),
        }
    }

    async fn warn_if_forced(&self, client: &Client, vm: VmId, wait: Wait) {
        // The request has succeeded, even if the VM can no longer be read.
        if matches!(self, Self::Stop(_) | Self::Reboot(_))
            && !wait.no_wait
            && let Ok(vm) = client.vm_get(vm).await
            && vm.last_exit == Some(VmExit::Stopped)
        {
            note(&format!(
                "warning: VM {} was powered off without a guest shutdown",
                vm.name
            ));
        }
    }
}
