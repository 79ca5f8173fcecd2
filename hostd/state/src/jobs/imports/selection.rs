//! Which of a source's VMs a plan takes, and which name and project each gets.

use std::collections::BTreeSet;

use api::ids::ProjectId;
use api::import_plans::{ImportMappings, ImportSelection};
use api::import_sources::ImportSourceVm;
use api::names::{NAME_LEN_MAX, Name};

use super::limits::quoted;
use crate::records::{Order, Refused, State};

/// Leaves room for the suffix of the volumes' names.
const DERIVED_NAME_MAX: usize = NAME_LEN_MAX - "-disk15".len();
/// vSphere allows 80 characters. The limit bounds the time that a pattern takes.
const MATCHED_CHARACTERS_MAX: usize = 256;

/// The selected VMs: those named in `vms` in that order, then the others by folder and name.
pub(super) fn select<'v>(
    selection: &ImportSelection,
    listed: &'v [ImportSourceVm],
    warnings: &mut Vec<String>,
) -> Result<Vec<&'v ImportSourceVm>, Refused> {
    let mut selected = Vec::new();
    for text in &selection.vms {
        let by_id = listed.iter().find(|vm| vm.id == *text);
        let by_name = || listed.iter().filter(|vm| vm.name == *text).collect();
        let found: Vec<&ImportSourceVm> = by_id.map_or_else(by_name, |vm| vec![vm]);
        match found[..] {
            [vm] => selected.push(vm),
            [] => {
                return Err(Refused::invalid(
                    format!("the source has no VM {}", quoted(text)),
                    "check the name, including its case, and the user's privileges",
                ));
            }
            [one, other, ..] => {
                let (one, other) = (quoted(&one.id), quoted(&other.id));
                return Err(Refused::invalid(
                    format!("the source has several VMs named {}", quoted(text)),
                    format!("select one by its ID, such as {one} or {other}"),
                ));
            }
        }
    }
    let named = selected.len();
    let mut is_taken = vec![false; listed.len()];
    let mut take = |kind: &str, text: &str, is_match: &dyn Fn(&ImportSourceVm) -> bool| {
        let mut is_unused = true;
        for (vm, is_taken) in listed.iter().zip(&mut is_taken) {
            if !vm.template && is_match(vm) {
                (*is_taken, is_unused) = (true, false);
            }
        }
        if is_unused {
            warnings.push(format!("the {kind} {} selects no VM", quoted(text)));
        }
    };
    for folder in &selection.folders {
        take("folder", folder, &|vm| depth(folder, &vm.folder).is_some());
    }
    for pattern in &selection.patterns {
        take("pattern", pattern, &|vm| matches(pattern, &vm.name));
    }
    let taken = listed.iter().zip(is_taken);
    selected.extend(taken.filter_map(|(vm, is_taken)| is_taken.then_some(vm)));
    selected[named..].order_by_key(|&vm| (&vm.folder, &vm.name, &vm.id));

    let mut seen = BTreeSet::new();
    selected.retain(|&vm| {
        let excludes = |text: &String| *text == vm.id || matches(text, &vm.name);
        !selection.exclude.iter().any(excludes) && seen.insert(&vm.id)
    });
    Ok(selected)
}

/// The depth in `path` of the innermost folder that `folder` names.
pub(super) fn depth(folder: &str, path: &str) -> Option<usize> {
    let [wanted, path] = [folder, path].map(|text| {
        let names = text.split('/').filter(|name| !name.is_empty());
        names.collect::<Vec<&str>>()
    });
    if folder.starts_with('/') {
        return path.starts_with(&wanted).then_some(wanted.len());
    }
    (1..=path.len()).rfind(|end| path[..*end].ends_with(&wanted))
}

