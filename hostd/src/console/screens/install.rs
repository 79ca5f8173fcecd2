//! Pick a disk, confirm, watch.

use api::FaultCode;
use api::hosts::DiskInfo;
use api::install::InstallPhase;
use api::units::Millis;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize as _;
use ratatui::text::Line;
use ratatui::widgets::{Block, Gauge, Paragraph, Row, Table, TableState, Wrap};

use super::{labelled, reversed, size};
use crate::console::state::State;
use crate::host::firmware_raid;
use crate::host::time::utc;

/// What the kernel leaves of 2 GiB.
const MEMORY_MIB_MIN: u64 = 1800;

/// Summarizes the machine and its problems. Returns the remaining area.
fn draw_checks(state: &State, frame: &mut Frame<'_>, area: Rect) -> Rect {
    let (Some(system), Some(install)) = (&state.system, &state.install) else {
        return area;
    };
    let yes = |is_met| if is_met { "yes" } else { "NO" };
    let kvm = yes(system
        .conditions
        .iter()
        .all(|it| it.code != FaultCode::NoVirtualization));
    let (uefi, secure, tpm) = (yes(install.uefi), yes(system.secure_boot), yes(system.tpm));
    let (memory, now) = (system.memory_total, utc(Millis::now()).replace('T', " "));
    let address = state.network.address.as_deref().unwrap_or("none");
    let mut lines = vec![
        format!("UEFI {uefi}   Secure Boot {secure}   Virtualization {kvm}   TPM 2.0 {tpm}").into(),
        format!("Memory {memory}   Clock {now:.16} UTC   Address {address}").into(),
    ];
    let mut warn = |text: &str| lines.extend(labelled("Warning: ".light_red(), text, area));
    if !install.uefi {
        warn("installing needs UEFI; turn off legacy BIOS mode (CSM)");
    }
    if memory.0 < MEMORY_MIB_MIN {
        warn("a host needs at least 2 GiB of memory");
    }
    for problem in &system.conditions {
        warn(&format!("{}; {}", problem.cause, problem.next));
    }
    let height = (lines.len() as u16 + 2).min(area.height.saturating_sub(9));
    let [top, rest] =
        Layout::vertical([Constraint::Length(height), Constraint::Min(0)]).areas(area);
    let mut block = Block::bordered().title(" This machine ");
    if install.awaits_seed {
        block = block.title_bottom(" Waiting for a seed until a key is pressed ");
    }
    frame.render_widget(Paragraph::new(lines).block(block), top);
    rest
}

pub(super) fn draw_disks(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let area = draw_checks(state, frame, area);
    let block = Block::bordered().title(" Install: choose the disk ");
    let disks = state
        .install
        .as_ref()
        .map_or(&[][..], |install| &install.disks);
    if disks.is_empty() {
        let text =
            "No disk was found. Attach one of 4 GiB or more; this list updates automatically.";
        frame.render_widget(
            Paragraph::new(text).block(block).wrap(Wrap { trim: true }),
            area,
        );
        return;
    }
    let rows = disks.iter().map(|disk| {
        Row::new([
            disk.name.clone(),
            size(disk.size_bytes),
            disk.serial.clone(),
            disk.content.clone(),
        ])
    });
    let widths = [
        Constraint::Length(10),
        Constraint::Length(9),
        // As long as serial numbers are in practice: a person tells disks apart by them.
        Constraint::Length(20),
        Constraint::Min(20),
    ];
    let head = Row::new(["disk", "size", "serial", "contents"]);
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let [table, chosen] =
        Layout::vertical([Constraint::Min(2), Constraint::Length(4)]).areas(inner);
    let list = Table::new(rows, widths).header(head);
    let mut position = TableState::default().with_selected(state.selected);
    frame.render_stateful_widget(list.row_highlight_style(reversed()), table, &mut position);
    if let Some(disk) = disks.get(state.selected) {
        let mut about = format!("{}  {}: {}", disk.name, label(disk), disk.content);
        if state.is_firmware_raid(&disk.name) {
            about += &format!(". To use this disk, {}.", firmware_raid::REMEDY);
        }
        frame.render_widget(Paragraph::new(about).wrap(Wrap { trim: true }), chosen);
    }
}

fn label(disk: &DiskInfo) -> String {
    [disk.model.as_str(), disk.serial.as_str()]
        .join(" ")
        .trim()
        .to_owned()
}

pub(super) fn draw_confirm(
    state: &State,
    disk: &str,
    erase: bool,
    typed: &str,
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let found = state
        .install
        .as_ref()
        .and_then(|install| install.disks.iter().find(|d| d.name == disk));
    let about = found.map_or(String::new(), |d| {
        format!("{}  {}  {}", d.name, size(d.size_bytes), label(d))
    });
    let content = found.map_or(String::new(), |d| d.content.clone());
    let mut warning = if erase {
        format!("This disk is NOT blank: {content}. Everything on it will be ERASED.")
    } else {
        "This disk is blank.".to_owned()
    };
    if found.is_some_and(|d| d.removable || d.name.starts_with("mmcblk")) {
        warning += " USB sticks and memory cards wear out quickly as a system disk.";
    }
    let has_tpm = state.system.as_ref().is_some_and(|system| system.tpm);
    let encryption = match (has_tpm, state.plain_data) {
        (false, _) => "VM data will NOT be encrypted: this machine has no TPM 2.0.",
        (true, true) => "VM data will NOT be encrypted. Tab turns encryption on.",
        (true, false) => "VM data will be encrypted, also on pool disks. Tab turns this off.",
    };
    let lines = vec![
        Line::from(about),
        Line::from(""),
        Line::from(warning),
        Line::from(""),
        Line::from(encryption),
        Line::from(""),
        Line::from(format!(
            "Type {disk} and press Enter to install onto it: {typed}_"
        )),
    ];
    let block = Block::bordered().title(" Install: confirm ");
    frame.render_widget(
        Paragraph::new(lines).block(block).wrap(Wrap { trim: true }),
        area,
    );
}

