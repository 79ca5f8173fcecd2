//! Checks a JSON body's limits, explains why it is refused, and gives `null` its meaning in a
//! `PATCH`.

use api::endpoints::{self, Info, Method};
use api::openapi::check_limits;
use api::vms::{VmSetting, VmUpdate};
use api::{ApiError, ErrorCode};
use bytes::Bytes;
use hostd_sys::tasks::spawn_blocking;
use serde_json::{Map, Value};

use super::error::{bad_request, internal};
use crate::auth::write_limits::Budget;
use crate::inputs::spelling;

/// Parsing a larger body could delay the other tasks of a runtime thread, such as Raft's.
const LARGE_BYTES: usize = 16 << 10;

/// Refuses a large body that exceeds a limit, before its handler parses it on a runtime thread.
/// Other faults of the body are left to the handler.
pub(super) async fn check_large(
    endpoint: &'static Info,
    json: &Bytes,
    budget: &Budget,
) -> Result<(), ApiError> {
    if json.len() <= LARGE_BYTES {
        return Ok(());
    }
    let (bytes, json) = (json.len(), json.clone());
    let check = move || {
        let canonical = spelling::request(&json).ok();
        let request = canonical.and_then(|it| serde_json::from_slice::<Value>(&it).ok());
        request.map_or(Ok(()), |request| check_limits(endpoint, &request))
    };
    let checked = budget.in_flight(bytes, async move { spawn_blocking(check).await });
    (checked.await?).map_err(|error| internal("could not check the request", &error))?
}

/// Checks the limits of a request that was parsed and encoded again.
pub(super) fn check_parsed(
    endpoint: &Info,
    encoded: serde_json::Result<Vec<u8>>,
) -> Result<(), ApiError> {
    let request = encoded.and_then(|json| serde_json::from_slice::<Value>(&json));
    let request = request.map_err(|error| internal("could not check the request", &error))?;
    check_limits(endpoint, &request)
}

/// The refusal of a body that does not parse. It names the field, never a position.
pub(super) fn unreadable(json: &[u8], error: &serde_json::Error) -> ApiError {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let cause = text.strip_suffix(&position).unwrap_or(&text);
    // Text in the wrong place can be a secret, such as user data in place of `cloud_init`.
    let cause = match cause.rsplit_once(", expected ") {
        Some((found, expected)) if found.starts_with("invalid type: string") => {
            format!("invalid type: string, expected {expected}")
        }
        _ => cause.to_owned(),
    };
    if !error.is_data() {
        return bad_request(format!("the request body is not valid JSON: {cause}"));
    }
    let names_field = ["missing field", "unknown field", "duplicate field"];
    if names_field.iter().any(|it| cause.starts_with(it)) {
        return bad_request(format!("invalid request body: {cause}"));
    }
    let lines = json.split_inclusive(|byte| *byte == b'\n');
    let before: usize = (lines.take(error.line().saturating_sub(1)).map(<[u8]>::len)).sum();
    let message = match last_field(json.get(..before + error.column()).unwrap_or(json)) {
        field if field.is_empty() => format!("invalid request body: {cause}"),
        field => format!(
            "invalid value for `{:.80}`: {cause}",
            field.escape_debug().to_string()
        ),
    };
    ApiError::new(
        ErrorCode::BadRequest,
        message,
        "correct the value and try again",
    )
}

/// The dotted path of the last key in the beginning of a JSON document.
fn last_field(json: &[u8]) -> String {
    let (mut open, mut last) = (Vec::<String>::new(), Vec::new());
    let (mut bytes, mut string) = (json.iter().copied(), Vec::new());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                string.clear();
                while let Some(byte) = bytes.next().filter(|byte| *byte != b'"') {
                    string.extend(if byte == b'\\' {
                        bytes.next()
                    } else {
                        Some(byte)
                    });
                }
            }
            b':' => {
                open.pop();
                open.push(String::from_utf8_lossy(&string).into_owned());
                last.clone_from(&open);
            }
            b'{' => open.push(String::new()),
            b'}' => drop(open.pop()),
            _ => {}
        }
    }
    last.join(".")
}

