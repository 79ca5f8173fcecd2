//! Our side of the helper inside an appliance: one question, one answer, in lines of JSON.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;

use super::helper::{Answer, DEV, Process, Question};

const ANSWER_WITHIN: Duration = Duration::from_secs(120);
const RUN_WITHIN: Duration = Duration::from_secs(600);

/// The line to the helper of one machine.
pub struct Agent {
    lines: BufReader<UnixStream>,
}

impl Agent {
    /// Takes the line. The helper may not be up yet: QEMU keeps what is sent until it reads.
    pub fn connect(stream: UnixStream) -> Result<Self> {
        stream.set_read_timeout(Some(ANSWER_WITHIN))?;
        Ok(Self {
            lines: BufReader::new(stream),
        })
    }

    /// Asks.
    pub fn ask(&mut self, question: &Question) -> Result<Answer> {
        let mut line = serde_json::to_vec(question)?;
        line.push(b'\n');
        self.lines
            .get_mut()
            .write_all(&line)
            .context("asking the helper")?;
        let mut answer = String::new();
        self.lines
            .read_line(&mut answer)
            .with_context(|| format!("waiting for the helper's answer to {question:?}"))?;
        match serde_json::from_str(&answer)
            .with_context(|| format!("reading the helper's answer `{answer}`"))?
        {
            Answer::Failed(reason) => bail!("{question:?}: {reason}"),
            answer => Ok(answer),
        }
    }

    /// All processes.
    pub fn processes(&mut self) -> Result<Vec<Process>> {
        match self.ask(&Question::Processes)? {
            Answer::Processes(processes) => Ok(processes),
            other => bail!("not processes: {other:?}"),
        }
    }

    /// The processes whose command line has `words` in it.
    pub fn processes_with(&mut self, words: &str) -> Result<Vec<Process>> {
        let mut all = self.processes()?;
        all.retain(|process| process.arguments.join(" ").contains(words));
        Ok(all)
    }

    /// `kill -9`.
    pub fn kill(&mut self, pid: i32) -> Result<()> {
        self.signal(pid, Signal::KILL)
    }

    /// A process stands still, or goes on.
    pub fn freeze(&mut self, pid: i32, still: bool) -> Result<()> {
        self.signal(pid, if still { Signal::STOP } else { Signal::CONT })
    }

    fn signal(&mut self, pid: i32, signal: Signal) -> Result<()> {
        let signal = signal.as_raw();
        self.ask(&Question::Signal { pid, signal }).map(drop)
    }

    /// The appliance's time of day jumps by so much.
    pub fn jump(&mut self, seconds: i64) -> Result<()> {
        self.ask(&Question::Jump { seconds }).map(drop)
    }

    /// The appliance's kernel stands still, for ever as far as it is concerned.
    pub fn stand(&mut self) -> Result<()> {
        self.ask(&Question::Stand).map(drop)
    }

    /// Writes the appliance's page cache to its disks.
    pub fn sync(&mut self) -> Result<()> {
        self.ask(&Question::Sync).map(drop)
    }

    /// Reads a file as PID 1 sees it. A directory reads as one name per line.
    pub fn read(&mut self, path: &str) -> Result<String> {
        match self.ask(&Question::Read {
            path: path.to_owned(),
        })? {
            Answer::Text(text) => Ok(text),
            other => bail!("not a text: {other:?}"),
        }
    }

    /// What the appliance's kernel said since it booted.
    pub fn kernel_log(&mut self) -> Result<String> {
        match self.ask(&Question::KernelLog)? {
            Answer::Text(text) => Ok(text),
            other => bail!("not a text: {other:?}"),
        }
    }

    /// Fills the file system of `path` with a file there until only `leave_mib` are free.
    pub fn fill(&mut self, path: &str, leave_mib: u64) -> Result<()> {
        let path = path.to_owned();
        self.ask(&Question::Fill { path, leave_mib }).map(drop)
    }

    /// Writes a file, such as a kernel setting.
    pub fn write(&mut self, path: &str, text: &str) -> Result<()> {
        let (path, text) = (path.to_owned(), text.to_owned());
        self.ask(&Question::Write { path, text }).map(drop)
    }

    /// Removes a file.
    pub fn remove(&mut self, path: &str) -> Result<()> {
        self.ask(&Question::Remove {
            path: path.to_owned(),
        })
        .map(drop)
    }

    /// Runs a program of the engines file system, such as `/usr/bin/rbd`, and returns its output.
    pub fn engine(&mut self, program: &str, arguments: &[&str]) -> Result<String> {
        self.run(&[&["engine", program][..], arguments].concat())
    }

    /// Runs a [disk load](super::disk_load) on the block device with this name, such as `rbd0`.
    pub fn disk_load(&mut self, device: &str, load: &str) -> Result<String> {
        let line = format!("disk-load {DEV}/{device} {load}");
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    fn run(&mut self, arguments: &[&str]) -> Result<String> {
        let arguments = arguments.iter().map(|it| (*it).to_owned()).collect();
        self.lines.get_ref().set_read_timeout(Some(RUN_WITHIN))?;
        let answer = self.ask(&Question::Run { arguments });
        self.lines.get_ref().set_read_timeout(Some(ANSWER_WITHIN))?;
        match answer? {
            Answer::Text(text) => Ok(text),
            other => bail!("not a text: {other:?}"),
        }
    }

    /// Connects from the appliance's own network, says `send` and returns what comes back until the other side closes.
    pub fn tcp(&mut self, address: &str, send: &str) -> Result<String> {
        let (address, send) = (address.to_owned(), send.to_owned());
        match self.ask(&Question::Tcp { address, send })? {
            Answer::Text(text) => Ok(text),
            other => bail!("not a text: {other:?}"),
        }
    }

    /// One ICMP echo from the appliance's own network; the milliseconds it took.
    pub fn ping(&mut self, address: &str) -> Result<f64> {
        match self.ask(&Question::Ping {
            address: address.to_owned(),
        })? {
            Answer::Milliseconds(ms) => Ok(ms),
            other => bail!("not a time: {other:?}"),
        }
    }
}
