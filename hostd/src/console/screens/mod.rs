//! One file per screen: what it draws. Keys are handled in `state`.

pub mod host;
pub mod install;
pub mod join;
pub mod logs;
pub mod network;
pub mod power;
pub mod status;
pub mod vms;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, List, ListState, Paragraph, Wrap};

use super::state::{Screen, State};

/// The screens of an installed host, in the order of their digits.
pub(super) static TABS: [(&str, Screen); 9] = [
    ("Status", Screen::Status),
    ("VMs", Screen::Vms),
    ("Network", Screen::Network),
    ("Logs", Screen::Logs),
    ("Power", Screen::Power),
    ("Join", Screen::Join),
    ("NICs", Screen::Nics),
    ("Test", Screen::Test),
    ("Host", Screen::Host),
];

/// Draws everything.
pub fn draw(state: &State, frame: &mut Frame<'_>) {
    // The Power screen has room for a refusal that names a pool, its cause and the remedy.
    let message_rows = match (&state.screen, &state.message) {
        (Screen::Power, Some(_)) => 10,
        (_, None) if state.unreachable.is_none() => 0,
        _ => 2,
    };
    let has_tabs = state.system.is_some() && !state.is_installer();
    let [title, tabs, body, message, help] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(has_tabs.into()),
        Constraint::Min(3),
        Constraint::Length(message_rows),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(Paragraph::new(title_line(state)).style(reversed()), title);
    let labels = (1..).zip(&TABS).map(|(digit, (name, screen))| {
        let label = format!(" {digit} {name} ").cyan();
        match *screen == state.screen {
            true => label.reversed(),
            false => label,
        }
    });
    frame.render_widget(Line::from_iter(labels), tabs);
    draw_body(state, frame, body);
    let text = match &state.unreachable {
        Some(why) => format!("hostd is not responding: {why}"),
        None => state.message.clone().unwrap_or_default(),
    };
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), message);
    frame.render_widget(Paragraph::new(help_line(state)).style(reversed()), help);
}

fn draw_body(state: &State, frame: &mut Frame<'_>, area: Rect) {
    match &state.screen {
        Screen::Waiting => frame.render_widget(
            Paragraph::new("waiting for hostd …").block(Block::bordered()),
            area,
        ),
        Screen::InstallDisks => install::draw_disks(state, frame, area),
        Screen::InstallConfirm { disk, erase, typed } => {
            install::draw_confirm(state, disk, *erase, typed, frame, area);
        }
        Screen::InstallProgress => install::draw_progress(state, frame, area),
        Screen::Status => status::draw(state, frame, area),
        Screen::Vms => vms::draw(state, frame, area),
        Screen::Network => network::draw(state, frame, area),
        Screen::Logs => logs::draw(state, frame, area),
        Screen::Power => power::draw(state, frame, area),
        Screen::Join => join::draw(state, frame, area),
        Screen::Nics => network::diagnosis::draw_nics(state, frame, area),
        Screen::Test => network::diagnosis::draw_test(state, frame, area),
        Screen::Host => host::draw(state, frame, area),
    }
}

fn title_line(state: &State) -> Line<'static> {
    let mut title = " limiquantix".to_owned();
    if let Some(system) = &state.system {
        title += &format!(" {}", system.version);
        title.extend(system.hostname.iter().map(|name| format!(" · {name}")));
    }
    title.extend(crate::host::test_build_warning().map(|it| format!(" · {it}")));
    title.into()
}

fn help_line(state: &State) -> &'static str {
    match state.screen {
        Screen::Waiting | Screen::InstallProgress => "",
        Screen::InstallDisks => {
            " ↑↓ choose   Enter install onto this disk   n network   l log   r restart"
        }
        Screen::InstallConfirm { .. } => " type the disk's name, then Enter   Esc back",
        Screen::Network => {
            " Tab next field   Space DHCP/static   ? list NICs   Enter apply   Esc back"
        }
        Screen::Join => " Enter continue   c cancel request   Esc back",
        Screen::Vms => " ↑↓ choose   s start   o shut down",
        Screen::Power if state.is_installer() => " r restart   o power off   Esc back",
        Screen::Power => " r restart   o power off   b roll back   Esc back",
        Screen::Status => " 1-9 switch screens   ↑↓ scroll   Ctrl-L redraw",
        Screen::Logs => " ↑↓ PgUp PgDn scroll   / filter by text or level   Esc back",
        Screen::Nics => " ↑↓ choose   Enter use for management   Esc back",
        Screen::Test => " Enter test the gateway, DNS, time servers and other hosts   ↑↓ scroll",
        Screen::Host => " ↑↓ choose   Enter rename, change the layout or save   Esc back",
    }
}

/// Draws framed lines, scrolled by the selection.
fn page(title: &str, mut lines: Vec<Line<'_>>, state: &State, frame: &mut Frame<'_>, area: Rect) {
    let overflow = (lines.len() + 2).saturating_sub(area.height.max(2).into());
    state.overflow.set(overflow);
    lines.drain(..state.selected.min(overflow));
    let mut block = Block::bordered().title(title);
    if state.selected < overflow {
        block = block.title_bottom(" ↓ more ");
    }
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Draws a framed list that keeps the selected row visible.
fn list(title: &str, rows: Vec<String>, selected: usize, frame: &mut Frame<'_>, area: Rect) {
    let list = List::new(rows).block(Block::bordered().title(title));
    let mut position = ListState::default().with_selected(Some(selected));
    frame.render_stateful_widget(list.highlight_style(reversed()), area, &mut position);
}

/// Wraps untrusted text beside its label, for a framed `area`.
fn labelled(mut label: Span<'static>, text: &str, area: Rect) -> Vec<Line<'static>> {
    let indent = Span::raw(" ".repeat(label.width()));
    let width = usize::from(area.width).saturating_sub(label.width() + 2);
    let text = text.replace(char::is_control, "·");
    let (mut rest, mut lines) = (text.as_str(), Vec::new());
    while let Some((limit, _)) = rest.char_indices().nth(width.max(1)) {
        let end = rest[..limit].rfind(' ').map_or(limit, |space| space + 1);
        lines.push(label + Span::raw(rest[..end].to_owned()));
        (label, rest) = (indent.clone(), &rest[end..]);
    }
    lines.push(label + Span::raw(rest.to_owned()));
    lines
}

pub(crate) fn reversed() -> Style {
    Style::default().add_modifier(Modifier::REVERSED)
}

/// A size an administrator reads: whole units, one decimal from 10 GiB down.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut tenths = u128::from(bytes) * 10;
    while tenths >= 10_240 && unit + 1 < UNITS.len() {
        tenths /= 1024;
        unit += 1;
    }
    if tenths < 100 && unit > 0 {
        format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
    } else {
        format!("{} {}", tenths / 10, UNITS[unit])
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    /// The screen as an 80×25 terminal shows it.
    pub(crate) fn rendered(state: &State) -> String {
        let mut terminal = Terminal::new(TestBackend::new(80, 25)).expect("a test backend");
        terminal.draw(|frame| draw(state, frame)).expect("drawn");
        let buffer = terminal.backend().buffer();
        let row = |y| (0..80).map(|x| buffer[(x, y)].symbol()).collect::<String>();
        (0..25)
            .map(|y| row(y).trim_end().to_owned() + "\n")
            .collect()
    }
}
