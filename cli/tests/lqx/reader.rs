//! Follows a page of the manual as an operator at a terminal would.
//!
//! It runs the `lqx` and `export` lines of a section's code blocks, and answers yes to questions.
//! A prompt such as `dr$` selects the cluster. In a paragraph that starts with "Check:", each `lqx`
//! command must succeed and print the code spans that follow it. "no" before a span negates it,
//! "at" makes it the cluster's name, and "for each VM" after it requires it in every VM's row.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;

use hostd_testing::eventually;

use crate::backups::PASSPHRASE;
use crate::lab::{Lab, Lqx, repository};

pub struct Reader {
    sections: BTreeMap<String, Vec<Step>>,
    followed: BTreeSet<String>,
    values: BTreeMap<String, String>,
    environment: Vec<(String, String)>,
    /// The VMs that "for each VM" means.
    pub vms: &'static [&'static str],
    /// Called repeatedly while a command runs.
    pub meanwhile: fn(&Lab),
}

#[derive(Clone)]
enum Step {
    Export(String, String),
    Run(Command),
    Check(Command, Vec<Expected>),
}

#[derive(Clone)]
struct Command {
    cluster: String,
    arguments: String,
}

#[derive(Clone, Debug)]
enum Expected {
    Present(String),
    Absent(String),
    ForEachVm(String),
}

impl Reader {
    pub fn open(page: &str) -> Self {
        let text = fs::read_to_string(repository().join(page)).unwrap();
        let sections = text.split("\n##").map(|section| {
            let (heading, body) = section.split_once('\n').unwrap();
            (heading.trim_matches(['#', ' ']).to_owned(), steps(body))
        });
        Self {
            sections: sections.filter(|(_, steps)| !steps.is_empty()).collect(),
            followed: BTreeSet::new(),
            values: BTreeMap::new(),
            environment: vec![("LQX_PASSPHRASE".to_owned(), PASSPHRASE.to_owned())],
            vms: &[],
            meanwhile: |_| {},
        }
    }

    /// Replaces a placeholder or an example value wherever it is a whole argument.
    pub fn fill(&mut self, word: &str, value: &str) {
        self.values.insert(word.to_owned(), value.to_owned());
    }

    pub fn follow(&mut self, heading: &str, lab: &Lab) {
        self.follow_at(heading, &[("", lab)]);
    }

    pub fn follow_at(&mut self, heading: &str, labs: &[(&str, &Lab)]) {
        println!("## {heading}");
        let lab = |it: &Command| labs.iter().find(|lab| lab.0 == it.cluster).unwrap().1;
        for step in self.sections[heading].clone() {
            match step {
                Step::Export(name, value) => {
                    let value = self.filled(&value);
                    self.environment.push((name, value));
                }
                Step::Run(command) => {
                    let text = self.run(lab(&command), &command).exits(0);
                    let mut words = text.split_whitespace();
                    if let Some(code) = words.find(|it| it.starts_with("lqxsite1-")) {
                        self.fill("CODE", code);
                    }
                }
                Step::Check(command, expected) => self.check(lab(&command), &command, &expected),
            }
        }
        self.followed.insert(heading.to_owned());
    }

    /// Fails if a section with commands was left out.
    pub fn finish(self) {
        assert_eq!(
            BTreeSet::from_iter(self.sections.into_keys()),
            self.followed
        );
    }

    fn check(&mut self, lab: &Lab, command: &Command, expected: &[Expected]) {
        let mut text = String::new();
        let passed = eventually(|| {
            let mut lqx = self.run(lab, command);
            text = lqx.text();
            lqx.status() == Some(0) && expected.iter().all(|it| self.holds(it, &text))
        });
        print!("{text}");
        assert!(passed, "`lqx {}`: {expected:?}", command.arguments);
        // An imported backup can have another name than it had in its own cluster.
        if command.arguments == "backup list" {
            self.fill("BACKUP", &lab.names("backup list")[0]);
        }
    }

    fn holds(&self, expected: &Expected, text: &str) -> bool {
        match expected {
            Expected::Present(part) => text.contains(&self.filled(part)),
            Expected::Absent(part) => !text.contains(&self.filled(part)),
            Expected::ForEachVm(part) => {
                assert!(!self.vms.is_empty());
                self.vms.iter().all(|vm| {
                    let mut rows = text.lines().filter(|row| row.starts_with(vm));
                    rows.any(|row| row.split("  ").any(|cell| cell.trim() == part))
                })
            }
        }
    }

    /// Returns the command after it has exited.
    fn run(&self, lab: &Lab, command: &Command) -> Lqx {
        let line = self.filled(&command.arguments);
        assert!(
            !line.contains("192.0.2.") && !line.contains("example.org"),
            "an example address was not replaced: {line}"
        );
        let mut environment = self.environment.clone();
        environment.push(("LQX_PASSWORD".to_owned(), lab.cluster.password.0.clone()));
        let (mut lqx, mut keyboard) = lab.spawn_on_terminal(&line, &environment);
        let mut answers = 0;
        let exited = eventually(|| {
            if lqx.text().matches("[y/N]").count() > answers {
                writeln!(keyboard, "y").unwrap();
                answers += 1;
            }
            (self.meanwhile)(lab);
            lqx.child.try_wait().unwrap().is_some()
        });
        assert!(exited, "timed out: {}", lqx.text());
        lqx
    }

    fn filled(&self, line: &str) -> String {
        let words = line.split_whitespace();
        Vec::from_iter(words.map(|it| self.values.get(it).map_or(it, String::as_str))).join(" ")
    }
}

fn steps(section: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for (index, part) in section.split("```").enumerate() {
        if index % 2 == 1 {
            steps.extend(part.lines().filter_map(command));
        } else {
            let paragraphs = part.split("\n\n");
            let paragraphs = paragraphs.filter_map(|it| it.trim().strip_prefix("Check:"));
            steps.extend(paragraphs.flat_map(checks));
        }
    }
    steps
}

fn command(line: &str) -> Option<Step> {
    let line = line.split(" #").next()?.trim();
    if let Some(assignment) = line.strip_prefix("export ") {
        let (name, value) = assignment.split_once('=').unwrap();
        return Some(Step::Export(name.to_owned(), value.to_owned()));
    }
    let (cluster, line) = line.split_once("$ ").unwrap_or(("", line));
    Some(Step::Run(Command {
        cluster: cluster.to_owned(),
        arguments: line.trim().strip_prefix("lqx ")?.to_owned(),
    }))
}

fn checks(paragraph: &str) -> Vec<Step> {
    // A check ends at the number of the next step.
    let lines = paragraph.lines().take_while(|it| it.starts_with(' '));
    let text = Vec::from_iter(lines.map(str::trim)).join(" ");
    let parts = Vec::from_iter(text.split('`'));
    let mut checks = Vec::new();
    for window in parts.windows(3).step_by(2) {
        let (before, span, after) = (window[0], window[1].to_owned(), window[2]);
        if let Some(arguments) = span.strip_prefix("lqx ") {
            let (cluster, arguments) = (String::new(), arguments.to_owned());
            checks.push(Step::Check(Command { cluster, arguments }, Vec::new()));
        } else if let Some(Step::Check(command, expected)) = checks.last_mut() {
            match before.split_whitespace().last() {
                Some("at") => command.cluster = span,
                Some("no") => expected.push(Expected::Absent(span)),
                _ if after.starts_with(" for each VM") => expected.push(Expected::ForEachVm(span)),
                _ => expected.push(Expected::Present(span)),
            }
        }
    }
    checks
}
