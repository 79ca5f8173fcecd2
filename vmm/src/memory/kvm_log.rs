//! What KVM logs of a guest's writes to a slot.
#![allow(unsafe_code)] // UNSAFETY: `KVM_CLEAR_DIRTY_LOG` reads a bitmap by its address, and kvm-ioctls does not have it; its `KVM_GET_DIRTY_LOG` allocates.

use std::io;
use std::sync::Arc;

use kvm_bindings::{
    KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_DIRTY_LOG_INITIALLY_SET,
    KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE, KVMIO, kvm_clear_dirty_log,
    kvm_clear_dirty_log__bindgen_ty_1, kvm_dirty_log, kvm_dirty_log__bindgen_ty_1, kvm_enable_cap,
};
use kvm_ioctls::VmFd;
use vmm_sys_util::errno;
use vmm_sys_util::ioctl::ioctl_with_ref;
use vmm_sys_util::{ioctl_iow_nr, ioctl_iowr_nr};

use crate::dirty::pages::PAGE;
use crate::machine::RamRange;

ioctl_iow_nr!(KVM_GET_DIRTY_LOG, KVMIO, 0x42, kvm_dirty_log);
ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, KVMIO, 0xc0, kvm_clear_dirty_log);

/// Words of a log that are cleared at once, 256 MiB of the guest's: vCPUs that write for the first time wait meanwhile.
const CLEAR_WORDS: usize = 1024;

/// The log of a virtual machine's slots.
pub struct KvmLog {
    vm: Arc<VmFd>,
    /// To ask for the log does not clear it.
    is_manual: bool,
}

impl KvmLog {
    /// Of this virtual machine; there may be several. Where KVM offers that a log is cleared piece by piece, all of them are from now on: no
    /// vCPU has to wait until all that a large guest has written is protected again.
    pub fn new(vm: Arc<VmFd>) -> Self {
        let wanted = KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE | KVM_DIRTY_LOG_INITIALLY_SET;
        let offered = vm.check_extension_raw(KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2.into());
        let wanted = u32::try_from(offered).unwrap_or(0) & wanted;
        let enable = kvm_enable_cap {
            cap: KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2,
            args: [wanted.into(), 0, 0, 0],
            ..Default::default()
        };
        let is_manual =
            wanted & KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE != 0 && vm.enable_cap(&enable).is_ok();
        Self {
            is_manual,
            ..Self::plain(vm)
        }
    }

    /// As every KVM has it.
    pub fn plain(vm: Arc<VmFd>) -> Self {
        let is_manual = false;
        Self { vm, is_manual }
    }

    /// The virtual machine.
    pub fn vm(&self) -> &VmFd {
        &self.vm
    }

    /// The pages of a slot of so many bytes that were written since the last call, a bit each. The first says more in some kernels.
    ///
    /// # Errors
    /// KVM's; pages may be forgotten.
    pub fn take(&self, slot: u32, size: u64) -> io::Result<Vec<u64>> {
        let bytes = usize::try_from(size).map_err(|_| io::ErrorKind::InvalidInput)?;
        let pages = self.vm.get_dirty_log(slot, bytes)?;
        if self.is_manual {
            let count = size / PAGE;
            for (at, words) in (0..)
                .step_by(CLEAR_WORDS * 64)
                .zip(pages.chunks(CLEAR_WORDS))
            {
                if words.iter().any(|word| *word != 0) {
                    let left = count.saturating_sub(at).min(CLEAR_WORDS as u64 * 64);
                    self.clear(slot, at, left as u32, words)?;
                }
            }
        }
        Ok(pages)
    }

    /// Reads a slot's log into `buffer`. With manual protection, the log stays as it is.
    ///
    /// # Safety
    /// The slot has at most `size` bytes during the call.
    pub(super) unsafe fn peek<'a>(
        &self,
        slot: u32,
        size: u64,
        buffer: &'a mut Vec<u64>,
    ) -> io::Result<&'a [u64]> {
        let words = size.div_ceil(PAGE * 64) as usize;
        if buffer.len() < words {
            *buffer = vec![0; words];
        }
        let log = kvm_dirty_log {
            slot,
            padding1: 0,
            __bindgen_anon_1: kvm_dirty_log__bindgen_ty_1 {
                dirty_bitmap: buffer.as_mut_ptr().cast(),
            },
        };
        // SAFETY: the kernel writes a bit for each page of the slot, in whole words, and `buffer`
        // has at least as many.
        match unsafe { ioctl_with_ref(self.vm.as_ref(), KVM_GET_DIRTY_LOG(), &log) } {
            0 => Ok(&buffer[..words]),
            _ => Err(errno::Error::last().into()),
        }
    }

    /// Clears those pages of a bitmap that lie in the slot with this `range`. The bitmap begins at
    /// the address `start`, a multiple of 64 pages away from the start of any slot that it overlaps.
    pub(super) fn clear_overlap(
        &self,
        slot: u32,
        range: RamRange,
        start: u64,
        words: &[u64],
    ) -> io::Result<()> {
        let from = start.max(range.start);
        let to = (start + words.len() as u64 * 64 * PAGE).min(range.start + range.size);
        if !self.is_manual || from >= to {
            return Ok(());
        }
        let count = (to - from) / PAGE;
        let words = &words[((from - start) / PAGE / 64) as usize..][..count.div_ceil(64) as usize];
        self.clear(slot, (from - range.start) / PAGE, count as u32, words)
    }

    /// Clears the pages that are in `words`, of `count` from `first` on, and protects them again.
    fn clear(&self, slot: u32, first: u64, count: u32, words: &[u64]) -> io::Result<()> {
        let clear = kvm_clear_dirty_log {
            slot,
            num_pages: count,
            first_page: first,
            __bindgen_anon_1: kvm_clear_dirty_log__bindgen_ty_1 {
                dirty_bitmap: words.as_ptr().cast_mut().cast(),
            },
        };
        // SAFETY: the request reads a bit for each of `count` pages, which is what `words` has, and both outlive the call.
        match unsafe { ioctl_with_ref(self.vm.as_ref(), KVM_CLEAR_DIRTY_LOG(), &clear) } {
            0 => Ok(()),
            _ => Err(errno::Error::last().into()),
        }
    }
}
