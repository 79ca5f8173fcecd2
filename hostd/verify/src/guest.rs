//! Starts a test guest, and sends it requests over its serial console.
//!
//! `image/guest/test-guest.sh` is the other end, and describes the requests.

use std::str::FromStr;
use std::time::{Duration, Instant};

use api::client::Serial;
use api::failover::OnHostLoss;
use api::images::TestGuest;
use api::names::{Name, Ref};
use api::units::Mib;
use api::vms::{BootSpec, DiskBus, DiskSpec, Vm, VmCreate};
use api::volumes::VolumeCreate;

use super::hosts::Site;
use super::report::{Passed, Problem};
use super::{Run, when_ready};

const MEMORY: Mib = Mib(256);
/// How much unmatched console output is kept, and how much of it an error quotes.
const KEPT_BYTES: usize = 16 << 10;
const QUOTED_CHARS: usize = 400;

/// A test guest without disks or NICs.
pub(super) fn definition(site: &Site, name: &Name) -> VmCreate {
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(site.images.kernel.id.0),
        initrd: Some(Ref::Id(site.images.initrd.id.0)),
        cmdline: TestGuest::CMDLINE.to_owned(),
    };
    let mut vm = VmCreate::new(name.clone(), MEMORY, boot);
    vm.host = Some(Ref::Id(site.host.id.0));
    vm.on_host_loss = OnHostLoss::Stay;
    vm
}

/// Creates a volume, and returns it as a disk.
pub(super) async fn disk(
    run: &Run<'_>,
    volume: &VolumeCreate,
    bus: Option<DiskBus>,
) -> Result<DiskSpec, Problem> {
    let volume = &VolumeCreate {
        local: volume.pool.is_none(),
        ..volume.clone()
    };
    let created = when_ready(async || run.client.volume_create(volume).await).await?;
    let timeout = run.options.timeout;
    run.client.task_wait(created.task, timeout).await?;
    Ok(DiskSpec {
        bus,
        ..DiskSpec::new(Ref::Id(created.object.id.0))
    })
}

pub(super) struct Guest {
    pub(super) vm: Vm,
    serial: Serial,
    /// Console output that no reply has consumed.
    output: Vec<u8>,
    requests: u32,
    timeout: Duration,
    /// Set once the console has closed or hung. Later requests are not sent.
    is_lost: bool,
}

impl Guest {
    /// Creates and starts the VM, and waits until the guest accepts requests.
    pub(super) async fn boot(run: &Run<'_>, vm: &VmCreate) -> Result<(Self, Passed), Problem> {
        let vm = when_ready(async || run.client.vm_create(vm).await).await?;
        Self::start(run, vm).await
    }

    /// Like [`Self::boot`], for a VM that exists.
    pub(super) async fn start(run: &Run<'_>, vm: Vm) -> Result<(Self, Passed), Problem> {
        let (client, timeout) = (run.client, run.options.timeout);
        let task = when_ready(async || client.vm_start(vm.id).await)
            .await?
            .task;
        let started = Instant::now();
        client.task_wait(task, timeout).await?;
        let mut guest = Self {
            serial: client.vm_serial(vm.id).await?,
            vm,
            output: Vec::new(),
            requests: 0,
            timeout,
            is_lost: false,
        };
        guest.line_after("lqx-ready", "finish booting").await?;
        let elapsed = started.elapsed();
        let passed = Passed::new(format!("booted in {:.1} s", elapsed.as_secs_f64()));
        Ok((guest, passed.with("boot_ms", elapsed.as_millis() as u64)))
    }

    /// Opens the console again, because a migration closes it.
    pub(super) async fn reconnect(&mut self, run: &Run<'_>) -> Result<(), Problem> {
        self.serial = when_ready(async || run.client.vm_serial(self.vm.id).await).await?;
        self.output.clear();
        Ok(())
    }

    /// Sends a request, and returns the values of its reply.
    pub(super) async fn ask(&mut self, request: &str) -> Result<String, Problem> {
        if self.is_lost {
            return Err(Problem::Skipped("the guest no longer responds".to_owned()));
        }
        self.requests += 1;
        let id = self.requests;
        let line = format!("lqx-request {id} {request}\n");
        self.serial.send(line.as_bytes()).await?;
        let (marker, action) = (format!("lqx-reply {id} "), format!("answer `{request}`"));
        let reply = self.line_after(&marker, &action).await?;
        match reply.split_once(' ').unwrap_or((&reply, "")) {
            ("ok", values) => Ok(values.to_owned()),
            (_, cause) => Err(Problem::Failed(format!(
                "`{request}` in the guest: {cause}"
            ))),
        }
    }

    /// Sends a request whose reply is one value.
    pub(super) async fn value<T: FromStr>(&mut self, request: &str) -> Result<T, Problem> {
        let reply = self.ask(request).await?;
        reply.parse().map_err(|_| unexpected(request, &reply))
    }

    /// Waits for a line that contains `marker`, and returns the rest of it.
    async fn line_after(&mut self, marker: &str, action: &str) -> Result<String, Problem> {
        let deadline = tokio::time::Instant::now() + self.timeout;
        let cause = loop {
            if let Some(rest) = take_line(&mut self.output, marker) {
                return Ok(rest);
            }
            self.output
                .drain(..self.output.len().saturating_sub(KEPT_BYTES));
            match tokio::time::timeout_at(deadline, self.serial.receive()).await {
                Ok(Ok(Some(bytes))) => self.output.extend_from_slice(&bytes),
                Ok(Ok(None)) => break "before its console closed".to_owned(),
                Ok(Err(error)) => break format!("({error})"),
                Err(_) => break format!("within {} s", self.timeout.as_secs()),
            }
        };
        self.is_lost = true;
        let output = String::from_utf8_lossy(&self.output);
        let output = Vec::from_iter(output.split_whitespace()).join(" ");
        let skipped = output.chars().count().saturating_sub(QUOTED_CHARS);
        let last: String = output.chars().skip(skipped).collect();
        Err(Problem::Failed(format!(
            "the guest did not {action} {cause}; last output: `{last}`"
        )))
    }
}

pub(super) fn unexpected(request: &str, reply: &str) -> Problem {
    Problem::Failed(format!("unexpected reply to `{request}`: `{reply}`"))
}

/// Removes the output up to the end of the first complete line with `marker`, and returns the text
/// after the marker.
fn take_line(output: &mut Vec<u8>, marker: &str) -> Option<String> {
    let marker = marker.as_bytes();
    let start = output.windows(marker.len()).position(|it| it == marker)? + marker.len();
    let end = start + output[start..].iter().position(|byte| *byte == b'\n')?;
    let rest = String::from_utf8_lossy(&output[start..end])
        .trim()
        .to_owned();
    output.drain(..=end);
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_taken_once_its_line_is_complete() {
        let mut output = b"lqx-reply 1 ok\r\n\xff noise\r\nlqx-reply 12 ok 5".to_vec();
        assert_eq!(take_line(&mut output, "lqx-reply 12 "), None);
        output.extend(b"0 \r\nnext");
        assert_eq!(take_line(&mut output, "lqx-reply 2 "), None);
        assert_eq!(take_line(&mut output, "lqx-reply 12 ").unwrap(), "ok 50");
        assert_eq!(output, b"next");
    }
}
