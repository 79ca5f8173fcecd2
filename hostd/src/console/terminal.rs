//! The loop: a thread reads keys, a thread speaks to the API, this one draws.

use std::io::{self, Stdout};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError, fetch_fingerprint};
use api::hosts::HostRename;
use api::joining::{Invitation, JoinStart};
use api::system::Mode;
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{self as input, Event as Input, KeyEventKind};
use ratatui::crossterm::terminal::{disable_raw_mode, enable_raw_mode};
use ratatui::layout::Rect;
use rustix::fs::{FlockOperation, Mode as FileMode, OFlags};
use rustix::termios::Winsize;
use tokio::sync::watch;

use super::action::Action;
use super::event::Event;
use super::keys::{self, Key};
use super::lock::Lock;
use super::state::{Screen, State};
use super::{keyboard, screens, stick};

/// How often the daemon is asked while nothing happens.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// How often while an installation runs.
const POLL_INSTALL_EVERY: Duration = Duration::from_millis(500);
/// A key after this pause redraws everything, because its terminal may have just connected.
const REDRAW_AFTER: Duration = Duration::from_secs(5);
/// What a terminal is taken for that does not say: a serial line.
const SIZE_DEFAULT: (u16, u16) = (80, 25);

/// Why the console ends.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// The terminal could not be taken over.
    #[error("could not use the terminal `{path}`")]
    Terminal {
        /// Which one; empty for the one it was started on.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Drawing failed: the line is gone.
    #[error("could not draw the screen")]
    Draw(#[source] io::Error),
}

/// Runs until the terminal is gone. With `tty` it becomes the session leader of that terminal, else it uses the one it
/// was started on. `socket` is the daemon's local one.
pub fn run(tty: Option<&Path>, socket: &Path) -> Result<(), ConsoleError> {
    let failed = |source| ConsoleError::Terminal {
        path: tty.map(Path::to_path_buf).unwrap_or_default(),
        source,
    };
    if let Some(tty) = tty {
        take_over(tty).map_err(failed)?;
    }
    enable_raw_mode().map_err(failed)?;
    let mut terminal = Terminal::new(CrosstermBackend::new(io::stdout())).map_err(failed)?;
    clear(&mut terminal).map_err(failed)?;
    let outcome = interact(&mut terminal, socket);
    // The terminal may be gone: then nobody sees that it was not restored.
    drop(disable_raw_mode());
    outcome
}

/// Makes `tty` this process's controlling terminal, standard input, output and error.
fn take_over(tty: &Path) -> io::Result<()> {
    // Fails for a process that already leads its session, which is as good.
    let _ = rustix::process::setsid();
    let line = rustix::fs::open(tty, OFlags::RDWR | OFlags::NOCTTY, FileMode::empty())?;
    rustix::process::ioctl_tiocsctty(&line)?;
    // Tells a restarted daemon that this terminal has a console. The standard streams hold the
    // lock until this process exits.
    rustix::fs::flock(&line, FlockOperation::LockExclusive)?;
    rustix::stdio::dup2_stdin(&line)?;
    rustix::stdio::dup2_stdout(&line)?;
    rustix::stdio::dup2_stderr(&line)?;
    let size = rustix::termios::tcgetwinsize(line.as_fd())?;
    if size.ws_col == 0 || size.ws_row == 0 {
        let (ws_col, ws_row) = SIZE_DEFAULT;
        let size = Winsize {
            ws_row,
            ws_col,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        rustix::termios::tcsetwinsize(line.as_fd(), size)?;
    }
    Ok(())
}

/// Clears and draws everything anew. Not `Terminal::clear`: that asks where the cursor is, and a serial line with
/// nobody at its other end does not answer.
fn clear(terminal: &mut Terminal<CrosstermBackend<Stdout>>) -> io::Result<()> {
    let size = terminal.size()?;
    terminal.resize(Rect::new(0, 0, size.width, size.height))
}

fn interact(
    terminal: &mut Terminal<CrosstermBackend<Stdout>>,
    socket: &Path,
) -> Result<(), ConsoleError> {
    let (events, inbox) = mpsc::sync_channel(64);
    let (actions, asked) = tokio::sync::mpsc::channel(16);
    let (looks, looked) = watch::channel(Screen::Waiting);
    let from_keys = events.clone();
    thread::spawn(move || read_keys(&from_keys));
    let client = Client::unix(socket);
    thread::spawn(move || speak(&client, asked, looked, &events));

    let mut state = State::default();
    let mut lock = Lock::default();
    if let Err(error) = keyboard::restore() {
        state.message = Some(format!("Could not load the keyboard layout: {error}"));
    }
    let mut redraw_from = Instant::now();
    loop {
        terminal
            .draw(|frame| {
                screens::draw(&state, frame);
                lock.draw(frame);
            })
            .map_err(ConsoleError::Draw)?;
        let Ok(first) = inbox.recv() else {
            return Ok(());
        };
        for event in std::iter::once(first).chain(inbox.try_iter()) {
            if let Event::Key(key) = event {
                let always = matches!(keys::translate(key), Some(Key::Redraw | Key::Enter));
                if always || Instant::now() >= redraw_from {
                    clear(terminal).map_err(ConsoleError::Draw)?;
                }
                redraw_from = Instant::now() + REDRAW_AFTER;
            }
            match event {
                Event::TerminalGone(why) => {
                    return Err(ConsoleError::Draw(io::Error::other(why)));
                }
                event => {
                    if let Some(action) = lock.on(&mut state, event, Instant::now())
                        && actions.try_send(action).is_err()
                    {
                        state.message = Some("too many pending requests".to_owned());
                    }
                }
            }
        }
        let screen = &state.screen;
        looks.send_if_modified(|looks| std::mem::replace(looks, screen.clone()) != *screen);
        if matches!(state.screen, Screen::InstallProgress) {
            state.power_armed = None;
        }
    }
}

fn read_keys(events: &mpsc::SyncSender<Event>) {
    loop {
        let event = match input::read() {
            Ok(Input::Key(key)) if key.kind != KeyEventKind::Release => Event::Key(key),
            Ok(Input::Resize(..)) => Event::Resize,
            Ok(_) => continue,
            Err(error) => Event::TerminalGone(error.to_string()),
        };
        let last = matches!(event, Event::TerminalGone(_));
        if events.send(event).is_err() || last {
            return;
        }
    }
}

/// Asks for what the screens show, and for what keys ask. For all VMs only while somebody looks at them: there may be thousands.
fn speak(
    client: &Client,
    mut asked: tokio::sync::mpsc::Receiver<Action>,
    mut looked: watch::Receiver<Screen>,
    events: &mpsc::SyncSender<Event>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            drop(events.send(Event::Unreachable(error.to_string())));
            return;
        }
    };
    runtime.block_on(async {
        let mut log_seq = 0;
        loop {
            let screen = looked.borrow_and_update().clone();
            let every = match poll(client, events, &screen, &mut log_seq).await {
                Ok(Mode::Install) => POLL_INSTALL_EVERY,
                Ok(Mode::Run) => POLL_EVERY,
                Err(error) => {
                    // A restarted daemon numbers its log from the start.
                    log_seq = 0;
                    drop(events.send(Event::Unreachable(error.to_string())));
                    POLL_EVERY
                }
            };
            tokio::select! {
                action = asked.recv() => {
                    let Some(action) = action else { return };
                    if events.send(perform(client, action, events).await).is_err() {
                        return;
                    }
                }
                changed = looked.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(every) => {}
            }
        }
    });
}

