//! Restart or switch off.

use api::system::PowerAction;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Wrap};

use crate::console::state::State;

pub(super) fn draw(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let armed = match state.power_armed {
        None if state.force_offered.is_some() => {
            "Refused for the reasons below. Press f to FORCE it, or any other key to cancel."
        }
        None if state.is_installer() => "Press r to restart or o to power off.",
        None => "Press r to restart, o to power off or b to roll back the last update.",
        Some(_) if state.rollback_armed => {
            "Press Enter to restart into the PREVIOUS VERSION. Switch screens to cancel."
        }
        Some(PowerAction::Reboot) => "Press Enter to RESTART this host. Switch screens to cancel.",
        Some(PowerAction::PowerOff) => {
            "Press Enter to POWER OFF this host. Switch screens to cancel."
        }
    };
    let system = state.system.as_ref();
    let vms = system.map_or(0, |system| system.vms.all);
    let lines = match state.is_installer() {
        true => vec![Line::from(armed)],
        false => vec![
            Line::from(format!("{vms} VMs are known to this host.")),
            Line::from("Running guests are shut down or suspended first."),
            Line::from("While this host is down, HA-protected VMs restart on other hosts."),
            Line::from(""),
            Line::from(armed),
        ],
    };
    let block = Block::bordered().title(" Power ");
    frame.render_widget(
        Paragraph::new(lines).block(block).wrap(Wrap { trim: true }),
        area,
    );
}

#[cfg(test)]
mod tests {
    use api::ids::HostId;
    use api::system::PowerAction::Reboot;
    use api::{ApiError, ErrorCode};

    use crate::console::action::Action;
    use crate::console::event::Event;
    use crate::console::keys::Key;
    use crate::console::screens::testing::rendered;
    use crate::console::state::{Screen, State};

    #[test]
    fn a_refusal_is_shown_whole_and_only_then_can_be_forced() {
        let (host, mut system) = (
            HostId::mint(),
            crate::console::screens::status::tests::system(),
        );
        system.host = Some(host);
        let mut state = State {
            screen: Screen::Power,
            system: Some(system),
            ..State::default()
        };
        assert_eq!(state.on_key(Key::Char('f')), None);
        let cause = "pool `fast` would become unavailable without this host; ".repeat(10);
        let refusal = ApiError::new(ErrorCode::UnsafeToStop, cause, "wait, or use --force");
        state.on(Event::Unsafe(
            Box::new(Action::Power(Reboot)),
            refusal.clone(),
        ));
        let screen = rendered(&state);
        assert!(
            screen.contains("--force") && screen.contains("Press f"),
            "{screen}"
        );
        assert_eq!(state.on_key(Key::Enter), None);
        assert_eq!(state.on_key(Key::Char('f')), None);
        state.on(Event::Unsafe(Box::new(Action::Power(Reboot)), refusal));
        assert_eq!(
            state.on_key(Key::Char('f')),
            Some(Action::PowerForce(host, Reboot))
        );
    }
}
