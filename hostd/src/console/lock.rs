//! The console lock: once an administrator exists, every action requires a sign-in.
//!
//! All events pass through [`Lock::on`], which holds back any action that a screen produces until
//! the daemon has verified a password. New screens are therefore locked by default.

use std::time::{Duration, Instant};

use api::names::Name;
use api::sign_in::SignIn;
use api::system::Mode;
use api::users::{PASSWORD_LEN_MAX, Secret};
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::text::Line;
use ratatui::widgets::{Block, Clear, Paragraph, Wrap};

use super::action::Action;
use super::event::Event;
use super::keys::{self, Key};
use super::screens::reversed;
use super::state::State;

/// A sign-in, or an unfinished prompt, ends after this long without a key press.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const SIGN_OUT: KeyEvent = KeyEvent::new(KeyCode::Char('d'), KeyModifiers::CONTROL);

/// The sign-in state of one terminal.
#[derive(Debug, Default)]
pub(super) struct Lock {
    user: Option<Name>,
    prompt: Option<Prompt>,
    last_key: Option<Instant>,
}

#[derive(Debug)]
struct Prompt {
    /// Runs after a successful sign-in.
    action: Action,
    name: String,
    password: Secret,
    /// Present once the daemon has asked for a one-time code.
    code: Option<Secret>,
    step: Step,
    error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Name,
    Password,
    Code,
    Verifying,
}

impl Lock {
    /// Handles an event and returns the action to perform, if any.
    pub(super) fn on(&mut self, state: &mut State, event: Event, now: Instant) -> Option<Action> {
        if self.last_key.is_some_and(|at| now - at >= IDLE_TIMEOUT) {
            self.sign_out();
        }
        if matches!(event, Event::Key(_)) {
            self.last_key = Some(now);
        }
        match event {
            Event::Key(key) if key == SIGN_OUT => self.sign_out(),
            Event::Key(key) if self.prompt.is_some() => match keys::translate(key)? {
                Key::Back => self.sign_out(),
                key => return self.prompt.as_mut()?.on(key),
            },
            Event::SignIn(credentials, result) => return self.on_reply(&credentials, result),
            Event::CodeRequired(sent) => {
                let prompt = self.prompt.as_mut().filter(|it| it.is_verifying(&sent))?;
                prompt.code = Some(Secret(String::new()));
                prompt.step = Step::Code;
            }
            event => {
                let action = state.on(event)?;
                // The test changes nothing, and typing a password needs the right layout.
                let is_open = matches!(action, Action::NetworkTest(_) | Action::NextLayout);
                if is_open || self.user.is_some() || has_no_administrator(state) {
                    return Some(action);
                }
                self.prompt = Some(Prompt::new(action));
            }
        }
        None
    }

    fn sign_out(&mut self) {
        *self = Self::default();
    }

    fn on_reply(&mut self, sent: &SignIn, result: Result<(), String>) -> Option<Action> {
        // A late reply to a cancelled attempt must not complete someone else's attempt.
        let prompt = self.prompt.take_if(|prompt| prompt.is_verifying(sent))?;
        match result {
            Ok(()) => {
                self.user = Some(sent.name.clone());
                Some(prompt.action)
            }
            Err(error) => {
                self.prompt = Some(Prompt {
                    error,
                    ..Prompt::new(prompt.action)
                });
                None
            }
        }
    }

    /// Draws the prompt, or the signed-in user, over the current screen.
    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let rows = [
            Constraint::Length(1),
            Constraint::Min(0),
            Constraint::Length(1),
        ];
        let [title, body, help] = Layout::vertical(rows).areas(frame.area());
        if let Some(user) = &self.user {
            let text = format!(" {:.20}: Ctrl-D signs out ", user.as_str());
            frame.render_widget(Line::from(text).right_aligned(), title);
        }
        if let Some(prompt) = &self.prompt {
            let form = Paragraph::new(prompt.text()).wrap(Wrap { trim: false });
            frame.render_widget(Clear, body.union(help));
            frame.render_widget(form.block(Block::bordered().title(" Sign in ")), body);
            let keys = Paragraph::new(" Tab next field   Enter continue   Esc cancel");
            frame.render_widget(keys.style(reversed()), help);
        }
    }
}

