//! Output: tables and messages for people, or the API's JSON for programs.
//!
//! Text can come from guests and other users, so control characters are printed as escapes.

use std::fmt::Display;
use std::io::Write;

use api::condition::Condition;
use api::units::Millis;
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

use crate::failure::Failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
    Csv,
}

/// Prints results in the selected format.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output(pub(crate) Format);

impl Output {
    pub(crate) fn is_json(self) -> bool {
        self.0 == Format::Json
    }

    /// A list: its items as JSON, or rows under headers.
    pub(crate) fn list<T: Serialize>(
        self,
        items: &[T],
        headers: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        match self.0 {
            Format::Json => json(&items),
            Format::Csv => say(&crate::csv::table(headers, items.iter().map(row))),
            Format::Table => say(table(headers, items.iter().map(row).collect()).trim_end()),
        }
    }

    /// One object: as JSON, or a sentence.
    pub(crate) fn object<T: Serialize>(
        self,
        object: &T,
        sentence: impl Into<String>,
    ) -> Result<(), Failure> {
        match self.0 {
            Format::Json => json(object),
            Format::Table | Format::Csv => say(&escaped(&sentence.into(), LAYOUT)),
        }
    }
}

/// The labelled lines that a `show` command prints.
#[derive(Debug, Default)]
pub(crate) struct Details(Vec<Vec<String>>);

impl Details {
    pub(crate) fn of(name: impl Display, id: impl Display) -> Self {
        let mut details = Self::default();
        details.add("Name", name).add("ID", id);
        details
    }

    /// Continuation lines are indented, so a value cannot imitate a label.
    pub(crate) fn add(&mut self, mut label: &str, value: impl Display) -> &mut Self {
        for line in value.to_string().lines() {
            let label = std::mem::take(&mut label);
            self.0
                .push(vec![label.to_owned(), line.replace('\t', "    ")]);
        }
        self
    }

    /// Adds one line per value, and so no line for `None`.
    pub(crate) fn each(
        &mut self,
        label: &str,
        values: impl IntoIterator<Item = impl Display>,
    ) -> &mut Self {
        for value in values {
            self.add(label, value);
        }
        self
    }

    /// Adds one line with all values, unless there are none.
    pub(crate) fn joined(
        &mut self,
        label: &str,
        values: impl IntoIterator<Item = impl Display>,
    ) -> &mut Self {
        self.add(label, joined(values))
    }

    pub(crate) fn conditions<'a>(
        &mut self,
        conditions: impl IntoIterator<Item = &'a Condition>,
    ) -> &mut Self {
        for Condition {
            code, cause, next, ..
        } in conditions
        {
            self.add("Condition", format!("{cause} ({code})"))
                .add("Next step", next);
        }
        self
    }
}

impl From<Details> for String {
    fn from(details: Details) -> Self {
        columns(details.0).trim_end().to_owned()
    }
}

/// The control characters that a multi-line message may contain.
pub(crate) const LAYOUT: &[char] = &['\n', '\t'];

pub(crate) fn escaped(text: &str, allowed: &[char]) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match (c.is_control() || reorders) && !allowed.contains(&c) {
            true => safe.extend(c.escape_default()),
            false => safe.push(c),
        }
    }
    safe
}

/// Prints progress, a warning or an error to standard error.
pub(crate) fn note(text: &str) {
    eprintln!("{}", escaped(text, LAYOUT));
}

/// Applies `--limit` to a list whose newest item is first, and reports it if that omits any.
pub(crate) fn keep_newest<T>(items: &mut Vec<T>, limit: usize) {
    if items.len() > limit {
        items.truncate(limit);
        note(&format!(
            "warning: the list is cut after the newest {limit}; raise --limit to see more"
        ));
    }
}

pub(crate) fn joined(values: impl IntoIterator<Item = impl Display>) -> String {
    let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    values.join(", ")
}

/// The MESSAGE column of a list.
pub(crate) fn cause(condition: &Option<Condition>) -> String {
    condition
        .as_ref()
        .map(|condition| condition.cause.clone())
        .unwrap_or_default()
}

pub(crate) fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

/// An RFC 3339 timestamp in UTC.
pub(crate) fn time(at: Millis) -> String {
    match time::OffsetDateTime::from_unix_timestamp((at.0 / 1000).cast_signed()) {
        Ok(at) => {
            let (hour, minute, second) = at.to_hms();
            format!("{}T{hour:02}:{minute:02}:{second:02}Z", at.date())
        }
        Err(_) => format!("{} ms after 1970", at.0),
    }
}

/// A duration in its largest unit.
pub(crate) fn duration(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let fits = units.into_iter().find(|(unit, _)| seconds >= *unit);
    let (unit, name) = fits.unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

fn json<T: Serialize + ?Sized>(value: &T) -> Result<(), Failure> {
    let text =
        serde_json::to_string_pretty(value).map_err(|error| Failure::Usage(error.to_string()))?;
    say(&text)
}

/// Prints text unescaped. A closed pipe ends the program quietly.
pub(crate) fn say(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other.map_err(Failure::here("could not write to standard output")),
    }
}

/// Columns as wide as their widest cell, two spaces apart.
pub(crate) fn table(headers: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(
        0,
        headers.iter().map(|header| header.to_uppercase()).collect(),
    );
    columns(rows)
}

fn columns(mut rows: Vec<Vec<String>>) -> String {
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in &mut rows {
        for (cell, width) in row.iter_mut().zip(&mut widths) {
            *cell = escaped(cell, &[]);
            *width = cell.width().max(*width);
        }
    }
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line += cell;
            line += &" ".repeat(width - cell.width() + 2);
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// A word for a unit enum as the API spells it.
pub(crate) fn word<T: Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        // An enum with fields: its tag.
        Ok(serde_json::Value::Object(map)) => map.keys().next().cloned().unwrap_or_default(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use api::tasks::TaskPhase;
    use api::vms::VmExit;
    use api::{ApiError, ErrorCode};
    use expect_test::expect;

    use super::*;

    #[test]
    fn a_table_is_as_wide_as_it_must_be() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let text = table(
            &["name", "phase", "why"],
            vec![
                row(["web", "running", ""]),
                row(["ä-longer", "failed", "no memory"]),
            ],
        );
        expect![[r#"
            NAME      PHASE    WHY
            web       running
            ä-longer  failed   no memory
        "#]]
        .assert_eq(&text);
    }

    #[test]
    fn untrusted_text_cannot_control_the_terminal_or_forge_a_line() {
        let mut details = Details::default();
        details.add("Notes", "\x1b[2J\nState  running");
        assert_eq!(
            String::from(details),
            "Notes  \\u{1b}[2J\n       State  running"
        );
        let rows = vec![vec!["東京".to_owned(), "a\nb".to_owned()]];
        assert_eq!(table(&["name", "x"], rows), "NAME  X\n東京  a\\nb\n");
    }

    #[test]
    fn words_are_those_of_the_api() {
        let failed = TaskPhase::Failed {
            error: ApiError::new(ErrorCode::Internal, "m", "h"),
        };
        assert_eq!(word(&failed), "failed");
        assert_eq!(word(&VmExit::GuestPowerOff), "guest_power_off");
    }
}
