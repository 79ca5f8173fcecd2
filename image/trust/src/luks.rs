//! A LUKS2 volume that opens with the TPM or a recovery key, managed through `cryptsetup`.
//!
//! On the state partition, a low keyslot holds the recovery key. Another keyslot holds a random
//! passphrase, and the token with the same number holds that passphrase sealed to each permitted
//! boot. The keyslots of other devices are chosen by the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::random;
use crate::tpm::{Policy, Sealed, Tpm, TpmError};

const CIPHER: &str = "aes-xts-plain64";
const TOKEN_TYPE: &str = "limiquantix-tpm2";
/// Lower keyslots are left to the recovery key and the administrator.
const TPM_SLOTS: Range<u8> = 16..32;
/// Both kinds of passphrase have over 128 random bits, so key stretching adds nothing.
const FAST_KDF: &str = "--pbkdf pbkdf2 --pbkdf-force-iterations 1000";
const KEY_DIGITS: usize = 40;
/// The exit status of `cryptsetup` for a wrong passphrase.
const WRONG_PASSPHRASE: i32 = 2;

/// A failed operation on an encrypted volume.
#[derive(Debug, thiserror::Error)]
pub enum LuksError {
    /// A file, device or program is unavailable.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// `cryptsetup` reported this error.
    #[error("cryptsetup failed: {0}")]
    Failed(String),
    /// No keyslot matches.
    #[error("the key does not unlock this disk")]
    WrongKey,
    /// The header is unusable for the given reason.
    #[error("the LUKS2 header {0}")]
    Header(&'static str),
    /// Sealing or unsealing failed.
    #[error(transparent)]
    Tpm(#[from] TpmError),
}

/// Eight groups of five digits. Digits can be typed on any keyboard layout.
pub struct RecoveryKey(String);

impl RecoveryKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        let bytes = std::iter::repeat_with(random::<64>).flatten();
        let digits = bytes
            .filter(|byte| *byte < 250)
            .map(|byte| char::from(b'0' + byte % 10));
        Self::grouped(&digits.take(KEY_DIGITS).collect::<Vec<_>>())
    }

    /// Parses a typed key, ignoring everything but digits.
    pub fn parse(text: &str) -> Option<Self> {
        let digits: Vec<char> = text.chars().filter(char::is_ascii_digit).collect();
        (digits.len() == KEY_DIGITS).then(|| Self::grouped(&digits))
    }

    fn grouped(digits: &[char]) -> Self {
        Self(
            digits
                .chunks(5)
                .map(String::from_iter)
                .collect::<Vec<_>>()
                .join("-"),
        )
    }

    /// The key with hyphens, which is also the LUKS passphrase.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

#[derive(Deserialize)]
struct Header {
    keyslots: BTreeMap<u8, Value>,
    tokens: BTreeMap<u8, Value>,
    segments: BTreeMap<u8, Value>,
}

impl Header {
    fn seals(&self) -> impl Iterator<Item = Sealed> {
        let ours = self
            .tokens
            .values()
            .filter(|token| token["type"] == TOKEN_TYPE);
        ours.flat_map(|token| Vec::<Sealed>::deserialize(&token["seals"]).unwrap_or_default())
    }
}

/// A block device or file that holds, or will hold, a LUKS2 volume.
#[derive(Debug)]
pub struct Volume {
    /// The device's path.
    pub device: PathBuf,
    /// Prepares a `cryptsetup` command.
    pub cryptsetup: fn() -> io::Result<Command>,
}

impl Volume {
    /// Whether the device has a primary or secondary LUKS2 header.
    pub fn is_encrypted(&self) -> io::Result<bool> {
        Ok(self.label()?.is_some())
    }

    /// The label in the primary or secondary header, if the device has either.
    pub fn label(&self) -> io::Result<Option<String>> {
        const SECONDARY: usize = 16 << 10;
        const LABEL: Range<usize> = 24..72;
        let mut start = vec![0_u8; SECONDARY + LABEL.end];
        std::fs::File::open(&self.device)?.read_exact(&mut start)?;
        for (offset, magic) in [(0, b"LUKS\xba\xbe"), (SECONDARY, b"SKUL\xba\xbe")] {
            let header = &start[offset..];
            if header.starts_with(magic) {
                let label = String::from_utf8_lossy(&header[LABEL]);
                return Ok(Some(label.trim_end_matches('\0').to_owned()));
            }
        }
        Ok(None)
    }

    /// Creates the volume, destroying the device's contents.
    pub fn format(&self, key: &RecoveryKey) -> Result<(), LuksError> {
        let options = format!(
            "luksFormat --type luks2 --cipher {CIPHER} --key-size 512 --sector-size 4096 \
             {FAST_KDF} --key-file -"
        );
        self.run(&options, &[], key.0.as_bytes()).map(drop)
    }

