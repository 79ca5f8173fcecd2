//! A memory tier that has the size of its simulated disk and holds no pages.

use api::FaultCode;
use api::pools::HostDisk;
use api::units::Mib;
use hostd::host::memory_tier::TierBackend;
use hostd_state::Fault;
use hostd_state::records::memory::TierRecord;
use hostd_sys::fault;

/// Has the disks that the host had when its daemon started.
pub(crate) struct SimulatedTier(pub(crate) Vec<HostDisk>);

impl TierBackend for SimulatedTier {
    fn activate(&mut self, tier: &TierRecord) -> Result<Mib, Fault> {
        let disk = self.0.iter().find(|it| it.id.as_ref() == Some(&tier.disk));
        let missing = || {
            fault(
                FaultCode::TierDiskUnavailable,
                "the disk is missing",
                "add another one",
            )
        };
        disk.map(|it| Mib(it.disk.size_bytes >> 20))
            .ok_or_else(missing)
    }

    fn check(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    fn remove(&mut self, _: Option<&TierRecord>) -> Result<(), Fault> {
        Ok(())
    }
}
