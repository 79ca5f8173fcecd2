//! The layers of `hostd/state`: code uses only its own layer and those below it.

use std::collections::BTreeMap;

use super::{files, imports, paths, text};

const SRC: &str = "hostd/state/src";
/// Lowest first.
const LAYERS: [&str; 5] = ["records", "rules", "transitions", "jobs", "apply"];

/// The layer of a file or module path.
fn layer(path: &str) -> Option<usize> {
    let first = path.split([':', '/']).next()?;
    LAYERS.iter().position(|it| *it == first)
}

/// A path must name its layer, because a re-export in the crate's root could hide a higher one.
fn higher_layer(module: &str, path: &str) -> bool {
    layer(module).is_some_and(|own| layer(path).is_none_or(|used| used > own))
}

/// The name and text of each Rust file.
fn sources() -> Vec<(String, String)> {
    let sources = files().into_iter().filter_map(|path| {
        let file = path.strip_prefix(SRC).ok()?.to_str()?.to_owned();
        Some((file, text(&path)?))
    });
    sources.filter(|(file, _)| file.ends_with(".rs")).collect()
}

/// The usual variable for a type: `state` for `State`, and `vm` for `VmRecord`.
fn variable(name: &str) -> String {
    name.trim_end_matches("Record").to_lowercase()
}

/// Calls of methods that a higher layer adds to a type. They need no import, so the type is
/// inferred from the receiver: `self`, the type's name, or its usual variable.
fn upward_calls(sources: &[(String, String)]) -> Vec<String> {
    let (mut defined, mut calls) = (BTreeMap::new(), Vec::new());
    for (file, source) in sources {
        let Some(own) = layer(file) else { continue };
        // In formatted code, only the end of an item has a brace at the start of a line.
        for item in source.split("\n}\n") {
            let header = item.lines().find(|line| line.starts_with("impl"));
            let owner = header.and_then(|it| it.rsplit(' ').nth(1)?.split('<').next());
            let owner = variable(owner.unwrap_or_default());
            let tokens = paths::tokens(item);
            for at in 0..tokens.len() {
                match tokens[at..] {
                    ["fn", name, ..] => {
                        let lowest = defined.entry((owner.clone(), name)).or_insert(own);
                        *lowest = own.min(*lowest);
                    }
                    ["self", ".", name, "(", ..] | ["Self", "::", name, ..] => {
                        calls.push((file, own, (owner.clone(), name)));
                    }
                    [receiver, ".", name, "(", ..]
                    | [
                        "(",
                        "step" | "self",
                        ".",
                        receiver @ "state",
                        ")",
                        ".",
                        name,
                        "(",
                        ..,
                    ] => {
                        calls.push((file, own, (receiver.to_owned(), name)));
                    }
                    [receiver, "::", name, ..] if receiver.starts_with(char::is_uppercase) => {
                        calls.push((file, own, (variable(receiver), name)));
                    }
                    _ => {}
                }
            }
        }
    }
    let upward = calls.into_iter().filter_map(|(file, own, method)| {
        let used = LAYERS[*defined.get(&method).filter(|used| **used > own)?];
        let (owner, name) = method;
        (!owner.is_empty()).then(|| format!("{file} calls {owner}.{name} in {used}"))
    });
    upward.collect()
}

#[test]
fn every_file_is_in_a_layer() {
    let files = sources().into_iter().map(|(file, _)| file);
    let mut outside: Vec<_> = files.filter(|file| layer(file).is_none()).collect();
    outside.sort();
    assert_eq!(outside, ["lib.rs"]);
}

#[test]
fn imports_point_down() {
    imports::check(SRC, higher_layer);
}

#[test]
fn method_calls_point_down() {
    let found = upward_calls(&sources());
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn an_upward_path_is_found() {
    for (source, is_upward) in [
        ("use crate::transitions::Step;", true),
        ("fn f() { super::super::jobs::sites::g() }", true),
        ("use crate::Command;", true),
        ("use crate::vms::life;", true),
        ("use crate::records::State; use super::cpu;", false),
    ] {
        let found = imports::violations("rules/can.rs", source, higher_layer);
        assert_eq!(!found.is_empty(), is_upward, "{source}");
    }
}

#[test]
fn an_upward_call_is_found() {
    let methods = "impl State {\n fn due(&self) {}\n}\nimpl VmRecord {\n fn late(&self) {}\n}\n";
    for (source, expected) in [
        ("fn f() { step.state.due() }", 1),
        ("fn f() { (step.state).due() }", 1),
        ("impl State {\n fn f(&self) { self.due() }\n}\n", 1),
        ("fn f() { vm.late(); all.any(VmRecord::late) }", 2),
        ("impl Other {\n fn f(&self) { self.due() }\n}\n", 0),
    ] {
        for (file, expected) in [("transitions/a.rs", expected), ("apply/a.rs", 0)] {
            let sources = [("jobs/b.rs", methods), (file, source)];
            let found = upward_calls(&sources.map(|(file, text)| (file.into(), text.into())));
            assert_eq!(found.len(), expected, "{file}: {source}");
        }
    }
}
