//! The host's name, the keyboard layout, and the USB sticks for a support bundle.

use ratatui::Frame;
use ratatui::layout::Rect;

use super::{list, size};
use crate::console::action::Action;
use crate::console::keys::Key;
use crate::console::state::State;

pub(in crate::console) fn on_key(state: &mut State, key: Key) -> Option<Action> {
    match (state.selected, key) {
        (0, Key::Char('1'..='9')) if state.new_name.is_empty() => state.switch(key),
        (0, Key::Char(c)) => state.new_name.push(c),
        (0, Key::Erase) => drop(state.new_name.pop()),
        (0, Key::Enter) => match state.new_name.parse::<api::names::Name>() {
            Ok(name) => return Some(Action::Rename(state.system.as_ref()?.host?, name)),
            Err(error) => state.message = Some(error.to_string()),
        },
        (1, Key::Enter) => return Some(Action::NextLayout),
        (row, Key::Enter) => return state.sticks.get(row - 2).cloned().map(Action::SaveBundle),
        _ => state.navigate(key, 2 + state.sticks.len()),
    }
    None
}

pub(super) fn draw(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let mut rows = vec![
        format!("New host name    {}_", state.new_name),
        format!("Keyboard layout  {}", state.layout),
    ];
    for stick in &state.sticks {
        let (name, model, size) = (&stick.name, &stick.model, size(stick.len));
        rows.push(format!("Support bundle   save to {name}: {model}, {size}"));
    }
    if state.sticks.is_empty() {
        rows.push("Support bundle   insert a USB stick with a FAT32 file system".to_owned());
    }
    list(" Host ", rows, state.selected, frame, area);
}
