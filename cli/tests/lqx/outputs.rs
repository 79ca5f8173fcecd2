//! Keeps the manual's sample output equal to what `lqx` prints.
//!
//! Each page with a code block marked `console generated` gets a new cluster, on which the block's
//! commands and the page's `<!-- setup ... -->` comments run in order. `UPDATE_EXPECT=1` rewrites
//! the output that differs. `docs/contributing.md` describes how to write such a page.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;

use hostd_testing::within;
use regex::{Captures, Regex};

use crate::backups::PASSPHRASE;
use crate::lab::{Lab, repository};
use crate::vms::lab_with_media;

const MARK: &str = "```console generated";
const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// What the manual shows, and what the cluster gets. Equal lengths keep the columns aligned.
const STAND_INS: [(&str, &str); 5] = [
    (".example.org", ".dev.invalid"),
    // A volume needs its full size free, which the test machine may not have.
    (" 20G", " 20M"),
    (" 20 GiB", " 20 MiB"),
    (" 40G", " 40M"),
    (" 40 GiB", " 40 MiB"),
];
/// Commands with one of these words change nothing, and are repeated while the cluster settles.
const QUERIES: [&str; 5] = ["list", "show", "simulate", "timeline", "--dry-run"];
/// How long an update waits before it takes a query's new output.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Values that differ between runs. The manual keeps those of the run that last changed the output.
static VOLATILE: LazyLock<Regex> = LazyLock::new(|| {
    let patterns = [
        r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
        r"\d{4}-\d\d-\d\dT[\d:]+Z|\d{8}-\d{6}",
        // MAC and IPv4 addresses, and versions.
        r"[0-9a-f]{2}(:[0-9a-f]{2}){5}|\d+(\.\d+){2,3}|2001:db8:[0-9a-f:]+",
        r"\d+(\.\d+)? (ms|s|min|h|B|[KMGT]iB|round)",
        // The cluster chooses its leader, and the hosts of VMs.
        "leader|voter|alpha|beta|gamma",
    ];
    Regex::new(&format!(r"\b({})\b", patterns.join("|"))).unwrap()
});

#[test]
fn generated_samples_show_what_lqx_prints() {
    let update = std::env::var_os("UPDATE_EXPECT").is_some();
    let mut pages = pages_in(&repository().join("docs"));
    pages.retain(|(_, text)| text.lines().any(|line| line.trim() == MARK));
    assert!(!pages.is_empty());
    for (path, text) in pages {
        println!("# {}", path.display());
        let updated = Session::start(&text, update).follow(&text);
        if updated != text {
            fs::write(path, updated).unwrap();
        }
    }
}

#[test]
fn only_volatile_values_and_spacing_are_ignored() {
    let shown = words("NAME  AGE  HOST\nweb-disk0  0 s  alpha  10.77.0.2, 2001:db8::1\n");
    assert_eq!(shown, words("NAME AGE HOST\nweb-disk0 12 min beta\n"));
    for changed in [
        "NAME AGE\nweb-disk0 0 s alpha\n",
        "NAME AGE HOST\nweb-disk1 0 s alpha\n",
        "NAME AGE HOST web-disk0 0 s alpha\n",
    ] {
        assert_ne!(shown, words(changed));
    }
}

fn pages_in(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_in(&path));
        } else if path.extension().is_some_and(|it| it == "md") {
            let text = fs::read_to_string(&path).unwrap();
            pages.push((path, text));
        }
    }
    pages.sort();
    pages
}

/// The words of each line that must stay the same.
fn words(output: &str) -> Vec<String> {
    let stable = VOLATILE.replace_all(output, "");
    let lines = stable.lines().map(|line| {
        let words = line.split_whitespace();
        Vec::from_iter(words.filter(|word| *word != ",")).join(" ")
    });
    lines.collect()
}

struct Session {
    lab: Lab,
    update: bool,
}

