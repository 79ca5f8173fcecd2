//! Explains why high availability does not cover a VM.

use api::failover::OnHostLoss;

use crate::state::State;
use crate::vms::VmRecord;
use crate::vms::lost::HOSTS_MIN;

impl State {
    /// Why a VM would not restart on another host. For a VM that is not running, the answer
    /// concerns its next start.
    pub fn unprotected(&self, vm: &VmRecord) -> Option<String> {
        if vm.on_host_loss != OnHostLoss::Restart {
            return Some("the VM is set to stay on its host if the host fails".to_owned());
        }
        if vm.is_up() && vm.leased {
            return None;
        }
        let hosts = self.hosts.len();
        if hosts < HOSTS_MIN {
            return Some(format!(
                "failover needs at least {HOSTS_MIN} hosts, and the cluster has {hosts}; a witness counts"
            ));
        }
        if !self.has_failover() {
            return Some("failover needs two hosts that are not witnesses".to_owned());
        }
        if let Err(bound) = self.roams(vm) {
            return Some(format!("{}; {}", bound.message, bound.hint));
        }
        if !self.can_fence(vm) {
            return Some("a LUN of the VM does not support persistent reservations".to_owned());
        }
        let restart = "the VM did not qualify when it started; reboot or live-migrate it";
        vm.is_up().then(|| restart.to_owned())
    }
}