    /// Like [`Self::format`], with a header of 1 MiB that has room for three keyslots. `label`
    /// contains no space, and `sector` is in bytes.
    pub fn format_compact(
        &self,
        label: &str,
        sector: u64,
        slot: u8,
        key: &RecoveryKey,
    ) -> Result<(), LuksError> {
        let options = format!(
            "luksFormat --type luks2 --cipher {CIPHER} --key-size 512 --sector-size {sector} \
             --offset 2048 --label {label} --key-slot {slot} {FAST_KDF} --key-file -"
        );
        self.run(&options, &[], key.0.as_bytes()).map(drop)
    }

    /// Maps the decrypted volume as `/dev/mapper/NAME`.
    pub fn open(&self, name: &str, passphrase: &[u8]) -> Result<(), LuksError> {
        self.header()?;
        self.run("open --key-file -", &[name], passphrase).map(drop)
    }

    /// Like [`Self::open`], and passes discards on, which shows which blocks are unused.
    pub fn open_with_discards(&self, name: &str, passphrase: &[u8]) -> Result<(), LuksError> {
        self.header()?;
        self.run("open --allow-discards --key-file -", &[name], passphrase)
            .map(drop)
    }

    /// Whether any keyslot is in use.
    pub fn has_keys(&self) -> Result<bool, LuksError> {
        Ok(!self.header()?.keyslots.is_empty())
    }

    /// Puts `key` into a keyslot in place of its contents. `other` is the key of another keyslot.
    pub fn set_key(
        &self,
        slot: u8,
        key: &RecoveryKey,
        other: &RecoveryKey,
    ) -> Result<(), LuksError> {
        if self.header()?.keyslots.contains_key(&slot) {
            self.remove_slot(slot, other.0.as_bytes())?;
        }
        self.add_slot(slot, key.0.as_bytes(), other)
    }

    /// Adds `new`, calls `commit`, and then revokes every other key except the TPM's. That includes
    /// the keys that an interrupted call has left.
    pub fn replace_recovery_key(
        &self,
        old: &RecoveryKey,
        new: &RecoveryKey,
        commit: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), LuksError> {
        let used = self.header()?.keyslots;
        let free = (0..TPM_SLOTS.start).find(|slot| !used.contains_key(slot));
        let slot = free.ok_or(LuksError::Header("is full"))?;
        self.add_slot(slot, new.0.as_bytes(), old)?;
        self.test(new.0.as_bytes())?;
        commit()?;
        used.range(..TPM_SLOTS.start)
            .try_for_each(|(slot, _)| self.remove_slot(*slot, new.0.as_bytes()))
    }

    /// Removes the mapping.
    pub fn close(&self, name: &str) -> Result<(), LuksError> {
        execute((self.cryptsetup)()?.args(["close", name]), &[]).map(drop)
    }

    /// Checks a passphrase without mapping the volume.
    pub fn test(&self, passphrase: &[u8]) -> Result<(), LuksError> {
        self.run("open --test-passphrase --key-file -", &[], passphrase)
            .map(drop)
    }

    /// The boots in which the TPM releases the passphrase.
    pub fn policies(&self) -> Result<BTreeSet<Policy>, LuksError> {
        Ok(self.header()?.seals().map(|sealed| sealed.policy).collect())
    }

