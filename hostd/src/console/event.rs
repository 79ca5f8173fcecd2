//! All that can come in.

use api::ApiError;
use api::install::InstallStatus;
use api::joining::{Invitation, JoinStatus};
use api::sign_in::SignIn;
use api::system::{LogLine, System};
use api::users::SetupStatus;
use api::vms::Vm;
use ratatui::crossterm::event::KeyEvent;

/// One thing that happened.
#[derive(Debug)]
pub enum Event {
    /// A key was pressed.
    Key(KeyEvent),
    /// The terminal has another size now.
    Resize,
    /// What the daemon said of this host.
    System(Box<System>),
    /// Whether an administrator exists, and the setup token while not.
    Setup(SetupStatus),
    /// The VMs of the cluster, while they are looked at.
    Vms(Vec<Vm>),
    /// The disks and where the installer is.
    Install(InstallStatus),
    /// The network settings and NICs.
    Network(Box<api::host_network::HostNetwork>),
    /// The hardware sensors, while the status is shown.
    Sensors(Box<api::sensors::HostSensors>),
    /// The results of the network test.
    Tested(api::verification::VerificationReport),
    /// The keyboard layout and the USB sticks.
    Devices(&'static str, Vec<hostd_sys::blocks::Block>),
    /// How far this host is with joining a cluster.
    Joining(JoinStatus),
    /// Who answers at the address that was asked for.
    Found(Invitation),
    /// New lines of the log.
    Logs(Vec<LogLine>),
    /// An action was accepted; a sentence for the status line.
    Accepted(String),
    /// The daemon refused an action.
    Refused(ApiError),
    /// The daemon refused a power action that can be forced.
    Unsafe(Box<super::action::Action>, ApiError),
    /// The credentials of a sign-in, and the reason if it failed.
    SignIn(SignIn, Result<(), String>),
    /// The password of a sign-in is correct, but the account also requires a one-time code.
    CodeRequired(SignIn),
    /// The daemon does not answer; why.
    Unreachable(String),
    /// Reading keys failed: the terminal is gone.
    TerminalGone(String),
}