/// Whether a name matches a pattern with `*` and `?`, ignoring case.
fn matches(pattern: &str, name: &str) -> bool {
    let [pattern, name] = [pattern, name].map(|text| {
        let lower = text.chars().flat_map(char::to_lowercase);
        lower.take(MATCHED_CHARACTERS_MAX).collect::<Vec<char>>()
    });
    let (mut in_pattern, mut in_name) = (0, 0);
    // After a mismatch, the last `*` takes one more character.
    let mut star = None;
    while in_name < name.len() {
        match (pattern.get(in_pattern), star) {
            (Some('*'), _) => {
                in_pattern += 1;
                star = Some((in_pattern, in_name));
            }
            (Some(c), _) if *c == '?' || *c == name[in_name] => {
                (in_pattern, in_name) = (in_pattern + 1, in_name + 1);
            }
            (_, Some((after_star, taken))) => {
                (in_pattern, in_name) = (after_star, taken + 1);
                star = Some((in_pattern, in_name));
            }
            (_, None) => return false,
        }
    }
    pattern[in_pattern..].iter().all(|c| *c == '*')
}

/// The name for our VM: the mapped one, or the source's as far as it is valid.
pub(super) fn name(mappings: &ImportMappings, vm: &ImportSourceVm) -> Name {
    let mapped = mappings.names.get(&vm.id);
    if let Some(name) = mapped.or_else(|| mappings.names.get(&vm.name)) {
        return name.clone();
    }
    let is_allowed = |c: char| format!("a{c}a").parse::<Name>().is_ok();
    let characters = vm.name.chars().take(DERIVED_NAME_MAX);
    let text: String = characters
        .map(|c| if is_allowed(c) { c } else { '-' })
        .collect();
    let trimmed = text.trim_matches(|c: char| !c.is_alphanumeric());
    // The third form is for a name that is a UUID.
    let forms: [&str; 4] = [&text, trimmed, &format!("vm-{trimmed}"), "imported-vm"];
    let valid = forms.into_iter().find_map(|form| form.parse().ok());
    valid.expect("the last form is a valid name")
}

/// The project for our VM.
pub(super) fn project(
    state: &State,
    mappings: &ImportMappings,
    vm: &ImportSourceVm,
) -> Result<ProjectId, Refused> {
    let folders = mappings.folders.iter();
    let folders = folders.filter_map(|(folder, project)| {
        Some(((depth(folder, &vm.folder)?, folder.len()), project))
    });
    let innermost = folders.max_by_key(|(rank, _)| *rank);
    let Some(reference) = innermost.map(|it| it.1).or(mappings.project.as_ref()) else {
        return Ok(ProjectId::DEFAULT);
    };
    let project = state.project_ref(reference).map(|project| project.id);
    project.ok_or_else(|| Refused::not_found("project", reference))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn patterns_match_whole_names_ignoring_case() {
        for pattern in ["*", "WEB-*", "w?b-0?", "*-*1", "web-01**", "*b*0*"] {
            assert!(matches(pattern, "Web-01"), "{pattern}");
        }
        for pattern in ["web", "?web-01", "*2", "web-01?", "eb*"] {
            assert!(!matches(pattern, "Web-01"), "{pattern}");
        }
    }

    #[test]
    fn a_folder_is_named_by_its_path_or_its_last_components() {
        let folders = ["/", "/DC/vm/Prod/", "Prod", "Prod/Web", "/Prod", "Pro"];
        let depths = folders.map(|folder| depth(folder, "/DC/vm/Prod/Web"));
        assert_eq!(depths, [Some(0), Some(3), Some(3), Some(4), None, None]);
    }

    #[test]
    fn every_source_name_gives_a_valid_name() {
        let uuid = "0190a0b2-0000-7000-8000-000000000000";
        let cases: [(&str, &str); 5] = [
            ("Büro PC (old)", "Büro PC (old)"),
            ("_db/01\u{1b}!", "db-01"),
            ("###", "imported-vm"),
            (uuid, &format!("vm-{uuid}")),
            (&"a".repeat(80), &"a".repeat(56)),
        ];
        for (text, expected) in cases {
            let vm = ImportSourceVm {
                name: text.to_owned(),
                ..ImportSourceVm::default()
            };
            assert_eq!(name(&ImportMappings::default(), &vm).as_str(), expected);
        }
    }
}