pub(super) fn draw_progress(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let block = Block::bordered().title(" Installing ");
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let [text, bar] =
        Layout::vertical([Constraint::Length(10), Constraint::Length(3)]).areas(inner);
    let (percent, sentence) = match state.install.as_ref().map(|install| &install.phase) {
        Some(InstallPhase::Running {
            step,
            progress,
            detail,
        }) => (progress.0, format!("{step:?}: {detail}")),
        Some(InstallPhase::Done) => (100, "Installed. Restarting from disk.".to_owned()),
        Some(InstallPhase::Waiting | InstallPhase::Failed { .. }) | None => {
            (0, "starting …".to_owned())
        }
    };
    frame.render_widget(Paragraph::new(sentence).wrap(Wrap { trim: true }), text);
    frame.render_widget(
        Gauge::default()
            .percent(u16::from(percent.min(100)))
            .block(Block::bordered()),
        bar,
    );
}

#[cfg(test)]
mod tests {
    use super::super::testing::rendered;
    use super::*;
    use crate::console::event::Event;
    use crate::console::state::Screen;
    use api::install::InstallStatus;

    #[test]
    fn the_first_screen_checks_the_machine_scrolls_and_leads_to_other_screens() {
        use crate::console::action::Action;
        use crate::console::keys::Key;
        let mut system = super::super::status::tests::system();
        system.mode = api::system::Mode::Install;
        system.memory_total = api::units::Mib(900);
        system.conditions = vec![api::condition::Condition {
            code: FaultCode::NoVirtualization,
            cause: "no VT-x".into(),
            since: Millis(0),
            next: "enable it".into(),
            reason: None,
        }];
        let disk = |number| DiskInfo {
            name: format!("nvme{number}n1"),
            ..DiskInfo::default()
        };
        let mut state = State::default();
        state.on(Event::System(Box::new(system)));
        state.on(Event::Install(InstallStatus {
            version: "0.1.0".into(),
            disks: (0..25).map(disk).collect(),
            phase: InstallPhase::Waiting,
            uefi: false,
            awaits_seed: true,
            firmware_raid_disks: Vec::new(),
        }));
        for _ in 0..24 {
            assert_eq!(state.on_key(Key::Down), Some(Action::SeedCancel));
        }
        let text = rendered(&state);
        for expected in [
            "legacy BIOS",
            "Virtualization NO",
            "no VT-x; enable it",
            "2 GiB",
            "nvme24n1   0 B",
        ] {
            assert!(text.contains(expected), "no `{expected}` in\n{text}");
        }
        for (key, screen) in [
            ('l', Screen::Logs),
            ('n', Screen::Network),
            ('r', Screen::Power),
        ] {
            state.on_key(Key::Char(key));
            assert_eq!(state.screen, screen);
            state.on_key(Key::Back);
            assert_eq!(state.screen, Screen::InstallDisks);
        }
    }

    #[test]
    fn a_firmware_raid_member_is_explained_and_cannot_be_chosen() {
        let mut state = State {
            screen: Screen::InstallDisks,
            ..State::default()
        };
        state.on(Event::Install(InstallStatus {
            version: "0.1.0".into(),
            disks: vec![DiskInfo {
                name: "sda".into(),
                content: "firmware RAID member (SNIA DDF)".into(),
                ..DiskInfo::default()
            }],
            firmware_raid_disks: vec!["sda".into()],
            phase: InstallPhase::Waiting,
            uefi: true,
            awaits_seed: false,
        }));
        state.on_key(crate::console::keys::Key::Enter);
        assert_eq!(state.screen, Screen::InstallDisks);
        let text = rendered(&state);
        assert!(text.contains("wipefs"), "{text}");
        assert!(text.contains("Firmware RAID is not supported"), "{text}");
    }

    #[test]
    fn a_disk_with_data_is_shown_with_what_is_on_it_and_a_warning() {
        let mut state = State {
            screen: Screen::InstallDisks,
            ..State::default()
        };
        let disk = DiskInfo {
            name: "nvme0n1".into(),
            size_bytes: 500 << 30,
            model: "Samsung SSD 980 PRO 1TB".into(),
            serial: "S5GXNX0R123456".into(),
            content: "ext4 file system".into(),
            ..DiskInfo::default()
        };
        let phase = InstallPhase::Waiting;
        state.on(Event::Install(InstallStatus {
            version: "0.1.0".into(),
            disks: vec![disk],
            phase,
            uefi: true,
            awaits_seed: false,
            firmware_raid_disks: Vec::new(),
        }));
        let text = rendered(&state);
        assert!(
            text.contains("nvme0n1    500 GiB   S5GXNX0R123456       ext4 file system"),
            "{text}"
        );
        assert!(
            text.contains("nvme0n1  Samsung SSD 980 PRO 1TB S5GXNX0R123456: ext4 file system"),
            "{text}"
        );
        state.screen = Screen::InstallConfirm {
            disk: "nvme0n1".into(),
            erase: true,
            typed: "nv".into(),
        };
        let text = rendered(&state);
        assert!(
            text.contains("NOT blank: ext4 file system. Everything on it will be ERASED"),
            "{text}"
        );
        assert!(text.contains("install onto it: nv_"), "{text}");
    }
}
