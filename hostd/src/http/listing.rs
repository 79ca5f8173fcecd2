//! Paging and filtering for every list. Filters apply to an item's JSON form.

use api::endpoints::{LIMIT_MAX, REVISION, TOTAL};
use api::projects::ObjectKind;
use api::{ApiError, ErrorCode};
use axum::extract::Query;
use axum::http::{Uri, header};
use axum::response::IntoResponse;
use hostd_state::State;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::call::{Call, Reply};
use super::error::{bad_request, internal};

/// The default page size of tasks and audit records.
pub(super) const RECENT: usize = 100;
const CONDITIONS_MAX: usize = 16;

/// The parsed `search` and `filter` parameters, in lower case.
pub(super) struct Filter {
    search: String,
    /// The search in the API's spelling, if it is an IP or MAC address.
    address: Option<String>,
    conditions: Vec<(Vec<String>, String)>,
    /// The `start_after` parameter, unchanged.
    pub(super) start_after: String,
}

impl Filter {
    pub(super) fn parse(uri: &Uri) -> Result<Self, ApiError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Params {
            search: String,
            filter: String,
            start_after: String,
        }
        let Query(Params {
            search,
            filter,
            start_after,
        }) = Query::try_from_uri(uri).map_err(|error| bad_request(error.body_text()))?;
        let conditions: Option<Vec<_>> = filter
            .split_terminator(',')
            .map(|condition| {
                let (field, value) = condition.split_once(':')?;
                Some((
                    field.split('.').map(str::to_owned).collect(),
                    value.to_lowercase(),
                ))
            })
            .collect();
        let conditions = conditions
            .filter(|all| all.len() <= CONDITIONS_MAX)
            .ok_or_else(|| {
                bad_request(format!(
                    "`filter` takes up to {CONDITIONS_MAX} comma-separated `field:value` conditions"
                ))
            })?;
        Ok(Self {
            search: search.to_lowercase(),
            address: api::vm_usage::canonical_address(&search),
            conditions,
            start_after,
        })
    }

    fn is_empty(&self) -> bool {
        self.search.is_empty() && self.conditions.is_empty()
    }

    fn matches(&self, item: &Value) -> bool {
        (self.search.is_empty()
            || [&self.search]
                .into_iter()
                .chain(&self.address)
                .any(|it| contains(item, it)))
            && (self.conditions.iter()).all(|(path, wanted)| equals(item, path, wanted))
    }
}

/// Appends the JSON of the item with the given index.
type WriteItem<'a> = &'a dyn Fn(usize, &mut Vec<u8>) -> serde_json::Result<()>;

impl Call {
    /// Replies with the requested page of the matching items.
    pub(super) fn page<T: Serialize>(
        &self,
        items: Vec<T>,
        revision: u64,
        default_limit: usize,
    ) -> Result<Reply, ApiError> {
        let write = |index: usize, json: &mut Vec<u8>| serde_json::to_writer(json, &items[index]);
        self.page_of(items.len(), &write, revision, default_limit)
    }

    /// Lists a kind of object that is numerous and cannot be shared. Unless a filter has to see every
    /// item, only those on the requested page are read.
    pub(super) fn list_paged<T: Serialize>(
        &self,
        kind: ObjectKind,
        view: impl Fn(&State, Uuid) -> Option<T>,
    ) -> Result<Reply, ApiError> {
        let reads_all = !self.filter.is_empty();
        let (offset, limit) = match reads_all {
            true => (0, usize::MAX),
            false => self.window(usize::MAX)?,
        };
        let ((items, total), revision) = self.look(|state| {
            let ids = self.admission.listed(state, kind);
            let total = ids.len();
            let page = ids.skip(offset).take(limit);
            (
                page.filter_map(|id| view(state, *id)).collect::<Vec<T>>(),
                total,
            )
        })?;
        if reads_all {
            return self.page(items, revision, usize::MAX);
        }
        let write = |index: usize, json: &mut Vec<u8>| serde_json::to_writer(json, &items[index]);
        list_reply(&mut (0..items.len()), &write, total, revision)
    }

