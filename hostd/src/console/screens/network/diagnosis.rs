//! The adapter list and the results of the network test.

use api::host_network::NicStatus;
use api::verification::VerificationResult;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Stylize as _;

use crate::console::screens::{labelled, list, page};
use crate::console::state::State;

pub(in crate::console) fn describe(nic: &NicStatus) -> String {
    let link = match (nic.carrier, nic.speed_mbps) {
        (false, _) => "NO LINK".to_owned(),
        (true, None) => "link up".to_owned(),
        (true, Some(speed)) => format!("link up, {} Gbit/s", f64::from(speed) / 1000.0),
    };
    format!("{:<15} {}  {link}", nic.name, nic.mac)
}

pub(in crate::console) fn draw_nics(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let row = |nic: &NicStatus| {
        let driver = nic.driver.as_deref().unwrap_or_default();
        let port = nic.switch_port.as_deref().unwrap_or("unknown (no LLDP)");
        format!("{}\n  {driver:<13} switch port {port}", describe(nic))
    };
    let rows = state.network.nics.iter().map(row).collect();
    list(" Network adapters ", rows, state.selected, frame, area);
}

pub(in crate::console) fn draw_test(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let mut lines = Vec::new();
    for check in &state.checks {
        let result = match check.result {
            VerificationResult::Passed => "passed  ".green(),
            _ => "FAILED  ".light_red(),
        };
        let name = check.peer.as_ref().map_or(&*check.check, |it| it.as_str());
        let server = check.object.as_deref().unwrap_or_default();
        let text = format!("{name:<12} {server:<16} {}", check.detail);
        lines.extend(labelled(result, &text, area));
    }
    page(" Network test ", lines, state, frame, area);
}
