//! Plans and builds the machine, sets up its event loop and applies the seccomp filter.

use std::time::Instant;

use super::clock::ReportLimiter;
use super::{Migration, Vm, events};
use crate::builder::{self, BuildError};
use crate::config::VmmConfig;
use crate::control::State;
use crate::control::server::Server;
use crate::devices::serial::kept::KeptOutput;
use crate::devices::serial::sockets::SerialSockets;
use crate::event_loop::{EventLoop, Wake};
use crate::fds;
use crate::inventory::Inventory;
use crate::machine::{MachinePlan, check_fds};
use crate::migration::destination::Handshake;
use crate::migration::protocol::Hello;
use crate::save::origin::{Origin, SavedFile};
use crate::save::succession::Predecessor;
use crate::seccomp::{self, ThreadKind};

impl Vm {
    pub(super) fn build(mut config: VmmConfig, started: Instant) -> Result<Self, BuildError> {
        let logs = std::mem::take(&mut config.checkpoints);
        let mut inventory = Inventory::of(&config)?;
        let handshake = accept_migration(&config)?;
        let hello = handshake.as_ref().map(|handshake| &handshake.hello);
        let (origin, plan) = plan(config, hello)?;
        inventory.set_layout(&plan);
        let control = fds::take("the control socket", plan.config.control_fd)?;
        let serial = fds::take("the serial socket", plan.config.serial_fd)?;
        let output = fds::take_optional("the console output file", plan.config.output_fd)?;
        let dump = fds::take_optional("the dump file", plan.config.dump_fd)?;
        let checkpoints = fds::take_optional("the checkpoint file", plan.config.checkpoints_fd)?;
        let vcpus = hello.map_or(plan.config.vcpus.into(), |hello| hello.vcpus);
        let machine = builder::build(&plan, origin, inventory, started, vcpus)?;
        machine.standstill.disks.restore_logs(&logs);
        // During a handover, the old process may have written to this file until now.
        let output = output.map(|file| KeptOutput::new(file.into()));
        let output = output.transpose().map_err(BuildError::EventLoop)?;

        let events = EventLoop::new().map_err(BuildError::EventLoop)?;
        let control = Server::new(control).map_err(BuildError::EventLoop)?;
        let serial = SerialSockets::new(serial).map_err(BuildError::EventLoop)?;
        let wake = Wake::new().map_err(BuildError::EventLoop)?;
        events::register(&events, &machine, &control, &serial, &wake)
            .map_err(BuildError::EventLoop)?;
        let incoming = handshake.map(|it| it.start(machine.migratable.clone(), wake.clone()));
        let migration = Migration::new(wake, incoming.transpose()?);
        seccomp::apply(ThreadKind::Main)?;
        Ok(Self {
            migration,
            machine,
            events,
            control,
            serial,
            output,
            state: State::Building,
            lease_expired: false,
            retry_at: None,
            has_outage: false,
            saving: None,
            vcpu_removal: None,
            health_reports: ReportLimiter::default(),
            clock_reports: ReportLimiter::default(),
            dump,
            last_screen: None,
            checkpoints,
        })
    }
}

/// Waits for the source of an incoming migration, if there is one, to describe its machine.
fn accept_migration(config: &VmmConfig) -> Result<Option<Handshake>, BuildError> {
    let Some(incoming) = &config.incoming else {
        return Ok(None);
    };
    if config.saved_fd.is_some() || config.predecessor.is_some() {
        return Err(BuildError::TwoOrigins);
    }
    check_fds(config)?;
    Handshake::accept(incoming, &config.nics).map(Some)
}

/// Lays out the machine for a restore, a handover, an incoming migration or a boot.
fn plan(
    mut config: VmmConfig,
    hello: Option<&Hello>,
) -> Result<(Option<Origin>, MachinePlan), BuildError> {
    Ok(match (config.saved_fd, config.predecessor.clone(), hello) {
        (Some(fd), ..) => {
            let faults = fds::take_optional("the host's userfaultfd", config.userfault_fd);
            let file = fds::take("the saved state", fd)?.into();
            let key = config.saved_key.take();
            let file = SavedFile::open(file, key.as_ref(), faults?)?;
            file.saved().size(&mut config);
            let plan = MachinePlan::going_on(config, file.saved().plugged())?;
            (Some(Origin::File(file)), plan)
        }
        (None, Some(predecessor), _) => {
            let plan = MachinePlan::going_on(config, &predecessor.plugged)?;
            let socket = fds::take("the handover socket", predecessor.socket_fd)?;
            (Some(Origin::Process(Predecessor::new(socket))), plan)
        }
        (None, None, Some(hello)) => (None, hello.layout.plan(config)?),
        (None, None, None) => (None, MachinePlan::new(config)?),
    })
}