    /// The requested offset and limit.
    fn window(&self, default_limit: usize) -> Result<(usize, usize), ApiError> {
        let limit = match self.query("limit") {
            None => default_limit,
            Some(limit @ 1..=LIMIT_MAX) => limit as usize,
            Some(other) => {
                return Err(ApiError::new(
                    ErrorCode::Invalid,
                    format!("`limit={other}` is out of range"),
                    format!("use a value from 1 to {LIMIT_MAX}"),
                ));
            }
        };
        let offset = usize::try_from(self.query("offset").unwrap_or(0));
        Ok((offset.unwrap_or(usize::MAX), limit))
    }

    /// The part of `page` that all item types share.
    fn page_of(
        &self,
        count: usize,
        write: WriteItem<'_>,
        revision: u64,
        default_limit: usize,
    ) -> Result<Reply, ApiError> {
        let (offset, limit) = self.window(default_limit)?;
        let mut listed: Vec<usize> = (0..count).collect();
        if !self.filter.is_empty() {
            let mut json = Vec::new();
            listed.retain(|index| {
                json.clear();
                let item = write(*index, &mut json).and_then(|()| serde_json::from_slice(&json));
                item.is_ok_and(|item: Value| self.filter.matches(&item))
            });
        }
        let total = listed.len();
        let mut page = listed.into_iter().skip(offset).take(limit);
        list_reply(&mut page, write, total, revision)
    }
}

/// An [`api::endpoints::List`] of the items with these indexes.
fn list_reply(
    page: &mut dyn Iterator<Item = usize>,
    write: WriteItem<'_>,
    total: usize,
    revision: u64,
) -> Result<Reply, ApiError> {
    let mut body = br#"{"items":["#.to_vec();
    for (position, index) in page.enumerate() {
        if position > 0 {
            body.push(b',');
        }
        write(index, &mut body).map_err(|e| internal("could not encode the response", &e))?;
    }
    body.extend(format!(r#"],"revision":{revision}}}"#).bytes());
    let headers = [(TOTAL, total as u64), (REVISION, revision)];
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    Ok(Reply::Raw((headers, content_type, body).into_response()))
}

fn contains(value: &Value, wanted: &str) -> bool {
    match value {
        Value::String(text) => text.to_lowercase().contains(wanted),
        Value::Array(items) => items.iter().any(|item| contains(item, wanted)),
        // Every VM has the same words in `can`.
        Value::Object(fields) => fields
            .iter()
            .any(|(name, field)| name != "can" && contains(field, wanted)),
        _ => false,
    }
}

fn equals(value: &Value, path: &[String], wanted: &str) -> bool {
    match (value, path) {
        (Value::Array(items), _) => items.iter().any(|item| equals(item, path, wanted)),
        (Value::Object(_), [field, rest @ ..]) => equals(&value[field], rest, wanted),
        (Value::Null, _) => wanted == "null",
        (Value::String(text), []) => text.to_lowercase() == wanted,
        (_, []) => wanted.parse::<Value>().is_ok_and(|wanted| wanted == *value),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_reach_into_arrays_and_ignore_case() {
        let vm = serde_json::json!({
            "name": "Zürich 1", "vcpus": 2, "nics": [{"mac": "a:b", "address": "10.0.0.7"}], "can": ["start"],
        });
        let parse = |query| Filter::parse(&format!("/?{query}").parse().unwrap());
        for (query, expected) in [
            ("search=Z%C3%9Crich+1", true),
            ("search=start", false),
            ("search=010.0.0.07", true),
            ("filter=vcpus:2,nics.mac:A:B", true),
            ("filter=vcpus:2,name:z", false),
            ("filter=zone:null", true),
            ("filter=vcpus.x:2", false),
        ] {
            assert_eq!(parse(query).unwrap().matches(&vm), expected, "{query}");
        }
        assert!(parse("filter=name").is_err() && parse("search=a&search=b").is_err());
    }
}
