//! TPM commands through the command response buffer (TCG PC Client Platform TPM Profile §6.5.3).

use core::fmt::Write;

use crate::Failure;
use crate::link::{Line, Link};
use crate::machine::Register;

const BASE: usize = 0xfed4_0000;
const LOC_CTRL: usize = 0x08;
const CTRL_REQ: usize = 0x40;
const CTRL_START: usize = 0x4c;
const BUFFER: usize = 0x80;

/// Executes a command, and appends the response to `reply`. Both are hexadecimal.
pub fn execute(link: &mut Link, command: &str, reply: &mut Line) -> Result<(), Failure> {
    // SAFETY: the TPM is at this address, and uses only its own buffer.
    let tpm = unsafe { Register::at(BASE) };
    tpm.write(LOC_CTRL, 1_u32);
    tpm.write(CTRL_REQ, 1_u32);
    for at in 0..command.len() / 2 {
        let digits = command.get(2 * at..2 * at + 2).ok_or(Failure::Syntax)?;
        let byte = u8::from_str_radix(digits, 16).map_err(|_| Failure::Syntax)?;
        tpm.write(BUFFER + at, byte);
    }
    tpm.write(CTRL_START, 1_u32);
    while tpm.read(CTRL_START) == 1 {
        link.wait();
    }
    let byte = |at: usize| tpm.read(BUFFER + at / 4 * 4).to_le_bytes()[at % 4];
    let length = u16::from_be_bytes([byte(4), byte(5)]);
    (0..length.into()).try_for_each(|at| write!(reply, "{:02x}", byte(at)).or(Err(Failure::Tpm)))
}
