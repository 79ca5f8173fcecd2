//! Becoming part of a cluster: its address is typed, its fingerprint compared.

use api::joining::{Invitation, JoinPhase, Neighbour};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Wrap};

use crate::console::action::Action;
use crate::console::keys::Key;
use crate::console::state::State;

/// Longest address that is taken: a DNS name and a port.
const ADDRESS_LEN_MAX: usize = 260;

/// Most clusters that are shown.
const FOUND_MAX: usize = 10;

/// What was typed, and who answers there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinForm {
    address: String,
    cluster: Option<Invitation>,
}

impl JoinForm {
    /// Somebody answers at an address; if it is still the one that was typed, it can be joined.
    pub fn found(&mut self, cluster: Invitation) {
        if cluster.address.as_ref() == Some(&self.address) {
            self.cluster = Some(cluster);
        }
    }

    /// One key of the address. Another address is another cluster.
    pub fn on(&mut self, key: Key) {
        match key {
            Key::Char(c) if c.is_ascii_graphic() && self.address.len() < ADDRESS_LEN_MAX => {
                self.address.push(c);
            }
            Key::Erase => drop(self.address.pop()),
            _ => return,
        }
        self.cluster = None;
    }

    /// The next or the last one of these addresses.
    pub fn choose(&mut self, key: Key, found: &[Neighbour]) {
        let at = found.iter().position(|it| it.address == self.address);
        let next = match (key, at) {
            (Key::Down, Some(at)) => (at + 1) % found.len(),
            (Key::Up, Some(0) | None) => found.len().saturating_sub(1),
            (Key::Up, Some(at)) => at - 1,
            _ => 0,
        };
        if let Some(next) = found.get(next) {
            self.address.clone_from(&next.address);
            self.cluster = None;
        }
    }

    /// First who answers is looked for, then that cluster is joined.
    pub fn enter(&mut self) -> Option<Action> {
        match self.cluster.take() {
            Some(cluster) => Some(Action::Join(cluster)),
            None if self.address.is_empty() => None,
            None => Some(Action::Look(self.address.clone())),
        }
    }

    /// Not this cluster. Gives whether there was one.
    pub fn back(&mut self) -> bool {
        self.cluster.take().is_some()
    }
}

pub(super) fn draw(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let block = Block::bordered().title(" Join a cluster ");
    frame.render_widget(
        Paragraph::new(lines(state))
            .block(block)
            .wrap(Wrap { trim: false }),
        area,
    );
}

fn lines(state: &State) -> Vec<Line<'static>> {
    let Some(joining) = &state.joining else {
        return vec![Line::from("waiting for hostd …")];
    };
    let at = joining.address.as_deref().unwrap_or("a cluster");
    let mut lines = match joining.phase {
        JoinPhase::Idle => return form(&state.join_form, &joining.found),
        JoinPhase::Asking => vec![Line::from(format!("Contacting {at} …"))],
        JoinPhase::Pending => vec![
            Line::from(format!(
                "Join request sent to {at}. An administrator must approve this host:"
            )),
            Line::from(""),
            Line::from(
                "  lqx host approve   adds the host to the cluster, and asks for this code:",
            ),
            Line::from(format!("  {}", joining.code.as_deref().unwrap_or_default())),
        ],
        JoinPhase::Joining => vec![Line::from(
            "Join approved. This host will start as a cluster member shortly.",
        )],
        JoinPhase::Member => vec![
            Line::from("This host is a member of a cluster."),
            Line::from("To remove it, run `lqx host rm`."),
        ],
    };
    if let Some(condition) = &joining.condition {
        lines.push(Line::from(""));
        lines.push(Line::from(format!(
            "{}: {}",
            condition.code, condition.cause
        )));
        lines.push(Line::from(condition.next.clone()));
    }
    lines
}

fn form(form: &JoinForm, found: &[Neighbour]) -> Vec<Line<'static>> {
    let mut lines = vec![
        Line::from("Type the address of any host in the cluster, then press Enter."),
        Line::from(""),
        Line::from(format!("Address      {}_", form.address)),
    ];
    if let Some(cluster) = &form.cluster {
        let (first, second) = cluster
            .fingerprint
            .split_at(cluster.fingerprint.len().min(32));
        lines.extend([
            Line::from(format!("Fingerprint  {first}")),
            Line::from(format!("             {second}")),
            Line::from(""),
            Line::from("Press Enter to join if the cluster's consoles show the same fingerprint."),
            Line::from("This host must have no VMs, volumes, images or networks. The cluster's users replace its own."),
        ]);
    } else if !found.is_empty() {
        let found = found.iter().take(FOUND_MAX);
        let found = found.map(|it| Line::from(format!("  {:<21} {}", it.address, it.name)));
        lines.extend([
            Line::from(""),
            Line::from("Clusters on this network (select with ↑↓):"),
        ]);
        lines.extend(found);
    }
    lines
}

#[cfg(test)]
mod tests {
    use api::joining::JoinStatus;

    use super::super::testing::rendered;
    use super::*;
    use crate::console::event::Event;
    use crate::console::state::Screen;

    fn press(state: &mut State, keys: &str) -> Option<Action> {
        let key = |c| match c {
            '\n' => Key::Enter,
            c => Key::Char(c),
        };
        keys.chars().filter_map(|c| state.on_key(key(c))).last()
    }

    fn status(phase: JoinPhase) -> Event {
        Event::Joining(JoinStatus {
            phase,
            address: Some("192.0.2.7".into()),
            code: Some("7c2k-9dme".into()),
            condition: None,
            found: vec![Neighbour {
                name: "alpha".parse().unwrap(),
                address: "192.0.2.7".into(),
                fingerprint: "ab".repeat(32),
            }],
        })
    }

    #[test]
    fn a_cluster_is_joined_only_after_its_fingerprint_was_shown() {
        let mut state = State {
            screen: Screen::Join,
            ..State::default()
        };
        state.on(status(JoinPhase::Idle));
        assert!(rendered(&state).contains("alpha"), "found in the network");
        state.on_key(Key::Down);
        let look = press(&mut state, "\n");
        assert_eq!(look, Some(Action::Look("192.0.2.7".into())));
        "192.0.2.7"
            .chars()
            .for_each(|_| drop(state.on_key(Key::Erase)));
        let look = press(&mut state, "192.0.2.7\n");
        assert_eq!(look, Some(Action::Look("192.0.2.7".into())));
        let cluster = |address: &str| Invitation {
            address: Some(address.into()),
            fingerprint: "ab".repeat(32),
            token: None,
        };
        // An answer that comes after another address was typed is nobody's.
        state.on(Event::Found(cluster("192.0.2.9")));
        assert!(!rendered(&state).contains("Fingerprint"));
        state.on(Event::Found(cluster("192.0.2.7")));
        assert!(rendered(&state).contains(&"ab".repeat(16)));
        press(&mut state, "1");
        assert!(!rendered(&state).contains("Fingerprint"), "another address");
        state.on_key(Key::Erase);
        state.on(Event::Found(cluster("192.0.2.7")));
        let join = press(&mut state, "\n");
        assert_eq!(join, Some(Action::Join(cluster("192.0.2.7"))));

        state.on(status(JoinPhase::Pending));
        assert!(rendered(&state).contains("7c2k-9dme"));
        assert_eq!(press(&mut state, "c"), Some(Action::JoinCancel));
        // Digits choose screens again.
        press(&mut state, "1");
        assert_eq!(state.screen, Screen::Status);
    }
}
