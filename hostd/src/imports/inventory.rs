//! Maps a source VM's advanced settings, folder, tags, custom attributes and rules to ours.

use api::appliances::SourceDetails;
use api::failover::RestartPriority;
use api::names::{NAME_LEN_MAX, Name};
use api::vms::TAGS_MAX;
use hostd_state::jobs::imports::Inspection;
use hostd_vsphere::{Rule, VmSettings};

use crate::storage::vmx::Settings;

/// Fills in the identity and the rules, and reports the settings that an import changes.
pub(super) fn add_settings(
    source: &VmSettings,
    details: &mut SourceDetails,
    found: &mut Inspection,
) {
    let mut settings = Settings::default();
    for (key, value) in &source.settings {
        settings.set(key, &value.0);
    }
    settings.set("tools.running", &details.has_tools.to_string());
    let (review, identity) = (settings.review(), settings.details());
    found.changed.extend(review.changed);
    found.blocking = review.blocking;
    found.port_groups.clone_from(&source.port_groups);
    details.disk_uuids |= identity.disk_uuids;
    details.old_smbios = identity.old_smbios;
    (details.has_tools, details.guestinfo) = (identity.has_tools, identity.guestinfo);
    (details.serial, details.asset_tag) = (identity.serial, identity.asset_tag);
    details.restart_priority = match source.restart_priority.as_str() {
        "highest" | "high" => RestartPriority::High,
        "lowest" | "low" => RestartPriority::Low,
        _ => RestartPriority::Normal,
    };
    for rule in &source.rules {
        let (group, name) = match rule {
            Rule::Apart(name) => (Some(&mut details.affinity.apart), name),
            Rule::Together(name) => (Some(&mut details.affinity.together), name),
            Rule::Other(name) => (None, name),
        };
        match (group, valid_form(name, |it| it.parse().ok())) {
            (Some(group @ None), Some(name)) => *group = Some(name),
            _ => found.changed.push(format!(
                "rule `{name}` is not imported, so the VM may run on other hosts or start in \
                 another order; a VM can have one affinity group and one anti-affinity group"
            )),
        }
    }
}

/// The VM's tags: `folder:A/B`, `category:tag` and `attribute=value`. Reports those that had to be
/// changed or left out.
pub(super) fn tags(
    folder: &[String],
    tags: &[(String, String)],
    attributes: &[(String, String)],
    changed: &mut Vec<String>,
) -> Vec<String> {
    let folder = (!folder.is_empty()).then(|| format!("folder:{}", folder.join("/")));
    let tags = tags
        .iter()
        .map(|(category, name)| format!("{category}:{name}"));
    let attributes = attributes
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let mut all: Vec<Name> = Vec::new();
    for text in folder.into_iter().chain(tags).chain(attributes) {
        let tag = valid_form(&text, |it| Name::tag(it).ok());
        let Some(tag) = tag.filter(|tag| all.len() < TAGS_MAX && !all.contains(tag)) else {
            changed.push(format!(
                "`{text}` is not imported: a VM can have {TAGS_MAX} tags, which must be distinct"
            ));
            continue;
        };
        if tag.as_str() != text {
            changed.push(format!("`{text}` becomes the tag `{tag}`"));
        }
        all.push(tag);
    }
    all.iter().map(Name::to_string).collect()
}

/// The text, or else its start with `-` in place of the characters that `parse` refuses.
fn valid_form(text: &str, parse: fn(&str) -> Option<Name>) -> Option<Name> {
    let allowed = |c: char| parse(&format!("a{c}a")).map_or('-', |_| c);
    let start: String = text.chars().take(NAME_LEN_MAX).map(allowed).collect();
    parse(&start).or_else(|| parse(start.trim_matches(|c: char| !c.is_alphanumeric())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_that_change_or_do_not_fit_are_reported() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let folder = ["Shop".to_owned(), "R&D".to_owned()];
        let mut own = vec![pair("Backup", "Daily"), pair("backup", "daily")];
        let attributes = [
            pair("Owner", "ops@example.org"),
            pair("Job", &"x, ".repeat(40)),
        ];
        let mut changed = Vec::new();
        let all = tags(&folder, &own, &attributes, &mut changed);
        assert_eq!(
            all[..3],
            ["folder:Shop/R-D", "Backup:Daily", "Owner=ops@example.org"]
        );
        assert!(all[3].starts_with("Job=x- x") && all.len() == 4 && changed.len() == 3);

        own = (0..TAGS_MAX).map(|it| pair("n", &it.to_string())).collect();
        changed.clear();
        assert_eq!(
            tags(&[], &own, &attributes[..1], &mut changed).len(),
            TAGS_MAX
        );
        assert!(changed[0].starts_with("`Owner=ops@example.org` is not imported"));
    }

    #[test]
    fn the_first_rule_of_each_kind_becomes_a_group_and_the_others_are_listed() {
        let source = VmSettings {
            rules: vec![
                Rule::Apart("DCs!".into()),
                Rule::Apart("second".into()),
                Rule::Other("licensed hosts".into()),
            ],
            restart_priority: "highest".into(),
            ..VmSettings::default()
        };
        let (mut details, mut found) = (SourceDetails::default(), Inspection::default());
        add_settings(&source, &mut details, &mut found);
        assert_eq!(details.affinity.apart, "DCs".parse().ok());
        assert_eq!(details.restart_priority, RestartPriority::High);
        assert_eq!(found.changed.len(), 2, "{:?}", found.changed);
    }
}