/// False while the daemon has not reported the setup status, so that the console starts locked.
fn has_no_administrator(state: &State) -> bool {
    match (&state.setup, &state.system) {
        (Some(setup), _) => !setup.done,
        (None, Some(system)) => system.mode == Mode::Install,
        (None, None) => false,
    }
}

impl Prompt {
    fn new(action: Action) -> Self {
        Self {
            action,
            name: String::new(),
            password: Secret(String::new()),
            code: None,
            step: Step::Name,
            error: String::new(),
        }
    }

    fn credentials(&self) -> Option<SignIn> {
        Some(SignIn {
            name: self.name.trim().parse().ok()?,
            password: self.password.clone(),
            provider: None,
            code: self.code.clone(),
        })
    }

    fn is_verifying(&self, sent: &SignIn) -> bool {
        self.step == Step::Verifying && self.credentials().as_ref() == Some(sent)
    }

    fn on(&mut self, key: Key) -> Option<Action> {
        let (field, other) = match self.step {
            Step::Name => (&mut self.name, Step::Password),
            Step::Password => (&mut self.password.0, Step::Name),
            Step::Code => (&mut self.code.as_mut()?.0, Step::Code),
            Step::Verifying => return None,
        };
        match key {
            Key::Char(c) if field.len() < PASSWORD_LEN_MAX => field.push(c),
            Key::Erase => drop(field.pop()),
            // Some serial terminals send both CR and LF for Enter.
            Key::Enter if field.is_empty() => {}
            Key::Enter if self.step != Step::Name => {
                if let Some(credentials) = self.credentials() {
                    self.step = Step::Verifying;
                    return Some(Action::SignIn(credentials));
                }
                self.step = Step::Name;
                self.password.0.clear();
                self.error = "That is not a valid user name.".to_owned();
            }
            Key::Enter | Key::Next | Key::Up | Key::Down => self.step = other,
            _ => {}
        }
        None
    }

    fn text(&self) -> String {
        let cursor = |step| if self.step == step { "_" } else { "" };
        let status = match self.step {
            Step::Verifying => "Checking the password …",
            Step::Code => "Enter the code of your authenticator app, or a recovery code.",
            Step::Name | Step::Password => &self.error,
        };
        let code = match self.code {
            Some(_) => format!("Code      {}\n", cursor(Step::Code)),
            None => String::new(),
        };
        format!(
            "An administrator must sign in to {}.\n\nUser      {}{}\nPassword  {}\n{code}\n{status}",
            purpose(&self.action),
            self.name,
            cursor(Step::Name),
            cursor(Step::Password),
        )
    }
}

/// Someone else may have opened the prompt, so it names the action that a sign-in will run.
fn purpose(action: &Action) -> &'static str {
    use api::system::PowerAction::{PowerOff, Reboot};
    match action {
        Action::Power(Reboot) | Action::PowerForce(_, Reboot) => "RESTART this host",
        Action::Power(PowerOff) | Action::PowerForce(_, PowerOff) => "POWER OFF this host",
        Action::Rollback(_) | Action::RollbackForce(_) => "ROLL BACK and restart this host",
        Action::NetworkSet(_) => "apply the network settings",
        Action::Look(_) | Action::Join(_) => "join a cluster",
        Action::VmStart(_) => "start the selected VM",
        Action::VmStop(_) => "shut down the selected VM",
        Action::Rename(..) => "rename this host",
        Action::SaveBundle(_) => "save a support bundle on the USB stick",
        _ => "apply this change",
    }
}

#[cfg(test)]
mod tests {
    use api::system::PowerAction;
    use api::users::SetupStatus;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::console::state::Screen;

