//! Generates the index `docs/cli.md` and one page per noun in `docs/cli/` from the help, and fails
//! when they are stale.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command};
use expect_test::expect_file;

use super::walk;
use crate::commands::{HELP_WIDTH, tree};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
const NOTICE: &str = "\
<!-- Generated from the help. Update with: UPDATE_EXPECT=1 cargo t -p cli --bin lqx reference -->
";
const INDEX_LINK: &str =
    "The [CLI reference](../cli.md) has the global options and the exit status.";
const INTRODUCTION: &str = "\
`lqx COMMAND --help` prints the same text. Tables and messages are meant for people and can change;
scripts should use `--output json` and the exit status.

Each command has a page:";

/// Hides the options that every command has.
fn own_options(command: Command) -> Command {
    let common = |arg: &Arg| {
        arg.get_help_heading() == Some("Global options")
            || ["help", "version"].contains(&arg.get_id().as_str())
    };
    command.mut_args(|arg| match common(&arg) {
        true => arg.hide(true),
        false => arg,
    })
}

fn help_block(command: Command) -> String {
    let template = "{usage-heading} {usage}\n\n{all-args}{after-help}";
    let help = command.help_template(template).render_help().to_string();
    let lines: Vec<_> = help.trim().lines().map(str::trim_end).collect();
    format!("\n```text\n{}\n```\n", lines.join("\n"))
}

/// The text of each page, by its path in `docs/`.
fn pages() -> BTreeMap<String, String> {
    let mut pages = BTreeMap::<String, String>::new();
    let mut links = Vec::new();
    let mut overview = String::new();
    for (path, command) in walk(tree().term_width(HELP_WIDTH).disable_help_subcommand(true)) {
        let Some(noun) = path.split(' ').nth(1) else {
            overview = help_block(command);
            continue;
        };
        let about = command.get_long_about().or(command.get_about());
        let about = about.unwrap().to_string();
        let about = about.trim_end_matches('.').replacen("\n\n", ". ", 1);
        let page = pages.entry(format!("cli/{noun}.md")).or_default();
        let depth = path.matches(' ').count();
        if depth == 1 {
            links.push(format!("[{noun}](cli/{noun}.md)"));
            page.push_str(&format!("# {path}\n\n{NOTICE}\n{about}.\n\n{INDEX_LINK}\n"));
        } else {
            page.push_str(&format!("\n{} {path}\n\n{about}.\n", "#".repeat(depth)));
        }
        page.push_str(&help_block(own_options(command)));
    }
    links.sort();
    let links = links.join(",\n");
    let index = format!("# CLI reference\n\n{NOTICE}\n{INTRODUCTION}\n{links}.\n{overview}");
    pages.insert("cli.md".to_owned(), index);
    pages
}

#[test]
fn generated_reference_is_current() {
    let docs = Path::new(DOCS);
    let pages = pages();
    for (name, text) in &pages {
        expect_file![docs.join(name)].assert_eq(text);
    }
    for entry in fs::read_dir(docs.join("cli")).unwrap() {
        let name = format!("cli/{}", entry.unwrap().file_name().to_string_lossy());
        if name.ends_with(".md") && !pages.contains_key(&name) {
            assert!(
                env::var_os("UPDATE_EXPECT").is_some(),
                "docs/{name} describes no command; UPDATE_EXPECT=1 removes it"
            );
            fs::remove_file(docs.join(name)).unwrap();
        }
    }
}
