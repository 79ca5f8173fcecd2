//! Every noun has the same verbs, and all help is complete, narrow and correct.

use super::walk;
use crate::commands::{HELP_WIDTH, parse, tree};

#[test]
fn the_command_line_is_consistent() {
    tree().debug_assert();
}

#[test]
fn every_noun_has_the_same_verbs() {
    let all = walk(tree());
    let nouns: Vec<_> = all
        .iter()
        .filter(|(_, noun)| noun.find_subcommand("list").is_some())
        .collect();
    assert!(nouns.len() >= 14);
    for (path, noun) in nouns {
        let verbs = match path.as_str() {
            // Alerts follow from the state of the cluster.
            "lqx alerts" => "ls",
            // Thresholds are built in, and `set` creates or replaces a rule.
            "lqx alerts threshold" => "ls",
            "lqx alerts rule" => "ls delete rm remove",
            // `set` also creates a webhook.
            "lqx alerts webhook" => "ls show get info delete rm remove",
            // Imports create and remove their own snapshots.
            "lqx import snapshot" => "ls",
            // Keys are set and unset, and their values are never shown.
            "lqx vm guestinfo" => "ls",
            // Deletions create entries, and `empty` removes them.
            "lqx trash" => "ls",
            // Other commands create tasks, and the cluster expires them.
            "lqx task" => "ls show get info",
            // The schedule creates and deletes these backups.
            "lqx cluster scheduled-backup" => "ls show get info",
            // `list` already shows everything about a device or a rule.
            "lqx grant"
            | "lqx network reservation"
            | "lqx network forward"
            | "lqx vm backup-export"
            | "lqx vm disk"
            | "lqx vm nic"
            | "lqx vm pci" => "ls create add delete rm remove",
            _ => "ls show get info create add delete rm remove",
        };
        for verb in verbs.split(' ') {
            assert!(noun.find_subcommand(verb).is_some(), "{path} {verb}");
        }
    }
}

#[test]
fn help_describes_everything_and_fits_the_terminal() {
    for (path, mut command) in walk(tree()) {
        assert!(command.get_about().is_some(), "{path}");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{path} {arg}");
        }
        let help = format!("{}{}", command.render_help(), command.render_long_help());
        for line in help.lines() {
            assert!(line.chars().count() <= HELP_WIDTH, "{path}: {line}");
        }
    }
}

#[test]
fn the_examples_in_the_help_parse() {
    let mut count = 0;
    for (_, command) in walk(tree()) {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        for line in help.lines().filter(|line| line.starts_with("  lqx ")) {
            let parsed = parse(shlex::split(line).unwrap());
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            count += 1;
        }
    }
    assert!(count >= 20);
}