async fn poll(
    client: &Client,
    events: &mpsc::SyncSender<Event>,
    screen: &Screen,
    log_seq: &mut u64,
) -> Result<Mode, ClientError> {
    let tell = |event| drop(events.send(event));
    let system = client.system_get().await?;
    let (mode, host) = (system.mode, system.host);
    tell(Event::System(Box::new(system)));
    match mode {
        Mode::Install => tell(Event::Install(client.install_get().await?)),
        Mode::Run => {
            tell(Event::Setup(client.setup_get().await?));
            if *screen == Screen::Host {
                let sticks = stick::list(&hostd_sys::Roots::default());
                tell(Event::Devices(keyboard::layout(0).0, sticks));
            } else if *screen == Screen::Vms {
                tell(Event::Vms(client.vm_list().await?.items));
            } else if let (Screen::Status, Some(host)) = (screen, host) {
                // A host that has not joined yet is refused, and must still show its status.
                let sensors = client.host_sensors_get(host).await.unwrap_or_default();
                tell(Event::Sensors(Box::new(sensors)));
            }
            tell(Event::Joining(client.system_join_get().await?));
        }
    }
    let logs = client.system_logs(Some(*log_seq)).await?.items;
    if let Some(last) = logs.last() {
        *log_seq = last.seq;
        tell(Event::Logs(logs));
    }
    tell(Event::Network(client.system_network_status().await?.into()));
    Ok(mode)
}