    /// Gets the passphrase from the TPM.
    pub fn unseal(&self, tpm: &mut Tpm<impl Read + Write>) -> Result<Vec<u8>, LuksError> {
        let mut failure = LuksError::Header("has no sealed key");
        for sealed in self.header()?.seals() {
            match tpm.unseal(&sealed) {
                Ok(passphrase) => return Ok(passphrase),
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    /// Seals a new passphrase to `policies` and revokes the previous passphrase.
    ///
    /// At every step at least one token exists, and every token has its keyslot.
    pub fn seal(
        &self,
        tpm: &mut Tpm<impl Read + Write>,
        key: &RecoveryKey,
        policies: &BTreeSet<Policy>,
    ) -> Result<(), LuksError> {
        let passphrase = random();
        let seals = policies.iter().map(|policy| tpm.seal(&passphrase, policy));
        let seals = seals.collect::<Result<Vec<_>, _>>()?;
        let old = self.header()?;
        let is_free =
            |slot: &u8| !old.keyslots.contains_key(slot) && !old.tokens.contains_key(slot);
        let slot = TPM_SLOTS
            .into_iter()
            .find(is_free)
            .ok_or(LuksError::Header("is full"))?;
        self.add_slot(slot, &passphrase, key)?;
        self.test(&passphrase)?;
        let token = json!({ "type": TOKEN_TYPE, "keyslots": [slot.to_string()], "seals": seals });
        self.run(
            &format!("token import --token-id {slot}"),
            &[],
            token.to_string().as_bytes(),
        )?;
        for (slot, _) in old.tokens.range(TPM_SLOTS) {
            self.run(&format!("token remove --token-id {slot}"), &[], &[])?;
        }
        for (slot, _) in old.keyslots.range(TPM_SLOTS) {
            self.remove_slot(*slot, &passphrase)?;
        }
        Ok(())
    }

    fn add_slot(&self, slot: u8, passphrase: &[u8], other: &RecoveryKey) -> Result<(), LuksError> {
        let add = format!(
            "luksAddKey {FAST_KDF} --key-slot {slot} --key-file - --keyfile-size {}",
            other.0.len()
        );
        self.run(&add, &["-"], &[other.0.as_bytes(), passphrase].concat())
            .map(drop)
    }

    fn remove_slot(&self, slot: u8, other: &[u8]) -> Result<(), LuksError> {
        self.run("luksKillSlot --key-file -", &[&slot.to_string()], other)
            .map(drop)
    }

    fn header(&self) -> Result<Header, LuksError> {
        let json = self.run("luksDump --dump-json-metadata", &[], &[])?;
        let header: Header =
            serde_json::from_slice(&json).map_err(|_| LuksError::Header("is invalid"))?;
        // The header is not authenticated, and LUKS2 permits a null cipher.
        let areas = header.keyslots.values().map(|keyslot| &keyslot["area"]);
        if areas
            .chain(header.segments.values())
            .any(|area| area["encryption"] != CIPHER)
        {
            return Err(LuksError::Header("names an unexpected cipher"));
        }
        Ok(header)
    }

    /// Runs `cryptsetup OPTIONS DEVICE OPERANDS`. Secrets are passed only in `input`.
    fn run(&self, options: &str, operands: &[&str], input: &[u8]) -> Result<Vec<u8>, LuksError> {
        let mut command = (self.cryptsetup)()?;
        command.arg("--batch-mode").args(options.split(' '));
        execute(command.arg(&self.device).args(operands), input)
    }
}

fn execute(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, LuksError> {
    command.env("DM_DISABLE_UDEV", "1");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output = child.wait_with_output()?;
    match output.status.code() {
        Some(0) => Ok(written.transpose().map(|_| output.stdout)?),
        Some(WRONG_PASSPHRASE) => Err(LuksError::WrongKey),
        _ => {
            let message = String::from_utf8_lossy(&output.stderr);
            Err(LuksError::Failed(format!(
                "{} ({})",
                message.trim(),
                output.status
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::tpm::tests::{booting, power_on};

    thread_local! {
        /// The number of commands that run before a simulated crash.
        static COMMANDS_LEFT: Cell<u32> = const { Cell::new(u32::MAX) };
    }

    fn blank(folder: &tempfile::TempDir) -> Volume {
        let device = folder.path().join("volume");
        std::fs::File::create(&device)
            .unwrap()
            .set_len(20 << 20)
            .unwrap();
        let cryptsetup = || {
            let left = COMMANDS_LEFT.get().checked_sub(1);
            COMMANDS_LEFT.set(left.ok_or(io::ErrorKind::Interrupted)?);
            Ok(Command::new("/sbin/cryptsetup"))
        };
        Volume { device, cryptsetup }
    }

    #[test]
    fn resealing_survives_a_crash_at_every_step_and_revokes_the_old_passphrase() {
        let folder = tempfile::tempdir().unwrap();
        let (volume, key) = (blank(&folder), RecoveryKey::generate());
        assert!(!volume.is_encrypted().unwrap());
        volume.format(&key).unwrap();
        assert!(volume.is_encrypted().unwrap());
        let mut tpm = power_on(folder.path());
        tpm.extend(11, b"old").unwrap();
        let (unbound, both) = (
            [Policy::default()].into(),
            [booting(b"old"), booting(b"new")].into(),
        );
        for steps in 0.. {
            volume.seal(&mut tpm, &key, &unbound).unwrap();
            assert_eq!(volume.header().unwrap().keyslots.len(), 2);
            let old = volume.unseal(&mut tpm).unwrap();
            COMMANDS_LEFT.set(steps);
            let finished = volume.seal(&mut tpm, &key, &both).is_ok();
            COMMANDS_LEFT.set(u32::MAX);
            volume.test(&volume.unseal(&mut tpm).unwrap()).unwrap();
            if finished {
                assert!(matches!(volume.test(&old), Err(LuksError::WrongKey)));
                break;
            }
            assert!(steps < 10);
        }
        assert_eq!(volume.policies().unwrap(), both);
        drop(tpm);
        for (image, unseals) in [(b"new", true), (b"bad", false)] {
            let mut tpm = power_on(folder.path());
            tpm.extend(11, image).unwrap();
            assert_eq!(volume.unseal(&mut tpm).is_ok(), unseals);
        }
        let typed = RecoveryKey::parse(&key.expose().replace('-', " ")).unwrap();
        volume.test(typed.expose().as_bytes()).unwrap();
        assert!(RecoveryKey::parse(&key.expose()[1..]).is_none());
    }

    #[test]
    fn a_header_with_another_cipher_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let volume = blank(&folder);
        let format = format!("luksFormat --cipher aes-cbc-plain {FAST_KDF} --key-file -");
        volume.run(&format, &[], b"passphrase").unwrap();
        assert!(matches!(volume.policies(), Err(LuksError::Header(_))));
    }
}
