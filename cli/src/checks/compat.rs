//! The released command line and configuration file, recorded in `compat/`, keep working.
//!
//! A recorded line is `COMMAND`, or `COMMAND: ARGUMENT PROPERTY...` as in [`properties`].

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Arg, ArgAction, Command};

use crate::commands::tree;
use crate::config::Config;

const RELEASED: &str = include_str!("../../../compat/b61f664f/lqx-commands.txt");
/// Each has its upgrade step in the changelog.
const REMOVED: [&str; 1] = ["lqx cluster update: --client-driven "];

fn released() -> String {
    // `vm upgrade-machine` defaults to the latest machine type.
    let latest = format!("default={}", api::vms::MachineType::LATEST.as_str());
    // New users and tokens have no role.
    let role = ": --role optional value spaced default=";
    (RELEASED.replace("default=q35-lqx-4", &latest))
        .replace(&format!("{role}viewer"), &format!("{role}none"))
}

/// The spellings of an option, or the position and meaning of a positional argument.
fn spellings(arg: &Arg) -> Vec<String> {
    let longs = arg
        .get_long()
        .into_iter()
        .chain(arg.get_all_aliases().unwrap_or_default());
    let mut all: Vec<_> = longs.map(|long| format!("--{long}")).collect();
    all.extend(arg.get_short().map(|short| format!("-{short}")));
    all.extend(
        arg.get_index()
            .map(|index| format!("{index}={}", arg.get_id())),
    );
    all
}

/// The properties of an argument that a script can depend on.
fn properties(arg: &Arg) -> Vec<String> {
    let values = arg.get_num_args().unwrap();
    let flags = [
        ("optional", !arg.is_required_set()),
        ("bare", values.min_values() == 0),
        ("value", values.takes_values()),
        (
            "spaced",
            values.takes_values() && !arg.is_require_equals_set(),
        ),
        ("repeatable", matches!(arg.get_action(), ArgAction::Append)),
        ("commas", arg.get_value_delimiter() == Some(',')),
        ("global", arg.is_global_set()),
    ];
    let mut all: Vec<_> = flags
        .iter()
        .filter(|flag| flag.1)
        .map(|flag| flag.0.to_owned())
        .collect();
    all.extend(arg.get_env().map(|name| format!("env={}", name.display())));
    if values.takes_values() {
        all.extend(
            arg.get_default_values()
                .iter()
                .map(|value| format!("default={}", value.display())),
        );
        for choice in arg.get_possible_values() {
            all.extend(
                choice
                    .get_name_and_aliases()
                    .map(|name| format!("choice={name}")),
            );
        }
    }
    all
}

/// The recorded lines that no longer hold.
fn broken(mut root: Command, recorded: &str) -> Vec<&str> {
    root.build();
    let holds = |line: &str| {
        let (path, argument) = line.split_once(": ").unwrap_or((line, ""));
        let mut names = path.split(' ').skip(1);
        let command = names.try_fold(&root, |command, name| command.find_subcommand(name))?;
        let mut words = argument.split_whitespace().map(str::to_owned);
        let Some(spelling) = words.next() else {
            // A released command must not gain a required argument.
            let released = |name: &String| recorded.contains(&format!("\n{path}: {name} "));
            let mut required = command.get_arguments().filter(|arg| arg.is_required_set());
            return Some(required.all(|arg| spellings(arg).iter().any(released)));
        };
        let arg = command
            .get_arguments()
            .find(|arg| spellings(arg).contains(&spelling))?;
        Some(words.all(|property| properties(arg).contains(&property)))
    };
    let is_removed = |line: &str| REMOVED.iter().any(|it| line.starts_with(it));
    let lines = (recorded.lines()).filter(|line| !line.starts_with('#') && !is_removed(line));
    lines.filter(|line| holds(line) != Some(true)).collect()
}

#[test]
fn every_released_command_and_flag_is_still_accepted() {
    assert_eq!(broken(tree(), &released()), [""; 0]);
}

#[test]
fn a_removed_command_a_changed_flag_and_a_new_requirement_are_detected() {
    let changed = tree()
        .mut_subcommand("logout", |command| command.name("leave"))
        .mut_subcommand("events", |command| {
            command.mut_arg("since", |arg| arg.long("from"))
        })
        .mut_subcommand("login", |command| {
            command.mut_arg("user", |arg| arg.default_value("root"))
        })
        .mut_subcommand("version", |command| {
            command.arg(Arg::new("new").required(true))
        });
    let recorded = released();
    let lines = broken(changed, &recorded).into_iter();
    let commands = BTreeSet::from_iter(lines.filter_map(|it| it.split([' ', ':']).nth(1)));
    assert_eq!(commands, ["events", "login", "logout", "version"].into());
}

#[test]
fn the_released_configuration_opens_whole() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../compat/c59b34e/lqx-config.toml");
    let text = std::fs::read_to_string(&released).unwrap();
    let config = Config::read(&released).unwrap();
    assert_eq!(config.appliance(None).unwrap().0, "lab west");
    assert_eq!(config.appliances.len(), 2);
    assert!(
        config
            .appliances
            .values()
            .all(|login| login.client().is_ok())
    );

    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("config.toml");
    config.write(&copy).unwrap();
    assert_eq!(std::fs::read_to_string(&copy).unwrap(), text);
    // The same file after editing on Windows.
    std::fs::write(&copy, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    assert_eq!(Config::read(&copy).unwrap(), config);
}
