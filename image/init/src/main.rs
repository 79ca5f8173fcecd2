//! PID 1: mounts, modules, `hostd`, orphans, power. It holds no policy and depends on nothing of ours.
//!
//! What it promises to `hostd`:
//! - `/` is read-only and is not the kernel's own rootfs mount (so `pivot_root` works below it); `/run`, `/tmp`, `/dev/shm` are writable memory.
//! - The drivers of all devices found so far are loaded when `hostd` starts; later devices get theirs as they appear. `/sbin/modprobe` is
//!   this program too: the kernel and `hostd` ask for modules by name or alias through it.
//! - `hostd` runs in a session and cgroup (`/sys/fs/cgroup/hostd`) of its own; what it writes to stdout and stderr is kept in
//!   `/run/hostd.stderr`, bounded, and its last lines are shown if it dies for good. Its children outlive it.
//! - Signals to PID 1: SIGTERM or SIGUSR2 power off, SIGINT (also Ctrl-Alt-Del) restarts. The power button powers off. When they come from anybody but
//!   `hostd`, it is asked first: SIGUSR1 to power off, SIGUSR2 to restart. It sees its guests out and then sends PID 1 SIGTERM or SIGINT. A
//!   second request, 90 seconds, or the death of `hostd` end that wait. Then `hostd` gets SIGTERM, then everyone else.
//! - `hostd` says that it works by writing a byte to `/run/limiquantix/heartbeat` every few seconds. One that has begun with that and is silent for 30
//!   seconds is killed, and started again.
//! - A kernel or a PID 1 that stands still is reset by the machine's watchdog, if it has one.
//! - When `hostd` has blessed the slot it was started from, it creates `/run/limiquantix/blessed`. Until then a `hostd` that keeps dying, or
//!   is not healthy after ten minutes, makes the machine restart, so that the boot loader's counter leads back to the version before.
//! - After a live update it starts the new `hostd`, and the old one again if the trial fails.

mod button;
mod console;
mod farewell;
mod heartbeat;
mod hostd;
mod live;
mod modules;
mod mount;
mod power;
mod supervise;
mod sys;
mod trial;
mod uevent;
mod watchdog;

use std::fs::File;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use button::PowerButtons;
use console::{Log, log};
use farewell::{Farewell, Step};
use heartbeat::Heartbeat;
use hostd::Hostd;
use live::Live;
use modules::Loader;
use power::Ending;
use rustix::process::{Resource, Rlimit, Signal, kill_process, setrlimit};
use supervise::{Supervisor, Verdict};
use sys::{Signals, wait_readable};
use uevent::Uevents;
use watchdog::Watchdog;

fn main() -> ExitCode {
    let name = std::env::args().next().unwrap_or_default();
    if name.rsplit('/').next() == Some("modprobe") {
        return modules::modprobe(std::env::args().skip(1));
    }
    if std::process::id() != 1 {
        eprintln!("init: this program only runs as PID 1 of the limiquantix appliance");
        return ExitCode::FAILURE;
    }
    // Opened while the root is writable. A kernel without modules has no such directory.
    let module_files = File::open(modules::DIRECTORY).ok();
    prepare();
    let mut hostd = Hostd::new();
    let mut supervisor = Supervisor::default();
    let watchdog = Watchdog::new();
    let ending = run(&mut hostd, &mut supervisor, &watchdog, module_files);
    watchdog.trust_us_for(power::AT_MOST);
    power::end(ending, supervisor.pid(), &mut hostd)
}

/// What must be there before anything else runs.
fn prepare() {
    for failure in mount::all() {
        log(Log::Error, &failure);
    }
    console::set_up();
    // The kernel's default of 1024 descriptors is too few for a host with many VMs and clients.
    let limit = Rlimit {
        current: Some(1 << 16),
        maximum: Some(1 << 19),
    };
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        log(
            Log::Error,
            &format!("could not raise the open file limit: {error}"),
        );
    }
}

/// How long one turn of the loop may take: the driver of a device that is plugged in may look at it for a minute, and nothing may happen for another.
const TURN_AT_MOST: Duration = Duration::from_secs(150);

