//! Security groups: validation of rules and of the references between groups.

use api::ids::{SecurityGroupId, VmId};
use api::names::{Name, Ref};
use api::security_groups::{RuleProtocol, SecurityGroup, SecurityGroupSpec, SecurityRule};

use crate::records::networks::GroupRecord;
use crate::records::{Outcome, Refused, State};
use crate::rules::networks::{check_count, parse_prefix};
use crate::transitions::Step;

const NOUN: &str = "security group";
/// Maximum number of rules in a group.
pub const RULES_MAX: usize = 500;

impl State {
    /// A security group as the API shows it.
    pub fn security_group_view(&self, group: &GroupRecord) -> SecurityGroup {
        SecurityGroup {
            id: group.id,
            name: group.name.clone(),
            project: self.sdn.groups.project(group.id.0),
            rules: group.rules.clone(),
            vms: members(self, group.id).map(|(id, _)| id).collect(),
            revision: group.revision,
        }
    }
}

fn members(state: &State, id: SecurityGroupId) -> impl Iterator<Item = (VmId, &Name)> {
    state
        .vms()
        .filter(move |vm| {
            let mut nics = vm.and_planned().flat_map(|it| &it.nics);
            nics.any(|nic| nic.security.groups.contains(&id))
        })
        .map(|vm| (vm.id, &vm.name))
}

/// Parses `22` or `8000-8080` into the first and the last port.
pub fn parse_ports(text: &str) -> Result<(u16, u16), Refused> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok((first, last)),
        _ => Err(Refused::invalid(
            format!("invalid port range `{}`", text.escape_debug()),
            "use a port from 1 to 65535, or an ascending range such as `8000-8080`",
        )),
    }
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: SecurityGroupId,
    spec: &SecurityGroupSpec,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.sdn.groups, NOUN, id.0, &spec.name)?;
    put(step, id, spec)
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: SecurityGroupId,
    spec: &SecurityGroupSpec,
) -> Result<Outcome, Refused> {
    let groups = &step.state.sdn.groups;
    let old = groups
        .get(id.0)
        .ok_or_else(|| Refused::not_found(NOUN, id))?;
    Refused::if_changed(NOUN, &old.name, spec.revision, old.revision)?;
    if groups.named(&spec.name).is_some_and(|other| other.id != id) {
        return Err(Refused::exists(NOUN, &spec.name));
    }
    put(step, id, spec)
}

fn put(
    step: &mut Step<'_>,
    id: SecurityGroupId,
    spec: &SecurityGroupSpec,
) -> Result<Outcome, Refused> {
    check_count("rules", spec.rules.len(), RULES_MAX)?;
    let groups = &mut step.state.sdn.groups;
    let find = |reference: &Ref| match reference {
        Ref::Name(name) if *name == spec.name => Some(id),
        _ => groups.find(reference).map(|group| group.id),
    };
    let mut rules = Vec::new();
    for (number, rule) in (1..).zip(&spec.rules) {
        let rule = normalize(rule, find).map_err(|refused| Refused {
            message: format!("rule {number}: {}", refused.message),
            ..refused
        })?;
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    groups.put(GroupRecord {
        id,
        name: spec.name.clone(),
        rules,
        revision: step.revision,
    });
    Ok(Outcome::object(id.0))
}

fn normalize(
    rule: &SecurityRule,
    find: impl Fn(&Ref) -> Option<SecurityGroupId>,
) -> Result<SecurityRule, Refused> {
    let mut rule = rule.clone();
    if rule.cidr.is_some() && rule.group.is_some() {
        return Err(Refused::invalid(
            "`cidr` and `group` are mutually exclusive",
            "use two rules",
        ));
    }
    if let Some(ports) = &mut rule.ports {
        if !matches!(rule.protocol, RuleProtocol::Tcp | RuleProtocol::Udp) {
            return Err(Refused::invalid(
                "only TCP and UDP have ports",
                "set the protocol to `tcp` or `udp`",
            ));
        }
        *ports = match parse_ports(ports)? {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
    }
    if let Some(cidr) = &mut rule.cidr {
        *cidr = parse_prefix(cidr)?.to_string();
    }
    if let Some(group) = &mut rule.group {
        *group = Ref::Id(
            find(group)
                .ok_or_else(|| Refused::not_found(NOUN, &group))?
                .0,
        );
    }
    Ok(rule)
}

pub(super) fn delete(step: &mut Step<'_>, id: SecurityGroupId) -> Result<Outcome, Refused> {
    let groups = &step.state.sdn.groups;
    let name = &groups
        .get(id.0)
        .ok_or_else(|| Refused::not_found(NOUN, id))?
        .name;
    if let Some((_, vm)) = members(step.state, id).next() {
        return Err(Refused::in_use(
            format!("{NOUN} `{name}` is used by VM `{vm}`"),
            "remove the group from the VM's NICs first",
        ));
    }
    let refers = |rule: &SecurityRule| rule.group == Some(Ref::Id(id.0));
    if let Some(other) = groups
        .iter()
        .find(|other| other.id != id && other.rules.iter().any(refers))
    {
        return Err(Refused::in_use(
            format!("{NOUN} `{name}` is used by a rule of `{}`", other.name),
            "remove that rule first",
        ));
    }
    step.state.not_in_template_nic(NOUN, name, id.0)?;
    step.state.sdn.groups.remove(id.0);
    Ok(Outcome::object(id.0))
}
