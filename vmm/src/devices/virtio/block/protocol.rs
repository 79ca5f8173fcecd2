//! How a driver speaks to a disk: all that a block device and a SCSI host do not have in common.

use crate::devices::common::disk_limits::Limits;
use crate::devices::virtio::chain::{BrokenQueue, Buffers};
use crate::devices::virtio::device::{ActiveQueue, VirtioInterrupt};
use crate::disk::DiskOp;
use crate::disk::transfer::Ended;
use crate::memory::GuestMemory;

/// What a request comes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// The backend's. For a read the data goes to the writable, for a write it comes from the readable buffers.
    Disk(DiskOp),
    /// The same, and it is done only when it is durable.
    Durable(DiskOp),
    /// None: the answer is in the chain already, so many bytes.
    Answered(u32),
    /// The same, and it says no.
    Refused(u32),
}

/// Requests and answers of one kind of device. Chains are given back by the caller.
pub trait Protocol: Send + 'static {
    /// What has to be known of a request in flight to answer it.
    type Reply: Copy + Default + Send;
    /// The queues before this one carry no requests, and are the protocol's own.
    const FIRST_QUEUE: u16;

    /// Understands a chain, and leaves only data in `buffers`. It may be asked again about the same one, if that has to wait for its limit.
    ///
    /// # Errors
    /// It cannot even be refused.
    fn take(
        &self,
        buffers: &mut Buffers,
        mem: &GuestMemory,
        limits: &Limits,
    ) -> Result<(Self::Reply, Work), BrokenQueue>;

    /// Says how a request has ended; how many bytes that takes.
    ///
    /// # Errors
    /// There is no memory for it.
    fn answer(reply: Self::Reply, ended: Ended, mem: &GuestMemory) -> Result<u32, BrokenQueue>;

    /// The disk has another size.
    fn grew(&mut self, interrupt: &VirtioInterrupt);

    /// A driver with these features begins, or goes on after its device stood.
    fn begin(&mut self, _features: u64, _goes_on: bool) {}

    /// Serves its own queues. `all_over`: no request is left that was there when this was last called.
    ///
    /// # Errors
    /// A queue makes no sense.
    fn turn(
        &mut self,
        _own: &mut [ActiveQueue],
        _mem: &GuestMemory,
        _all_over: bool,
    ) -> Result<(), BrokenQueue> {
        Ok(())
    }
}