fn fields(json: &[u8]) -> Map<String, Value> {
    serde_json::from_slice(json).unwrap_or_default()
}

pub(super) fn has_field(json: &[u8], name: &str) -> bool {
    fields(json).contains_key(name)
}

/// The fields that a body sets to `null` on purpose. The Rust client has always written `null` for
/// each omitted field of a [`VmUpdate`] that 0.1.0 knew, and a body that has them all is read so.
fn nulls(json: &[u8]) -> Vec<String> {
    let fields = fields(json);
    let always_written =
        self::fields(&serde_json::to_vec(&VmUpdate::default()).unwrap_or_default());
    if always_written.keys().all(|name| fields.contains_key(name)) {
        return Vec::new();
    }
    let nulls = fields
        .into_iter()
        .filter(|(name, value)| value.is_null() && name != "revision");
    nulls.map(|(name, _)| name).collect()
}

fn setting(field: &str) -> Option<VmSetting> {
    serde_json::from_value(field.into()).ok()
}

/// The settings that the body of `vm_update` clears with `null`.
pub(super) fn cleared_settings(json: &[u8]) -> Vec<VmSetting> {
    nulls(json).iter().filter_map(|it| setting(it)).collect()
}

/// Refuses a `null` in a `PATCH` that would otherwise have no effect.
pub(super) fn check_nulls(endpoint: &Info, json: &[u8]) -> Result<(), ApiError> {
    if endpoint.method != Method::Patch {
        return Ok(());
    }
    let updates = [
        endpoints::vm_update.info.name,
        endpoints::vm_pending_update.info.name,
    ];
    let clears = |field: &str| updates.contains(&endpoint.name) && setting(field).is_some();
    match nulls(json).into_iter().find(|field| !clears(field)) {
        None => Ok(()),
        Some(field) => Err(ApiError::new(
            ErrorCode::Invalid,
            format!("`{field}` cannot be null"),
            "omit the field to keep its value; an empty string, list or object removes the content",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(json: &str) -> String {
        let error = serde_json::from_str::<VmUpdate>(json).unwrap_err();
        unreadable(json.as_bytes(), &error).message
    }

    #[test]
    fn a_refusal_names_the_field_and_no_position() {
        for (json, start) in [
            (r#"{"name":"a/b"}"#, "invalid value for `name`: '/'"),
            (
                r#"{"name":"a/b","vcpus":1}"#,
                "invalid value for `name`: '/'",
            ),
            (
                "{\n\"notes\":\"\\\":{\",\n\"tags\":[\"a\",\"b,c\"]}",
                "invalid value for `tags`: ','",
            ),
            (
                r#"{"nics":[{"network":"a"},{"network":"/"}]}"#,
                "invalid value for `nics.network`",
            ),
            (
                r#"{"nics":"secret, expected secret"}"#,
                "invalid value for `nics`: invalid type: string, expected a sequence",
            ),
            (r#"{"vcpus":300,"name":"a"}"#, "invalid value for `vcpus`"),
            (
                r#"{"colour":1}"#,
                "invalid request body: unknown field `colour`",
            ),
            (r#"{"name":"#, "the request body is not valid JSON"),
        ] {
            let message = message(json);
            assert!(
                message.starts_with(start) && !message.contains("column"),
                "{message}"
            );
        }
    }

    #[test]
    fn null_clears_or_is_refused_except_from_the_typed_client() {
        let check = |json: &[u8]| check_nulls(&endpoints::vm_update.info, json);
        let typed = serde_json::to_vec(&VmUpdate::default()).unwrap();
        // A further field would make the bodies of the 0.6.0 clients incomplete.
        assert_eq!(fields(&typed).len(), 20);
        assert!(check(&typed).is_ok() && cleared_settings(&typed).is_empty());
        let clears = br#"{"revision":null,"memory_max":null}"#;
        assert!(check(clears).is_ok());
        assert_eq!(cleared_settings(clears), [VmSetting::MemoryMax]);
        assert_eq!(
            check(br#"{"name":null}"#).unwrap_err().code,
            ErrorCode::Invalid
        );
    }
}
