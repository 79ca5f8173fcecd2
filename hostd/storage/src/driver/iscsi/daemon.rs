//! Starts and replaces `iscsid`, which logs in and reconnects for all pools.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use api::ids::HostId;
use hostd_sys::engines;
use hostd_sys::service::Service;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{connect_unspec, ipproto, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::initiator_name;
use crate::driver::program::{self, QUICK, write_private};
use crate::driver::{Result, file_name};
use crate::locked;

const PID_FILE: &str = "/run/iscsid.pid";
/// Exists from [`retire`] until the daemon is replaced, even if `hostd` restarts in between.
const RETIRED_FILE: &str = "/run/iscsid.retired";

static STARTING: Mutex<()> = Mutex::new(());

fn service() -> Service {
    Service {
        name: "iscsid".to_owned(),
        pid_file: PID_FILE.into(),
        marker: "iscsid\0".to_owned(),
        grace: Duration::ZERO,
    }
}

pub(super) fn pid() -> Option<Pid> {
    service().pid()
}

pub(super) fn start(host: HostId) -> Result<()> {
    let _starting = locked(&STARTING);
    if pid().is_some() {
        return Ok(());
    }
    engines::load_modules(&["iscsi_tcp", "sd_mod"])?;
    let directory = engines::root()?.join("etc/iscsi");
    write_private(
        &directory.join("initiatorname.iscsi"),
        &format!("InitiatorName={}\n", initiator_name(host)),
    )?;
    write_private(&directory.join("iscsid.conf"), "node.startup = manual\n")?;
    launch()
}

fn launch() -> Result<()> {
    program::run("iscsid", &["--pid", PID_FILE], QUICK).map(drop)
}

/// Marks the stopped daemon for replacement, and resets its failed connections in its place.
pub(super) fn retire() -> io::Result<()> {
    let Some(pid) = pid() else {
        return Ok(());
    };
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    for entry in fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))? {
        let number = file_name(&entry?.path()).parse::<i32>();
        let number = number.map_err(io::Error::other)?;
        let file = pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?;
        if sockopt::socket_protocol(&file) == Ok(Some(ipproto::TCP)) {
            reset_on_failure(&file)?;
        }
    }
    fs::write(RETIRED_FILE, "")
}

/// Replaces a retired daemon. The new one adopts all sessions and reconnects them.
pub(super) fn replace_if_retired() -> Result<()> {
    if !Path::new(RETIRED_FILE).exists() {
        return Ok(());
    }
    let _starting = locked(&STARTING);
    service().stop_blocking()?;
    fs::remove_file(RETIRED_FILE)?;
    launch()
}

/// Drops a connection's unsent data: now if it has failed, and otherwise when it is closed. The
/// kernel only shuts a failed connection down, so TCP would still deliver the writes in it.
fn reset_on_failure(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_socket_linger(socket, Some(Duration::ZERO))?;
    let mut state = [PollFd::new(socket, PollFlags::empty())];
    poll(&mut state, Some(&Timespec::default()))?;
    if state[0].revents().contains(PollFlags::HUP) {
        connect_unspec(socket)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_a_failed_connection_loses_its_unsent_data() {
        for has_failed in [false, true] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let mut initiator = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut target, _) = listener.accept().unwrap();
            initiator.set_nonblocking(true).unwrap();
            let mut sent = 0;
            while let Ok(length) = initiator.write(&[1; 4096]) {
                sent += length as u64;
            }
            let sides = match has_failed {
                true => Shutdown::Both,
                false => Shutdown::Write,
            };
            initiator.shutdown(sides).unwrap();
            reset_on_failure(&initiator).unwrap();
            let received = io::copy(&mut target, &mut io::sink()).ok();
            assert_eq!(received, (!has_failed).then_some(sent));
        }
    }
}
