//! Unlocks the state partition at boot, with the TPM or a recovery key typed on a console, and
//! then the data partition.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use api::system::PowerAction;
use boot_trust::luks::RecoveryKey;
use rustix::fs::{Mode, OFlags};
use rustix::termios::{self, InputModes, LocalModes, OptionalActions};
use tokio_util::sync::CancellationToken;

use super::encryption::{self, Encryption};
use super::slots::Esp;
use super::trial;
use crate::console::uarts;
use crate::host::discover::Install;
use crate::host::power::Power;
use crate::host::{Roots, filesystems, update};
use crate::report::chain;
use crate::storage::driver::dm_crypt::{self, DiskKeys};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// The TPM's driver may load late.
const RETRY_TPM_EVERY: Duration = Duration::from_secs(30);

/// Returns `install` with a mountable state device. Blocks until the partition is unlocked.
pub(crate) fn state(
    roots: &Roots,
    install: &Install,
    shutdown: &CancellationToken,
) -> Result<Install> {
    filesystems::wait_for(&install.state, filesystems::NODE_WAIT)?;
    let partition = Encryption::of(roots, &install.state);
    let mut unlocked = install.clone();
    if partition.is_enabled()? {
        if !encryption::is_open()
            && let Err(error) = partition.open_with_tpm()
        {
            recover(roots, install, &chain(&error), shutdown)?;
        }
        unlocked.state = encryption::MAPPED.into();
    }
    encryption::end_unsealing(roots);
    Ok(unlocked)
}

/// Returns a mountable data device. The state partition must be mounted.
pub(crate) fn data(partition: &Path) -> Result<PathBuf> {
    if !encryption::covers_data() {
        return Ok(partition.to_owned());
    }
    filesystems::wait_for(partition, filesystems::NODE_WAIT)?;
    let volume = dm_crypt::volume(partition);
    Ok(DiskKeys::of_host().open(&volume, dm_crypt::DATA_PARTITION)?)
}

fn recover(
    roots: &Roots,
    install: &Install,
    cause: &str,
    shutdown: &CancellationToken,
) -> Result<()> {
    tracing::warn!(cause, "the TPM did not unlock the state partition");
    let partition = Encryption::of(roots, &install.state);
    let terminals = uarts::prepare(&roots.sys);
    let terminals: Vec<File> = terminals
        .iter()
        .filter_map(|path| open(path).ok())
        .collect();
    // A disconnected terminal must not block the others.
    let say = |mut terminal: &File, text: &str| drop(terminal.write_all(text.as_bytes()));
    let prompt = format!(
        "\r\n\r\nThe TPM did not unlock this host: {cause}.\r\n\
         If nobody changed its firmware or hardware, suspect tampering.\r\n\
         Enter the recovery key (not shown): "
    );
    terminals.iter().for_each(|terminal| say(terminal, &prompt));
    let mut on_trial = update::is_on_trial(roots);
    let mut tried = Instant::now();
    while !shutdown.is_cancelled() {
        for mut terminal in &terminals {
            let mut line = [0; 4096];
            let Ok(len @ 1..) = terminal.read(&mut line) else {
                continue;
            };
            let key = RecoveryKey::parse(&String::from_utf8_lossy(&line[..len]));
            let problem = match key.map(|key| partition.open_with_key(&key)) {
                Some(Ok(())) => {
                    tracing::warn!("the state partition was unlocked with the recovery key");
                    return Ok(());
                }
                Some(Err(error)) => chain(&error),
                None => "a recovery key has 40 digits".to_owned(),
            };
            say(terminal, &format!("\r\nError: {problem}.{prompt}"));
        }
        if tried.elapsed() > RETRY_TPM_EVERY {
            if partition.open_with_tpm().is_ok() {
                return Ok(());
            }
            tried = Instant::now();
        }
        if on_trial && trial::is_overdue(roots) {
            on_trial = false;
            let esp = Esp::writable(install)?;
            let slots = esp.slots(&crate::host::version())?;
            if slots.previous.is_some() {
                slots.reject_running()?;
                Power::of_machine().ask(PowerAction::Reboot)?;
            }
        }
        std::thread::sleep(POLL_EVERY);
    }
    bail!("the state partition is still locked")
}

/// Opens a terminal for line input without echo.
fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let terminal = rustix::fs::open(path, flags, Mode::empty())?;
    let mut settings = termios::tcgetattr(&terminal)?;
    settings.local_modes.remove(LocalModes::ECHO);
    settings.local_modes.insert(LocalModes::ICANON);
    settings.input_modes.insert(InputModes::ICRNL);
    termios::tcsetattr(&terminal, OptionalActions::Now, &settings)?;
    Ok(terminal.into())
}
