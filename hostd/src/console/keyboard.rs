//! The layout of the host's own keyboard. A serial terminal has its own.
// UNSAFETY: rustix has no wrapper for the ioctl that sets a key.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;

use rustix::ioctl::{Opcode, Setter, ioctl};

/// Each layout has a name and three rows: the keys alone, with Shift and with AltGr. The columns
/// are the key codes of [`entries`], and a space is an unused key.
const LAYOUTS: &str = include_str!("layouts.txt");
const CHOICE_FILE: &str = "/state/keyboard";
const KDSKBENT: Opcode = 0x4b47;
const K_HOLE: u16 = 0x200;
/// The type of a key that Caps Lock shifts.
const KT_LETTER: u16 = 0xb00;

/// The name and rows of the layout that is `steps` after the chosen one.
pub(super) fn layout(steps: usize) -> (&'static str, &'static str) {
    let all = LAYOUTS.split("\n\n").filter_map(|it| it.split_once('\n'));
    let (all, name) = (Vec::from_iter(all), hostd_sys::text(CHOICE_FILE));
    let chosen = all.iter().position(|it| it.0 == name).unwrap_or(0);
    all[(chosen + steps) % all.len()]
}

/// Chooses and loads the next layout.
pub(super) fn advance() -> io::Result<()> {
    let (name, rows) = layout(1);
    load(rows)?;
    hostd_sys::write_durably(CHOICE_FILE.as_ref(), name.as_bytes())
}

/// Loads the chosen layout, if there is one.
pub(super) fn restore() -> io::Result<()> {
    match std::fs::exists(CHOICE_FILE)? {
        true => load(layout(0).1),
        false => Ok(()),
    }
}

fn load(rows: &str) -> io::Result<()> {
    if !crate::host::is_appliance() {
        return Err(io::Error::other("this machine is not a host"));
    }
    let screen = File::open("/dev/tty0")?;
    for entry in entries(rows) {
        // SAFETY: KDSKBENT reads the four bytes of a `kbentry`, and writes no memory.
        unsafe { ioctl(&screen, Setter::<KDSKBENT, [u8; 4]>::new(entry)) }?;
    }
    Ok(())
}

/// The kernel's `kbentry` for each key: modifiers, key code and value.
fn entries(rows: &str) -> Vec<[u8; 4]> {
    let mut entries = Vec::new();
    for (modifiers, row) in (0..).zip(rows.lines()) {
        let mut row = row.chars();
        for key in (2..=13)
            .chain(16..=27)
            .chain(30..=41)
            .chain(43..=53)
            .chain([86])
        {
            let [low, high] = u16::to_ne_bytes(match row.next() {
                None | Some(' ') => K_HOLE,
                Some(c) if c.is_ascii_alphabetic() => KT_LETTER | c as u16,
                Some(c) if c.is_ascii() => c as u16,
                Some(unicode) => unicode as u16 ^ 0xf000,
            });
            entries.push([modifiers, key, low, high]);
        }
    }
    entries
}

#[cfg(test)]
mod tests;