async fn perform(client: &Client, action: Action, events: &mpsc::SyncSender<Event>) -> Event {
    let report = |text: &str| drop(events.send(Event::Accepted(text.to_owned())));
    let outcome = match &action {
        Action::SignIn(credentials) => {
            let result = client.console_sign_in(credentials).await;
            if result
                .as_ref()
                .is_err_and(|error| error.code() == Some(ErrorCode::TotpRequired))
            {
                return Event::CodeRequired(credentials.clone());
            }
            let result = result.map_err(|error| match error {
                ClientError::Refused { error, .. } => format!("{}; {}", error.message, error.hint),
                error => error.to_string(),
            });
            return Event::SignIn(credentials.clone(), result);
        }
        Action::Look(address) => match fetch_fingerprint(address).await {
            Ok(fingerprint) => {
                return Event::Found(Invitation {
                    address: Some(address.clone()),
                    fingerprint: fingerprint.to_string(),
                    token: None,
                });
            }
            Err(error) => Err(error),
        },
        Action::NetworkTest(host) => {
            report("Testing the gateway, DNS, time servers and other hosts …");
            match client.host_network_test(host).await {
                Ok(results) => return Event::Tested(results),
                Err(error) => Err(error),
            }
        }
        Action::Rename(host, name) => client
            .host_rename(host, &HostRename { name: name.clone() })
            .await
            .map(|_| "The host is renamed."),
        Action::NextLayout => match keyboard::advance() {
            Ok(()) => Ok("The layout is set. It does not apply to serial terminals."),
            Err(error) => return failed(&error, "Try again."),
        },
        Action::SaveBundle(volume) => {
            report("Collecting the support bundle. Do not remove the stick …");
            return match stick::save(client, volume).await {
                Ok(name) => Event::Accepted(format!("Saved {name}. You can remove the stick.")),
                Err(error) => failed(&error, "Use a writable FAT32 stick with free space."),
            };
        }
        Action::Join(to) => client
            .system_join(&JoinStart {
                to: to.clone(),
                setup_token: None,
            })
            .await
            .map(|_| "Join request sent."),
        Action::SeedCancel => client
            .install_seed_cancel()
            .await
            .map(|_| "No longer waiting for a seed."),
        Action::JoinCancel => client
            .system_join_cancel()
            .await
            .map(|_| "Join request cancelled."),
        Action::Install(request) => client
            .install_start(request)
            .await
            .map(|_| "Installation started."),
        Action::Power(power) => client
            .system_power(&api::system::PowerRequest { action: *power })
            .await
            .map(|()| "The host is shutting down. Status shows it if a guest prevents that."),
        Action::Rollback(host) => client
            .host_rollback(host)
            .await
            .map(|_| "Rebooting into the previous version."),
        Action::PowerForce(host, power) => client
            .host_power_force(host, &api::system::PowerRequest { action: *power })
            .await
            .map(|()| "The host is shutting down."),
        Action::RollbackForce(host) => client
            .host_rollback_force(host)
            .await
            .map(|_| "Rebooting into the previous version."),
        Action::NetworkSet(settings) => client
            .system_network_set(settings)
            .await
            .map(|_| "The management address is set."),
        Action::VmStart(vm) => client.vm_start(vm).await.map(|_| "Starting the VM."),
        Action::VmStop(vm) => client
            .vm_stop(vm)
            .await
            .map(|_| "Guest shutdown requested."),
    };
    match outcome {
        Ok(sentence) => Event::Accepted(sentence.to_owned()),
        Err(ClientError::Refused { error, .. }) if error.code == ErrorCode::UnsafeToStop => {
            Event::Unsafe(Box::new(action), error)
        }
        Err(ClientError::Refused { error, .. }) => Event::Refused(error),
        Err(error) => failed(&error, "Try again."),
    }
}

fn failed(error: &dyn std::error::Error, hint: &str) -> Event {
    let cause = crate::report::chain(error);
    Event::Refused(api::ApiError::new(ErrorCode::Unavailable, cause, hint))
}
