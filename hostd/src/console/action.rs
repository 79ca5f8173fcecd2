//! All that can be asked of the API.

use api::install::InstallRequest;
use api::joining::Invitation;
use api::sign_in::SignIn;
use api::system::{NetworkSettings, PowerAction};

/// One request to the daemon, made by a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Install onto a disk.
    Install(InstallRequest),
    /// Stop waiting for a seed.
    SeedCancel,
    /// Restart or switch off.
    Power(PowerAction),
    /// Reboot this host into its previous version.
    Rollback(api::ids::HostId),
    /// Restart or switch off despite a refusal.
    PowerForce(api::ids::HostId, PowerAction),
    /// Roll back despite a refusal.
    RollbackForce(api::ids::HostId),
    /// Set the management address.
    NetworkSet(NetworkSettings),
    /// See who answers at an address.
    Look(String),
    /// Join that cluster.
    Join(Invitation),
    /// Join none.
    JoinCancel,
    /// Start a VM, by id.
    VmStart(String),
    /// Ask a VM's guest to power off, by id.
    VmStop(String),
    /// Test the network of this host.
    NetworkTest(api::ids::HostId),
    /// Rename this host.
    Rename(api::ids::HostId, api::names::Name),
    /// Switch to the next keyboard layout.
    NextLayout,
    /// Save a support bundle on a USB stick.
    SaveBundle(hostd_sys::blocks::Block),
    /// Unlock this console.
    SignIn(SignIn),
}
