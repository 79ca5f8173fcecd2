//! `lqx security-group`.

use api::client::Client;
use api::names::{Name, Ref};
use api::security_groups::{RuleDirection, RuleProtocol, SecurityGroupSpec, SecurityRule};
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, word};

const RULE_HELP: &str = "Rule syntax:
  ingress|egress[,tcp|udp|icmp|any][,ports=N[-M],...][,cidr=PREFIX|,group=GROUP]

Examples:
  lqx security-group create web --rule ingress,tcp,ports=80,443 --rule ingress,icmp
  lqx security-group create db --rule ingress,tcp,ports=5432,group=web
  lqx security-group set web --add-rule ingress,tcp,ports=22,cidr=10.0.0.0/8 --remove-rule 2";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List security groups
    List,
    /// Show a security group's rules and VMs
    Show {
        /// Group name or ID
        group: Ref,
    },
    /// Create a security group
    #[command(after_help = RULE_HELP)]
    Create {
        /// Name of the new group
        name: Name,
        /// Traffic to allow (repeatable); without an egress rule, all egress is allowed
        #[arg(long, value_parser = parse_rule)]
        rule: Vec<SecurityRule>,
        /// Do not add the rule that allows all egress
        #[arg(long)]
        no_default_egress: bool,
    },
    /// Rename a security group or change its rules atomically
    #[command(after_help = RULE_HELP)]
    Set {
        /// Group name or ID
        group: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        /// Replace all rules, including egress rules (repeatable)
        #[arg(long, value_parser = parse_rule, conflicts_with_all = ["add_rule", "remove_rule"])]
        rule: Vec<SecurityRule>,
        /// Add a rule (repeatable)
        #[arg(long, value_name = "RULE", value_parser = parse_rule)]
        add_rule: Vec<SecurityRule>,
        /// Remove the rule that `show` lists with this number (repeatable)
        #[arg(long, value_name = "NUMBER")]
        remove_rule: Vec<usize>,
    },
    /// Delete an unused security group
    Delete {
        /// Group name or ID
        group: Ref,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let groups = client.security_group_list().await?.items;
            let names = Names::load(client, output, &[Kind::Project]).await?;
            output.list(&groups, &["name", "rules", "vms"], |group| {
                vec![
                    names.qualified(group.project, &group.name),
                    group.rules.len().to_string(),
                    group.vms.len().to_string(),
                ]
            })
        }
        Command::Show { group } => {
            let group = client.security_group_get(&group).await?;
            let names = Names::load(client, output, &[Kind::Vm, Kind::SecurityGroup]).await?;
            let mut details = Details::of(&group.name, group.id);
            for (number, rule) in (1..).zip(&group.rules) {
                details.add(&format!("Rule {number}"), describe(rule, &names));
            }
            details.joined("VMs", group.vms.iter().map(|vm| names.of(vm.0)));
            output.object(&group, details)
        }
        Command::Create {
            name,
            rule: mut rules,
            no_default_egress,
        } => {
            if !no_default_egress
                && rules
                    .iter()
                    .all(|rule| rule.direction != RuleDirection::Egress)
            {
                rules.push(allow_all(RuleDirection::Egress));
            }
            let spec = SecurityGroupSpec {
                name,
                rules,
                revision: None,
            };
            let group = client.security_group_create(&spec).await?;
            output.object(&group, format!("security group {} created", group.name))
        }
        Command::Set {
            group,
            name,
            rule: mut rules,
            add_rule,
            remove_rule,
        } => {
            let old = client.security_group_get(&group).await?;
            if let Some(number) = remove_rule
                .iter()
                .find(|number| !(1..=old.rules.len()).contains(number))
            {
                return Err(Failure::Usage(format!(
                    "security group {group} has no rule {number}"
                )));
            }
            if rules.is_empty() {
                let kept = (1..)
                    .zip(old.rules)
                    .filter(|(number, _)| !remove_rule.contains(number));
                rules = kept.map(|(_, rule)| rule).chain(add_rule).collect();
            }
            let spec = SecurityGroupSpec {
                name: name.unwrap_or(old.name),
                rules,
                revision: Some(old.revision),
            };
            let group = client.security_group_update(&group, &spec).await?;
            output.object(&group, format!("security group {} updated", group.name))
        }
        Command::Delete { group } => {
            client.security_group_delete(&group).await?;
            output.object(
                &json!({ "group": group }),
                format!("security group {group} deleted"),
            )
        }
    }
}

fn allow_all(direction: RuleDirection) -> SecurityRule {
    SecurityRule {
        direction,
        protocol: RuleProtocol::Any,
        ports: None,
        cidr: None,
        group: None,
    }
}

fn parse_rule(text: &str) -> Result<SecurityRule, String> {
    let mut words = text.split(',').map(str::trim).peekable();
    let mut rule = allow_all(match words.next() {
        Some("ingress") => RuleDirection::Ingress,
        Some("egress") => RuleDirection::Egress,
        _ => return Err("a rule starts with `ingress` or `egress`".to_owned()),
    });
    if let Some(protocol) = words.next_if(|word| !word.contains('=')) {
        rule.protocol = serde_json::from_value(json!(protocol.to_ascii_lowercase()))
            .map_err(|error| error.to_string())?;
    }
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some(("ports" | "port", first)) if rule.ports.is_none() => {
                let mut ports = first.to_owned();
                while let Some(more) =
                    words.next_if(|word| word.starts_with(|c: char| c.is_ascii_digit()))
                {
                    ports = format!("{ports},{more}");
                }
                rule.ports = Some(ports);
            }
            Some(("cidr", cidr)) if rule.cidr.is_none() => rule.cidr = Some(cidr.to_owned()),
            Some(("group", group)) if rule.group.is_none() => {
                rule.group = Some(group.parse::<Ref>().map_err(|error| error.to_string())?);
            }
            _ => return Err(format!("unknown or repeated option `{word}`")),
        }
    }
    Ok(rule)
}

fn describe(rule: &SecurityRule, names: &Names) -> String {
    let mut words = vec![word(&rule.direction), word(&rule.protocol)];
    words.extend(rule.ports.iter().map(|ports| format!("ports={ports}")));
    words.extend(rule.cidr.iter().map(|cidr| format!("cidr={cidr}")));
    words.extend(
        rule.group
            .iter()
            .map(|group| format!("group={}", names.of_ref(group))),
    );
    words.join(",")
}