    const REBOOT: Option<Action> = Some(Action::Power(PowerAction::Reboot));

    struct Console {
        lock: Lock,
        state: State,
        now: Instant,
    }

    impl Console {
        fn new(setup_done: Option<bool>) -> Self {
            Self {
                lock: Lock::default(),
                state: State {
                    screen: Screen::Power,
                    setup: setup_done.map(|done| SetupStatus { done, token: None }),
                    ..State::default()
                },
                now: Instant::now(),
            }
        }

        fn on(&mut self, event: Event) -> Option<Action> {
            self.lock.on(&mut self.state, event, self.now)
        }

        fn type_text(&mut self, text: &str) -> Option<Action> {
            text.chars().find_map(|c| {
                self.on(Event::Key(match c {
                    '\n' => KeyCode::Enter.into(),
                    '\x1b' => KeyCode::Esc.into(),
                    '\x04' => SIGN_OUT,
                    c => KeyCode::Char(c).into(),
                }))
            })
        }

        fn submit(&mut self, text: &str) -> SignIn {
            match self.type_text(text) {
                Some(Action::SignIn(credentials)) => credentials,
                other => panic!("{other:?}"),
            }
        }

        fn screen(&self) -> String {
            let mut terminal = Terminal::new(TestBackend::new(80, 25)).unwrap();
            terminal.draw(|frame| self.lock.draw(frame)).unwrap();
            terminal.backend().to_string()
        }
    }

    #[test]
    fn only_a_host_known_to_have_no_administrator_is_unlocked() {
        assert_eq!(Console::new(Some(false)).type_text("r\n"), REBOOT);
        assert_eq!(Console::new(Some(true)).type_text("r\n"), None);
        assert_eq!(Console::new(None).type_text("r\n"), None);
    }

    #[test]
    fn an_action_waits_for_a_correct_password_which_is_never_shown() {
        let mut console = Console::new(Some(true));
        let wrong = console.submit("r\n\nadmin\n\nhunter2\n");
        assert_eq!(wrong.password.0, "hunter2");
        let screen = console.screen();
        assert!(screen.contains("RESTART") && !screen.contains("hunter2"));
        assert_eq!(console.on(Event::SignIn(wrong, Err("denied".into()))), None);
        assert!(console.screen().contains("denied"));
        let right = console.submit("admin\nsecret\n");
        assert_eq!(console.on(Event::SignIn(right, Ok(()))), REBOOT);
    }

    #[test]
    fn a_code_is_requested_after_the_password_and_never_shown() {
        let mut console = Console::new(Some(true));
        let first = console.submit("r\nadmin\nsecret\n");
        assert_eq!(console.on(Event::CodeRequired(first)), None);
        let second = console.submit("\n123456\n");
        assert_eq!(second.code, Some(Secret("123456".into())));
        let screen = console.screen();
        assert!(screen.contains("Code") && !screen.contains("123456"));
        assert_eq!(console.on(Event::SignIn(second, Ok(()))), REBOOT);
    }

    #[test]
    fn a_sign_in_ends_on_request_or_when_idle() {
        for (idle, keys) in [(IDLE_TIMEOUT, "r\n"), (Duration::ZERO, "\x04r\n")] {
            let mut console = Console::new(Some(true));
            let sent = console.submit("r\nadmin\nsecret\n");
            console.on(Event::SignIn(sent, Ok(())));
            console.now += IDLE_TIMEOUT / 2;
            assert_eq!(console.type_text("r\n"), REBOOT);
            console.now += idle;
            assert_eq!(console.type_text(keys), None);
        }
    }

    #[test]
    fn the_reply_to_a_cancelled_attempt_unlocks_nothing() {
        let mut console = Console::new(Some(true));
        let cancelled = console.submit("r\nadmin\nsecret\n");
        console.submit("\x1bo\nadmin\nguess\n");
        assert_eq!(console.on(Event::SignIn(cancelled, Ok(()))), None);
        assert_eq!(console.lock.user, None);
    }
}
