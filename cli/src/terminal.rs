//! The terminal: passwords without echo, questions, raw mode.

use std::io::{IsTerminal, Write};

use crate::failure::Failure;
use crate::platform::TerminalMode;

const NOT_CONFIGURED: &str = "could not configure the terminal";

/// Passes every key through unchanged, if standard input is a terminal.
pub(crate) fn raw() -> Result<Option<TerminalMode>, Failure> {
    let mode = std::io::stdin().is_terminal().then(TerminalMode::raw);
    mode.transpose().map_err(Failure::here(NOT_CONFIGURED))
}

/// A secret that comes from standard input, an environment variable or a prompt without echo.
pub(crate) struct Prompt {
    label: &'static str,
    variable: &'static str,
    flag: &'static str,
}

pub(crate) const PASSWORD: Prompt = Prompt {
    label: "Password",
    variable: "LQX_PASSWORD",
    flag: "--password-stdin",
};
pub(crate) const CURRENT_PASSWORD: Prompt = Prompt {
    label: "Current password",
    ..PASSWORD
};
pub(crate) const NEW_PASSWORD: Prompt = Prompt {
    label: "New password",
    variable: "LQX_NEW_PASSWORD",
    ..PASSWORD
};
pub(crate) const WEBHOOK_SECRET: Prompt = Prompt {
    label: "Signing secret",
    variable: "LQX_WEBHOOK_SECRET",
    flag: "--secret-stdin",
};
pub(crate) const SMTP_PASSWORD: Prompt = Prompt {
    label: "SMTP password",
    variable: "LQX_SMTP_PASSWORD",
    ..PASSWORD
};
pub(crate) const SOURCE_PASSWORD: Prompt = Prompt {
    label: "Password on the source",
    variable: "LQX_SOURCE_PASSWORD",
    ..PASSWORD
};
pub(crate) const ONE_TIME_CODE: Prompt = Prompt {
    label: "One-time code",
    variable: "LQX_TOTP_CODE",
    ..PASSWORD
};
pub(crate) const PROVIDER_SECRET: Prompt = Prompt {
    label: "Client secret or bind password",
    variable: "LQX_PROVIDER_SECRET",
    flag: "--secret-stdin",
};
pub(crate) const DEVICE_SECRET: Prompt = Prompt {
    label: "Device client secret",
    variable: "LQX_DEVICE_SECRET",
    flag: "--device-secret-stdin",
};
pub(crate) const CERTIFICATE_PASSWORD: Prompt = Prompt {
    label: "Password of the file",
    variable: "LQX_CERTIFICATE_PASSWORD",
    ..PASSWORD
};
pub(crate) const RECOVERY_KEY: Prompt = Prompt {
    label: "Recovery key",
    variable: "LQX_RECOVERY_KEY",
    flag: "--key-stdin",
};
pub(crate) const PASSPHRASE: Prompt = Prompt {
    label: "Passphrase",
    variable: "LQX_PASSPHRASE",
    flag: "--passphrase-stdin",
};

/// A secret from a prompt, or from standard input if that is no terminal.
pub(crate) fn pasted(label: &str) -> Result<String, Failure> {
    match std::io::stdin().is_terminal() {
        true => hidden_line(label),
        false => line(),
    }
}

impl Prompt {
    pub(crate) fn read(&self, from_stdin: bool) -> Result<String, Failure> {
        let Self {
            label,
            variable,
            flag,
        } = self;
        if from_stdin {
            return line();
        }
        if let Ok(secret) = std::env::var(variable) {
            // `$(cat FILE)` leaves the carriage return of a Windows file. Removing it here would
            // lock out whoever has set a secret in this way.
            if secret.ends_with(['\r', '\n']) {
                crate::output::note(&format!(
                    "warning: {variable} ends with a line break, which counts as part of the secret; {flag} removes it"
                ));
            }
            return Ok(secret);
        }
        if !std::io::stdin().is_terminal() {
            return Err(Failure::Usage(format!(
                "cannot prompt without a terminal; use {flag} or set {variable}"
            )));
        }
        hidden_line(label)
    }

    /// Like `read`, but a typed secret must be repeated.
    pub(crate) fn read_new(&self, from_stdin: bool) -> Result<String, Failure> {
        let first = self.read(from_stdin)?;
        let typed = !from_stdin && std::env::var(self.variable).is_err();
        if typed && hidden_line(&format!("{} (again)", self.label))? != first {
            return Err(Failure::Usage("the two entries do not match".to_owned()));
        }
        Ok(first)
    }
}

/// Reads a generated code from standard input. Unless it is typed, it can span several lines.
pub(crate) fn wrapped_code() -> Result<String, Failure> {
    if std::io::stdin().is_terminal() {
        return line();
    }
    let text = crate::text::read_file_or_stdin(std::path::Path::new("-"))?;
    Ok(text.split_whitespace().collect())
}

fn hidden_line(label: &str) -> Result<String, Failure> {
    let silent = TerminalMode::without_echo().map_err(Failure::here(NOT_CONFIGURED))?;
    eprint!("{label}: ");
    let line = line()?;
    drop(silent);
    eprintln!();
    Ok(line)
}

/// Yes or no; no terminal means no.
pub(crate) fn confirmed(question: &str) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("{question} [y/N] ");
    Ok(matches!(line()?.trim(), "y" | "Y" | "yes"))
}

/// Offers to repeat a request that was refused for missing consent. Unless the user agrees, the
/// command fails with that refusal.
pub(crate) fn consents(refusal: &api::ApiError) -> bool {
    let effects = crate::output::escaped(&refusal.message, &[]);
    confirmed(&format!("{effects}\nContinue?")).unwrap_or(false)
}

/// Asks for a command that released scripts run without `--yes`. They have no terminal.
pub(crate) fn confirm_on_terminal(question: &str) -> Result<(), Failure> {
    match !std::io::stdin().is_terminal() || confirmed(question)? {
        true => Ok(()),
        false => Err(Failure::Usage("not confirmed".to_owned())),
    }
}

/// Asks for a value that `flag` has not given. Fails without a terminal.
pub(crate) fn answer(label: &str, flag: &str) -> Result<String, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Usage(format!("specify {flag}")));
    }
    eprint!("{label}: ");
    line()
}

/// Fails unless `yes` is set or the user agrees.
pub(crate) fn confirm(yes: bool, question: &str) -> Result<(), Failure> {
    if yes || confirmed(question)? {
        return Ok(());
    }
    Err(Failure::Usage(
        "not confirmed; use --yes to skip the prompt".to_owned(),
    ))
}

fn line() -> Result<String, Failure> {
    std::io::stderr()
        .flush()
        .map_err(Failure::here("could not write to the terminal"))?;
    crate::text::read_line().map_err(Failure::here("could not read standard input"))
}