impl Session {
    fn start(page: &str, update: bool) -> Self {
        let commands = Regex::new(r"(?m)^(\$ )?lqx .*\b(beta|gamma)\b").unwrap();
        let hosts = if commands.is_match(page) { 3 } else { 1 };
        let lab = lab_with_media(hosts);
        for (number, name) in (1..=hosts).zip(HOSTS) {
            lab.ok(&format!("host rename dev-{number} {name}"));
        }
        let key = format!("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{}", "A".repeat(43));
        fs::write(lab.file("id_ed25519.pub"), key).unwrap();
        fs::write(lab.file("web.yaml"), "#cloud-config\npackages: [nginx]\n").unwrap();
        Self { lab, update }
    }

    /// Returns the page with the current output.
    fn follow(&self, page: &str) -> String {
        let blocks = format!(r"(?ms)^<!-- setup\n(.*?)^-->|^{MARK}\n(.*?)^```");
        let blocks = Regex::new(&blocks).unwrap();
        let marks = page.lines().filter(|line| line.trim() == MARK).count();
        let found = blocks.captures_iter(page).filter_map(|it| it.get(2));
        assert_eq!(found.count(), marks, "a marked block must not be indented");

        let followed = blocks.replace_all(page, |block: &Captures<'_>| match block.get(1) {
            Some(setup) => {
                for command in setup.as_str().lines() {
                    self.run(command);
                }
                block[0].to_owned()
            }
            None => format!("{MARK}\n{}```", self.transcript(&block[2])),
        });
        followed.into_owned()
    }

    fn transcript(&self, block: &str) -> String {
        assert!(block.starts_with("$ "), "no prompt in: {block}");
        let mut transcript = String::new();
        let mut lines = block.split_inclusive('\n').peekable();
        while let Some(command) = lines.next() {
            let output = std::iter::from_fn(|| lines.next_if(|line| !line.starts_with("$ ")));
            transcript += command;
            transcript += &self.output(command["$ ".len()..].trim(), output.collect());
        }
        transcript
    }

    /// Returns `shown` if it is still right.
    fn output(&self, command: &str, shown: String) -> String {
        let mut printed = self.run(command);
        let is_right = |printed: &str| words(printed) == words(&shown);
        let arguments = shlex::split(command).unwrap();
        if !is_right(&printed) && arguments.iter().any(|it| QUERIES.contains(&it.as_str())) {
            let patience = match self.update {
                true => SETTLING_TIME,
                false => self.lab.timeout,
            };
            let _ = within(patience, || {
                printed = self.run(command);
                is_right(&printed)
            });
        }
        if is_right(&printed) {
            return shown;
        }
        assert!(
            self.update,
            "The manual shows:\n{shown}\nbut `{command}` prints:\n{printed}\n\
             Update it with: UPDATE_EXPECT=1 cargo t -p cli --test lqx outputs::"
        );
        printed
    }

    /// Returns the standard output. Progress goes to standard error, and depends on timing.
    fn run(&self, command: &str) -> String {
        assert!(
            !command.contains("192.0.2.") && !command.contains("://"),
            "an example must not name a server that would be contacted: {command}"
        );
        let mut line = command.strip_prefix("lqx ").unwrap().to_owned();
        for (shown, real) in STAND_INS {
            line = line.replace(shown, real);
        }
        if line.contains(" BACKUP") {
            let newest = &self.lab.json("backup list")[0]["name"];
            line = line.replace("BACKUP", newest.as_str().unwrap());
        }
        let secrets = ["LQX_PASSPHRASE", "LQX_NEW_PASSWORD"];
        let secrets = secrets.map(|name| (name.to_owned(), PASSPHRASE.to_owned()));
        let mut lqx = self.lab.spawn_with(&line, Stdio::null(), &secrets);
        lqx.exits(0);
        let mut output = lqx.standard_output();
        for (shown, real) in STAND_INS {
            output = output.replace(real, shown);
        }
        output
    }
}
