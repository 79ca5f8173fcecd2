//! The log, with scrolling and a filter.

use api::system::LogLine;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Stylize as _;

use super::{labelled, page};
use crate::console::keys::Key;
use crate::console::state::State;
use crate::host::time::utc;

/// The part of the log that is shown.
#[derive(Debug, Default)]
pub struct LogView {
    filter: String,
    is_typing: bool,
    /// The sequence number of the last entry shown. `None` follows the log.
    end: Option<u64>,
}

/// The entries that pass the filter, newest first, and the index of the last one shown.
fn matching(state: &State) -> (Vec<&LogLine>, usize) {
    let LogView { filter, end, .. } = &state.log_view;
    let passes = |it: &&LogLine| it.level == *filter || it.message.to_lowercase().contains(filter);
    let entries: Vec<_> = state.logs.iter().rev().filter(passes).collect();
    let at = entries.partition_point(|it| end.is_some_and(|end| it.seq > end));
    (entries, at)
}

pub(in crate::console) fn on_key(state: &mut State, key: Key) {
    let (entries, at) = matching(state);
    let at = at.saturating_add_signed(-key.rows());
    let end = entries.iter().skip(1).take(at).next_back().map(|it| it.seq);
    let view = &mut state.log_view;
    view.end = end;
    match (view.is_typing, key) {
        (true, Key::Char(c)) => view.filter.extend(c.to_lowercase()),
        (true, Key::Erase) => drop(view.filter.pop()),
        (true, _) => view.is_typing = false,
        (false, Key::Char('/')) => {
            (view.filter, view.is_typing, view.end) = ("".into(), true, None)
        }
        (false, _) => state.switch(key),
    }
}

pub(super) fn draw(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let ((entries, at), mut lines) = (matching(state), Vec::new());
    let rows = usize::from(area.height.saturating_sub(2));
    for entry in entries.iter().skip(at).take(rows).rev() {
        let time = utc(entry.at).replace('T', " ");
        let label = format!("{} {:<5} ", &time["YYYY-".len()..], entry.level);
        let label = match entry.level.as_str() {
            "error" => label.light_red(),
            "warn" => label.yellow(),
            _ => label.cyan(),
        };
        lines.extend(labelled(label, &entry.message, area));
    }
    lines.drain(..lines.len().saturating_sub(rows));
    let cursor = if state.log_view.is_typing { "_" } else { "" };
    let filter = &state.log_view.filter;
    let title = format!(" Log (UTC) ─ {at} newer ─ filter: {filter}{cursor} ");
    page(&title, lines, state, frame, area);
}
