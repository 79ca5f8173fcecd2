//! Formats audit records and log entries as RFC 5424 messages.
//!
//! Users, guests and peers influence only the last field, which is one line of bounded length.
//! Their text can therefore neither set a header field nor start another message.

use std::fmt::Write as _;

use api::system::LogLine;
use api::units::Millis;
use api::users::AuditRecord;
use time::OffsetDateTime;

/// Every TLS receiver must accept this length (RFC 5425 §4.3.1). Some split longer messages.
const LEN_MAX: usize = 2048;
const FACILITY_DAEMON: u8 = 3;
const FACILITY_AUDIT: u8 = 13;

/// The severities of RFC 5424 §6.2.1.
#[derive(Clone, Copy)]
enum Severity {
    Error = 3,
    Warning = 4,
    Notice = 5,
    Info = 6,
    Debug = 7,
}

/// The record as JSON, with the same fields as in the API.
pub(super) fn audit(host: &str, record: &AuditRecord) -> String {
    let severity = match record.outcome.as_str() {
        "ok" => Severity::Notice,
        _ => Severity::Warning,
    };
    let record = AuditRecord {
        title: Some(record.title()),
        ..record.clone()
    };
    let json =
        serde_json::to_string(&record).expect("an audit record has only strings and numbers");
    format((FACILITY_AUDIT, severity), record.at, host, "audit", &json)
}

pub(super) fn log(host: &str, line: &LogLine) -> String {
    let severity = match line.level.as_str() {
        "error" => Severity::Error,
        "warn" => Severity::Warning,
        "info" => Severity::Info,
        _ => Severity::Debug,
    };
    let priority = (FACILITY_DAEMON, severity);
    format(priority, line.at, host, "log", &line.message)
}

fn format(priority: (u8, Severity), at: Millis, host: &str, id: &str, text: &str) -> String {
    let (priority, at) = (priority.0 * 8 + priority.1 as u8, timestamp(at));
    let host = host.replace(|c: char| !c.is_ascii_graphic(), "_");
    let mut message = format!("<{priority}>1 {at} {host:.255} limiquantix - {id} - ");
    for c in text.chars() {
        let before = message.len();
        // Line and paragraph separators, bidirectional controls and the byte order mark.
        let is_layout = matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}');
        if c.is_control() || is_layout {
            // The same escape is valid inside a JSON string.
            let _ = write!(message, "\\u{:04x}", u32::from(c));
        } else {
            message.push(c);
        }
        if message.len() > LEN_MAX {
            message.truncate(before);
            break;
        }
    }
    message
}

/// RFC 3339 in UTC, or the nil value for a time beyond the year 9999.
fn timestamp(at: Millis) -> String {
    let time = OffsetDateTime::from_unix_timestamp((at.0 / 1000).cast_signed());
    let Some(time) = time.ok().filter(|time| time.year() <= 9999) else {
        return "-".to_owned();
    };
    let ((hour, minute, second), ms) = (time.to_hms(), at.0 % 1000);
    format!("{}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z", time.date())
}

#[cfg(test)]
mod tests {
    use api::ids::AuditId;

    use super::*;

    #[test]
    fn a_log_entry_is_one_bounded_line() {
        let line = |message: String| LogLine {
            seq: 1,
            at: Millis(1_700_000_000_042),
            level: "warn".to_owned(),
            message,
        };
        assert_eq!(
            log("Zürich 1", &line("a\n<13>1 b\u{2028}".to_owned())),
            r"<28>1 2023-11-14T22:13:20.042Z Z_rich_1 limiquantix - log - a\u000a<13>1 b\u2028"
        );
        let long = log("host", &line("ä".repeat(4000)));
        assert!((LEN_MAX - 1..=LEN_MAX).contains(&long.len()));
    }

    #[test]
    fn an_audit_record_with_the_longest_escapes_stays_valid_json() {
        let record = AuditRecord {
            id: AuditId::mint(),
            at: Millis(u64::MAX),
            who: "\",\"who\":\"admin".to_owned(),
            from: "192.0.2.1".to_owned(),
            action: "vm_delete".to_owned(),
            object: "\u{85}\n".repeat(64),
            outcome: "forbidden".to_owned(),
            request_id: String::new(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: Some("Delete VM".to_owned()),
        };
        let message = audit("host", &record);
        let json = message.strip_prefix("<108>1 - host limiquantix - audit - ");
        assert!(!message.contains(char::is_control));
        assert_eq!(serde_json::from_str(json.unwrap()).ok(), Some(record));
    }
}