/// The life of the machine, until somebody asks for its end.
fn run(
    hostd: &mut Hostd,
    supervisor: &mut Supervisor,
    watchdog: &Watchdog,
    module_files: Option<File>,
) -> Ending {
    let signals = Signals::block();
    sys::ctrl_alt_del_signals_us();

    // Listening begins before looking, so that no device is missed in between.
    let uevents = Uevents::open();
    let mut loader = Loader::open();
    loader.start();
    settle(&mut loader, &uevents);
    loader.find_watchdog();
    watchdog.start();
    if let Some(directory) = module_files {
        loader.delete_loaded_files(directory);
    }
    let mut buttons = PowerButtons::find();

    let mut farewell = Farewell::default();
    let mut heartbeat = Heartbeat::open();
    let mut live = Live::new(live::DIRECTORY.as_ref());
    let begin = Instant::now();
    loop {
        watchdog.trust_us_for(TURN_AT_MOST);
        if let Step::End(ending) = farewell.looked_at(begin.elapsed()) {
            log(Log::Error, "timed out waiting for guests to shut down");
            return ending;
        }
        if supervisor.is_due(begin.elapsed()) {
            match hostd.start(&live.select(begin.elapsed())) {
                Ok(pid) => {
                    heartbeat.forget();
                    if live.is_on_trial() {
                        heartbeat.require(begin.elapsed());
                    }
                    supervisor.started(pid, begin.elapsed());
                }
                Err(error) => {
                    let reason = format!("failed to start: {error}");
                    if live.switches_after(&reason) {
                        switch(supervisor, &reason);
                    } else if let Some(ending) =
                        judge(supervisor.died(begin.elapsed()), &reason, hostd)
                    {
                        return ending;
                    }
                }
            }
        }

        if (heartbeat.has_stopped(begin.elapsed()) || live.is_overdue(begin.elapsed()))
            && let Some(pid) = supervisor.pid()
        {
            log(Log::Error, "hostd is unresponsive; killing it");
            live.explain("unresponsive");
            let _ = kill_process(pid, Signal::KILL);
        }

        if begin.elapsed() >= trial::LENGTH && trial::on_trial() {
            let what = "The daemon is running but has not become healthy within ten minutes.";
            console::rescue(what, hostd.last_lines(), LEFT);
            std::thread::sleep(Duration::from_secs(10));
            return Ending::Restart;
        }

        let mut sources = vec![signals.fd(), hostd.output()];
        sources.extend(uevents.fd());
        sources.extend(heartbeat.fd());
        sources.extend(buttons.fds());
        let now = begin.elapsed();
        let due = [supervisor.wait(now), farewell.wait(now), heartbeat.wait()];
        let due = due.into_iter().flatten().min();
        wait_readable(&sources, due.unwrap_or(Duration::from_secs(60)));

        hostd.drain();
        if loader.heed(uevents.drain()) {
            buttons = PowerButtons::find();
        }
        let mut wanted = None;
        if buttons.pressed() {
            log(Log::Info, "the power button was pressed");
            wanted = Some(Ending::PowerOff);
        }
        while let Some((signal, sender)) = signals.next() {
            let Some(ending) = Ending::of_signal(signal) else {
                continue;
            };
            if sender.is_some() && sender == supervisor.pid() {
                return ending;
            }
            wanted = Some(ending);
        }
        if let Some(wanted) = wanted {
            let lives = supervisor.pid().is_some();
            match farewell.wanted(wanted, lives, begin.elapsed()) {
                Step::Wait => {}
                Step::AskHostd(ending) => power::ask(ending, supervisor.pid()),
                Step::End(ending) => return ending,
            }
        }
        for (pid, status) in sys::reap() {
            if supervisor.pid() == Some(pid) {
                hostd.drain();
                if let Step::End(ending) = farewell.hostd_died() {
                    supervisor.died(begin.elapsed());
                    return ending;
                }
                let reason = sys::describe_exit(status);
                if live.switches_after(&reason) {
                    switch(supervisor, &reason);
                    continue;
                }
                let verdict = supervisor.died(begin.elapsed());
                // hostd exits with status 0 to request a restart, such as after joining a cluster.
                if status.exit_status() == Some(0) && matches!(verdict, Verdict::Restart { .. }) {
                    log(Log::Info, "restarting hostd at its request");
                } else if let Some(ending) = judge(verdict, &reason, hostd) {
                    return ending;
                }
            }
        }
    }
}

/// Makes the other version's daemon due without a back-off, because the VMs' leases are running out.
fn switch(supervisor: &mut Supervisor, reason: &str) {
    log(
        Log::Info,
        &format!("live update: switching versions (hostd {reason})"),
    );
    *supervisor = Supervisor::default();
}

/// Waits until drivers have brought no new devices for a moment, but not for long: slow ones are served later.
fn settle(loader: &mut Loader, uevents: &Uevents) {
    const QUIET: Duration = Duration::from_millis(100);
    const AT_MOST: Duration = Duration::from_secs(3);
    let begin = Instant::now();
    while begin.elapsed() < AT_MOST {
        let Some(fd) = uevents.fd() else { return };
        if !wait_readable(&[fd], QUIET) {
            break;
        }
        loader.heed(uevents.drain());
    }
    loader.report();
}

/// What is told when a version is given up.
const LEFT: &str = "This version has never been healthy. The host restarts in 10 seconds and rolls back to the previous version once its boot attempts are used up.";

/// Tells about a death of `hostd`, and says whether the machine shall end because of it.
fn judge(verdict: Verdict, reason: &str, hostd: &Hostd) -> Option<Ending> {
    match verdict {
        Verdict::Restart { after } => {
            log(
                Log::Error,
                &format!(
                    "hostd died: {reason}; restarting in {} ms",
                    after.as_millis()
                ),
            );
            None
        }
        Verdict::Troubled { deaths, after } => {
            log(Log::Error, &format!("hostd died {deaths} times: {reason}"));
            let give_up = deaths >= supervise::DEATHS_UNTIL_SLOT_IS_LEFT && trial::on_trial();
            let next = if give_up {
                LEFT.to_owned()
            } else {
                format!(
                    "Retrying in {:.1} seconds. Running guests are unaffected. Press Ctrl-Alt-Del to restart the host.",
                    after.as_secs_f32()
                )
            };
            let what = format!("The daemon has failed {deaths} times. Last failure: {reason}.");
            console::rescue(&what, hostd.last_lines(), &next);
            if give_up {
                std::thread::sleep(Duration::from_secs(10));
                return Some(Ending::Restart);
            }
            None
        }
    }
}
