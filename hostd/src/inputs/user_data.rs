//! Refuses a `#cloud-config` document that cloud-init would ignore. Errors never quote the text.

use api::cloud_init::{CloudInit, normalize_user_data};
use api::{ApiError, ErrorCode};
use hostd_sys::tasks::spawn_blocking;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::errors::internal;

/// The parser's time grows with the square of the nesting depth.
const BRACKETS_MAX: usize = 8192;

/// Any mapping.
#[derive(Deserialize)]
struct Mapping {}

pub(crate) async fn check(config: Option<&CloudInit>) -> Result<(), ApiError> {
    let text = config.and_then(|config| config.user_data.as_ref());
    let Some(text) = normalize_user_data(text.map_or("", |it| it.0.as_str()))? else {
        return Ok(());
    };
    let checked = spawn_blocking(move || check_text(&text.0)).await;
    checked.map_err(|error| internal("could not check the user data", &error))?
}

fn check_text(text: &str) -> Result<(), ApiError> {
    // Scripts, templates and `#cloud-config-archive` have other syntax.
    let header = text.split_whitespace().next().unwrap_or_default();
    if !header.eq_ignore_ascii_case("#cloud-config") {
        return Ok(());
    }
    let invalid = |problem: &str, hint: &str| {
        let message = format!("cloud-init would ignore this user data, because {problem}");
        Err(ApiError::new(ErrorCode::Invalid, message, hint))
    };
    if text.matches(['[', '{']).count() > BRACKETS_MAX {
        let message = format!("user data can have at most {BRACKETS_MAX} opening brackets");
        return Err(ApiError::new(
            ErrorCode::Invalid,
            message,
            "let the user data download large files",
        ));
    }
    match serde_norway::from_str::<IgnoredAny>(text).map_err(|error| error.location()) {
        Err(Some(location)) => {
            let number = location.line();
            let line = text
                .lines()
                .nth(number.saturating_sub(1))
                .unwrap_or_default();
            let hint = match line.trim_start_matches(' ').chars().next() {
                Some('\t' | '\u{a0}') => "indent with plain spaces; YAML does not allow tabs",
                _ => {
                    "check the indentation, and quote values that contain `: ` or start with a symbol"
                }
            };
            invalid(&format!("line {number} is not valid YAML"), hint)
        }
        Err(None) => invalid("it is not a single YAML document", "remove the `---` lines"),
        Ok(_) if serde_norway::from_str::<Option<Mapping>>(text).is_err() => invalid(
            "it is not a YAML mapping",
            "write each setting as `key: value`, with a space after the colon",
        ),
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cloud_init_reads_is_accepted() {
        for body in [
            "",
            "# nothing yet",
            "---\npackages:\n- nginx\n...\n",
            "runcmd: [\n  a,\nb\n]",
            "runcmd: [a]\nruncmd: [b]\n1: c",
            "write_files:\n- content: |\n    all:\n    \tmake\n- content: !!binary YQ==",
            "a: &base {b: c}\nd:\n  <<: *base",
        ] {
            assert_eq!(
                check_text(&format!("#cloud-config\n{body}")),
                Ok(()),
                "{body}"
            );
        }
        for other in [
            "#!/bin/sh\n\ta: b: c",
            "#cloud-config-archive\n- a",
            "## template: jinja\n{% a %}",
        ] {
            assert_eq!(check_text(other), Ok(()));
        }
    }

    #[test]
    fn a_broken_document_is_refused_without_being_quoted() {
        for (body, reason) in [
            ("packages:\n\t- hunter2", "line 3 is not valid YAML"),
            ("a: b\n  password: hunter2", "line 3 is not valid YAML"),
            ("password: *hunter2", "line 2 is not valid YAML"),
            ("password:hunter2", "not a YAML mapping"),
            ("- hunter2", "not a YAML mapping"),
            ("a: b\n---\nc: hunter2", "not a single YAML document"),
            (&"[".repeat(60_000), "brackets"),
        ] {
            let message = check_text(&format!("#cloud-config\n{body}\n"))
                .unwrap_err()
                .message;
            assert!(
                message.contains(reason) && !message.contains("hunter2"),
                "{message}"
            );
        }
    }
}
