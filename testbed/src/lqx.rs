//! `lqx`, as its users start it.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::lab::{ADMIN, Lab};

/// The program, with a configuration of its own.
pub struct Lqx {
    program: PathBuf,
    config: PathBuf,
    password: String,
    limit: Option<Duration>,
}

impl Lqx {
    /// For whoever may sign in to the lab's last appliance.
    pub fn find(lab: &mut Lab) -> Result<Self> {
        let folder = std::env::var_os("LQX_BINARIES").map(PathBuf::from);
        let here = std::env::current_exe()?;
        let built = here.ancestors().nth(2).map(PathBuf::from);
        let program = [folder, built]
            .into_iter()
            .flatten()
            .map(|folder| folder.join("lqx"))
            .find(|file| file.is_file());
        Ok(Self {
            program: program
                .context("no `lqx` beside the tests: `cargo build --workspace --bin lqx`")?,
            config: lab.file("lqx.toml"),
            password: lab.appliance()?.access.password.clone(),
            limit: None,
        })
    }

    /// Uses another build of `lqx`.
    pub fn with_program(self, program: PathBuf) -> Self {
        Self { program, ..self }
    }

    /// Uses another configuration file, for another cluster.
    pub fn with_config(self, config: PathBuf) -> Self {
        Self { config, ..self }
    }

    /// Ends each later command with status 124 after this time, because it waits for its task.
    pub fn set_limit(&mut self, limit: Duration) {
        self.limit = Some(limit);
    }

    /// A tab in `line` stands for a space within an argument.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        if let Some(limit) = self.limit {
            command = Command::new("timeout");
            command.arg(limit.as_secs().to_string()).arg(&self.program);
        }
        command
            .args(line.split(' ').map(|argument| argument.replace('\t', " ")))
            .env("LQX_CONFIG", &self.config)
            .env("LQX_PASSWORD", &self.password)
            .env_remove("LQX_ADDRESS")
            .env_remove("LQX_TOKEN")
            .stdin(Stdio::null());
        command
    }

    /// What it printed when it was told this, and nothing more, on its standard input.
    pub fn told(&self, line: &str, input: &str) -> Result<String> {
        let mut child = self
            .command(line)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdin = child.stdin.take().context("just made")?;
        stdin.write_all(input.as_bytes())?;
        drop(stdin);
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "`lqx {line}` ended with {}",
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Starts it and waits for its end. What it printed is printed.
    pub fn call(&self, line: &str) -> Result<Output> {
        let output = self.command(line).output();
        let output = output.with_context(|| format!("starting {}", self.program.display()))?;
        println!(
            "$ lqx {line}\n{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output)
    }

    /// Must end with this status; what it printed.
    pub fn ends(&self, status: i32, line: &str) -> Result<String> {
        let output = self.call(line)?;
        ensure!(
            output.status.code() == Some(status),
            "`lqx {line}` ended with {}",
            output.status
        );
        let stream = if status == 0 {
            output.stdout
        } else {
            output.stderr
        };
        Ok(String::from_utf8_lossy(&stream).into_owned())
    }

    /// What it printed, for programs.
    pub fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.ends(0, &format!("{line} --output json"))?,
        )?)
    }

    /// Signs in to one of the lab's appliances.
    pub fn login(&self, lab: &mut Lab, number: usize) -> Result<()> {
        let appliance = lab.appliances().get(number).context("no such appliance")?;
        let (address, pin) = (appliance.address()?, &appliance.access.fingerprint);
        self.ends(
            0,
            &format!("login {address} --fingerprint {pin} --user {ADMIN}"),
        )?;
        Ok(())
    }
}
