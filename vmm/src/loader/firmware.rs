//! Firmware in flash: code up to the last byte below 4 GiB, variables right below it, as QEMU's machines have them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress};

use crate::arch::x86_64::layout;
use crate::crypt::{Key, SECTOR};
use crate::devices::flash::BLOCK;
use crate::machine::RamRange;
use crate::memory::{self, GuestMemory, MemoryError};

/// Why there is no firmware.
#[derive(Debug, thiserror::Error)]
pub enum FirmwareError {
    /// A file could not be read.
    #[error("could not read the {what}")]
    Read {
        /// Code or variables.
        what: &'static str,
        /// The kernel's answer.
        source: io::Error,
    },
    /// No code has such a size.
    #[error(
        "the firmware's code is {size} bytes long; it must be a multiple of {BLOCK}, of at most {} MiB, \
         and leave room for variables below the next power of two",
        layout::FLASH_MAX >> 20
    )]
    Size {
        /// Bytes.
        size: u64,
    },
    /// A BIOS or video BIOS image has an impossible size.
    #[error("the {what} image is empty, truncated or too large")]
    BiosSize {
        /// BIOS or video BIOS.
        what: &'static str,
    },
    /// The volume is shorter than what the code leaves for the variables.
    #[error("the firmware's variables need {needed} bytes; their volume has {size}")]
    Variables {
        /// As many as the chip has.
        needed: u64,
        /// As many as there are.
        size: u64,
    },
    /// The variables do not decrypt.
    #[error("could not decrypt the UEFI variables: the key is wrong or the file is damaged")]
    WrongKey,
    /// No memory for it.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// It does not fit into that.
    #[error("could not copy the firmware")]
    Copy(#[from] vm_memory::GuestMemoryError),
}

/// One chip's content, in memory of its own.
pub struct Image {
    /// Holds the one range.
    pub memory: Arc<GuestMemory>,
    /// Where it is in the guest's address space.
    pub start: u64,
    /// Bytes.
    pub size: u64,
}

/// Where variables and code are, for code of this size.
fn places(code: u64) -> Option<(RamRange, RamRange)> {
    let all = code.checked_next_power_of_two()?;
    let fits = code > 0 && all > code && code.is_multiple_of(BLOCK) && all <= layout::FLASH_MAX;
    let start = layout::FLASH_END - all;
    let variables = RamRange {
        start,
        size: all - code,
    };
    let code = RamRange {
        start: start + variables.size,
        size: code,
    };
    fits.then_some((variables, code))
}

fn unread(what: &'static str) -> impl Fn(io::Error) -> FirmwareError {
    move |source| FirmwareError::Read { what, source }
}

/// Reads the code and leaves the variables zeroed.
pub(crate) fn load_code(code: &mut File) -> Result<(Image, Image), FirmwareError> {
    let unread_code = || unread("firmware's code");
    let size = code.seek(SeekFrom::End(0)).map_err(unread_code())?;
    code.seek(SeekFrom::Start(0)).map_err(unread_code())?;
    let (low, high) = places(size).ok_or(FirmwareError::Size { size })?;
    let mut bytes = vec![0; high.size as usize];
    code.read_exact(&mut bytes).map_err(unread_code())?;
    Ok((image(high, &bytes)?, image(low, &[])?))
}

/// Reads the code and the variables, and decrypts the variables if there is a key.
pub fn load(
    code: &mut File,
    variables: &File,
    key: Option<&Key>,
) -> Result<(Image, Image), FirmwareError> {
    let (code, low) = load_code(code)?;
    let unread_variables = || unread("firmware's variables");
    let size = { variables }
        .seek(SeekFrom::End(0))
        .map_err(unread_variables())?;
    if size < low.size {
        return Err(FirmwareError::Variables {
            needed: low.size,
            size,
        });
    }
    let mut bytes = vec![0; low.size as usize];
    variables
        .read_exact_at(&mut bytes, 0)
        .map_err(unread_variables())?;
    if let Some(key) = key {
        key.decrypt(0, &mut bytes).map_err(unread_variables())?;
        if !is_variable_store(&bytes) {
            return Err(FirmwareError::WrongKey);
        }
    }
    low.memory.write_slice(&bytes, GuestAddress(low.start))?;
    Ok((code, low))
}

/// Tells a store from the noise of a wrong key, which the firmware would overwrite. A store has the
/// signature of a firmware volume, unless a power loss has left that sector erased.
fn is_variable_store(bytes: &[u8]) -> bool {
    let is_erased = |sector: &[u8]| sector.iter().all(|byte| *byte == 0xff);
    bytes.get(40..44) == Some(&b"_FVH"[..]) || bytes.chunks(SECTOR).any(is_erased)
}

pub(super) fn image(range: RamRange, bytes: &[u8]) -> Result<Image, FirmwareError> {
    let memory = memory::create(&[range])?;
    memory.write_slice(bytes, GuestAddress(range.start))?;
    Ok(Image {
        memory: Arc::new(memory),
        start: range.start,
        size: range.size,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn file(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[test]
    fn encrypted_variables_load_only_with_their_key() {
        let [key, other] = [(); 2].map(|()| Key::generate().unwrap());
        let mut bytes = [0xff; 4096];
        key.encrypt(0, &mut bytes).unwrap();
        let (mut code, variables) = (file(&[0; 3 * 4096]), file(&bytes));
        let refused = load(&mut code, &variables, Some(&other));
        assert!(matches!(refused, Err(FirmwareError::WrongKey)));
        let (_, store) = load(&mut code, &variables, Some(&key)).unwrap();
        let first = store.memory.read_obj::<u64>(GuestAddress(store.start));
        assert_eq!(first.unwrap(), u64::MAX);
    }

    #[test]
    fn code_ends_at_4_gib_and_variables_fill_the_rest() {
        let mut code = file(&[1; 3 * 4096]);
        let variables = file(&[2; 4096 + 7]);
        let (code, variables) = load(&mut code, &variables, None).unwrap();
        assert_eq!((code.start, code.size), ((1 << 32) - 3 * 4096, 3 * 4096));
        assert_eq!(
            (variables.start, variables.size),
            ((1 << 32) - 4 * 4096, 4096)
        );
        let at = |image: &Image, address| image.memory.read_obj::<u8>(GuestAddress(address));
        assert_eq!(at(&code, u64::from(u32::MAX)).unwrap(), 1);
        assert_eq!(at(&variables, variables.start).unwrap(), 2);
        // Debian's OVMF_CODE_4M.fd and OVMF_VARS_4M.fd.
        let (low, high) = places(3_653_632).unwrap();
        assert_eq!((low.size, low.start), (540_672, 0xffc0_0000));
        assert_eq!(high.start, 0xffc8_4000);
    }

    #[test]
    fn what_cannot_be_flash_is_refused() {
        let refused = |code: usize, variables: usize| {
            let variables = file(&vec![0; variables]);
            match load(&mut file(&vec![0; code]), &variables, None) {
                Err(error) => error.to_string(),
                Ok(_) => panic!("{code} bytes are taken"),
            }
        };
        for code in [0, 100, 4096, 8192, (12 << 20) + 1, 17 << 20] {
            assert!(refused(code, 1 << 20).contains("code is"), "{code}");
        }
        assert!(refused(3 * 4096, 4095).contains("need 4096 bytes"));
    }
}
