//! Derives the host's network conditions from its links and its management address.

use api::FaultCode;
use api::condition::Condition;
use api::host_network::Uplink;
use api::units::Millis;
use tokio::time::Instant;

use super::{Management, Phase};
use crate::netlink::Link;
use crate::switch::{BOND_PREFIX, is_uplink_port, named};

impl Management {
    /// The current problems. Links are checked every five seconds.
    pub fn conditions(&self) -> Vec<Condition> {
        let (state, uplinks, problem) = (self.state(), self.settings().uplinks, self.problem());
        let progress = self.progress.borrow();
        let (mut down, degraded) = link_problems(&progress.links, &uplinks, state.nic.as_deref());
        let (mut no_address, mut conflict) = (None, None);
        match state.phase {
            Phase::Searching if Instant::now() < self.links_due => {}
            Phase::Searching => down.push("no management NIC has a link".to_owned()),
            Phase::Asking if state.address.is_some() => {}
            Phase::Asking => no_address = Some("no DHCP server has answered".to_owned()),
            Phase::Failed(cause) => no_address = Some(cause),
            Phase::Up => conflict = progress.duplicate,
        }
        let conflict = conflict.map(|it| format!("another machine also uses the address {it}"));
        let cables = "check `lqx host network show`, the cables and the switch ports";
        let console = "check the cables, the switch ports and the console's NICs screen";
        let remedy = match problem == *self.route_problem.borrow() {
            true => "correct or remove the route with `lqx host routing`",
            false => cables,
        };
        let retries = "the host keeps retrying; you can set a static address on the console";
        let all = [
            (FaultCode::NoLink, Some(down.join("; ")), console),
            (FaultCode::UplinkDegraded, Some(degraded.join("; ")), cables),
            (FaultCode::NetworkSettings, problem, remedy),
            (FaultCode::NoManagementAddress, no_address, retries),
            (
                FaultCode::AddressConflict,
                conflict,
                "change one of the addresses",
            ),
        ];
        let conditions = all.into_iter().filter_map(|(code, cause, next)| {
            Some(Condition {
                code,
                cause: cause.filter(|it| !it.is_empty())?,
                since: Millis::now(),
                next: next.to_owned(),
                reason: None,
            })
        });
        conditions.collect()
    }
}

/// The NICs and bonds in use that have no link, and the bond members that carry no traffic.
fn link_problems(
    links: &[Link],
    uplinks: &[Uplink],
    management: Option<&str>,
) -> (Vec<String>, Vec<String>) {
    let (mut down, mut degraded) = (Vec::new(), Vec::new());
    for link in links.iter().filter(|it| !it.carrier) {
        let is_used = match crate::switch::controller(links, link) {
            Some(above) => is_uplink_port(link) && !above.name.starts_with(BOND_PREFIX),
            None => !link.bridge && management == Some(link.name.as_str()),
        };
        down.extend(is_used.then(|| format!("{} has no link", link.name)));
    }
    for uplink in uplinks {
        for nic in &uplink.nics {
            let problem = match named(links, nic) {
                None => "is missing",
                Some(it) if !it.carrier && uplink.nics.len() > 1 => "has no link",
                Some(it) if it.carrier && it.lacks_lacp => "is not in the switch's LACP group",
                Some(_) => continue,
            };
            degraded.push(format!("{nic} of uplink `{}` {problem}", uplink.name));
        }
    }
    (down, degraded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bond_names_each_member_that_carries_no_traffic() {
        let nic = |name: &str, carrier, lacks_lacp| Link {
            name: name.into(),
            carrier,
            lacks_lacp,
            ..Link::default()
        };
        let links = [
            nic("a", true, false),
            nic("b", false, true),
            nic("c", true, true),
            nic("spare", false, false),
        ];
        let uplink = Uplink {
            name: "lan".into(),
            nics: ["a", "b", "c", "d"].map(String::from).into(),
            ..Uplink::default()
        };
        let (down, degraded) = link_problems(&links, &[uplink], None);
        assert!(down.is_empty());
        let expected = [
            "b of uplink `lan` has no link",
            "c of uplink `lan` is not in the switch's LACP group",
            "d of uplink `lan` is missing",
        ];
        assert_eq!(degraded, expected);
    }
}
