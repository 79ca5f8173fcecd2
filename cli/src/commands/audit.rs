//! `lqx audit`.

use std::collections::BTreeSet;

use api::client::Client;
use api::users::AuditRecord;
use clap::Args;

use crate::failure::Failure;
use crate::output::{Output, keep_newest, time};

/// The most records that the API returns at once.
const PAGE: u64 = 1000;

#[derive(Debug, Args)]
pub(super) struct Audit {
    /// Accepts `lqx audit list`, like the other nouns.
    #[arg(hide = true, value_parser = ["list", "ls"])]
    _verb: Option<String>,
    /// Maximum number of records
    #[arg(long, default_value = "100", value_name = "N")]
    limit: usize,
    /// Only records whose user contains this text
    #[arg(long, value_name = "TEXT")]
    user: Option<String>,
    /// Only records whose action contains this text, such as vm_delete
    #[arg(long, value_name = "TEXT")]
    action: Option<String>,
    /// Only records whose object contains this text, also after the object's deletion
    #[arg(long, value_name = "TEXT")]
    object: Option<String>,
    /// Only records of the API token with this name or ID
    #[arg(long, value_name = "NAME")]
    with_token: Option<String>,
}

impl Audit {
    fn matches(&self, record: &AuditRecord) -> bool {
        let contains = |field: &str, filter: &Option<String>| {
            let filter = filter.as_deref().unwrap_or_default();
            field.to_lowercase().contains(&filter.to_lowercase())
        };
        let id = record.token.map(|id| id.to_string()).unwrap_or_default();
        let name = record.token_name.as_deref().unwrap_or_default();
        let is_token = |it: &String| *it == id || it.to_lowercase() == name.to_lowercase();
        contains(&record.who, &self.user)
            && (contains(&record.action, &self.action) || contains(&record.title(), &self.action))
            && (contains(&object(record), &self.object) || contains(&record.object, &self.object))
            && self.with_token.as_ref().is_none_or(is_token)
    }
}

pub(super) async fn run(client: &Client, audit: &Audit, output: Output) -> Result<(), Failure> {
    let mut page = client.audit_list(Some(PAGE)).await?.items;
    let (mut records, mut seen) = (Vec::new(), BTreeSet::new());
    for number in 1.. {
        let full = page.len() as u64 == PAGE;
        // New records shift the pages, so a record can appear twice.
        page.retain(|record| seen.insert(record.id));
        let more = full && !page.is_empty();
        records.extend(page.into_iter().filter(|record| audit.matches(record)));
        if !more || records.len() > audit.limit {
            break;
        }
        page = client
            .audit_page(Some(PAGE), Some(number * PAGE))
            .await?
            .items;
    }
    keep_newest(&mut records, audit.limit);
    let headers = ["time", "user", "from", "action", "object", "host", "result"];
    output.list(&records, &headers, |record| {
        let (title, object) = (record.title(), object(record));
        let record = record.clone();
        let token = record.token_name.or(record.token.map(|id| id.to_string()));
        vec![
            time(record.at),
            match token {
                Some(token) => format!("{} (token {token})", record.who),
                None => record.who,
            },
            record.from,
            title,
            object,
            (record.subject.and_then(|it| it.host_name)).unwrap_or_default(),
            match record.repeats {
                0 => record.outcome,
                more => format!("{} ({} times)", record.outcome, more.saturating_add(1)),
            },
        ]
    })
}

/// The object as the request gave it, with the name in place of an ID.
fn object(record: &AuditRecord) -> String {
    match &record.subject {
        Some(subject) => record
            .object
            .replace(&subject.id.to_string(), &subject.name),
        None => record.object.clone(),
    }
}
