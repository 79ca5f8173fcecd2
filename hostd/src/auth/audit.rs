//! Who did what: each write carries its record in the command's `Meta`, so that both are agreed on together.

use api::access::Action;
use api::endpoints::{Info, Rule};
use api::ids::{AuditId, RequestId};
use api::units::Millis;
use api::users::{AuditRecord, TokenKind};
use hostd_state::{Feature, State};

use super::{Caller, Origin};

/// Longest object name kept: a caller chooses it.
const OBJECT_LEN_MAX: usize = 128;
/// The same for a project, a backup and a path in it.
const PATH_LEN_MAX: usize = 1024;

/// Whether the endpoint reads files in a backup, which is recorded with the path.
pub(crate) fn names_a_path(endpoint: &Info) -> bool {
    matches!(endpoint.rule(), Rule::Requires(Action::BackupFiles, _))
}

/// The record of a call. `outcome` is what is known so far; `apply` writes its own judgement over it.
pub fn record(
    caller: &Caller,
    from: Origin,
    endpoint: &Info,
    object: &str,
    request: RequestId,
    outcome: &str,
) -> AuditRecord {
    let object_len_max = match names_a_path(endpoint) {
        true => PATH_LEN_MAX,
        false => OBJECT_LEN_MAX,
    };
    AuditRecord {
        id: AuditId::mint(),
        at: Millis::now(),
        who: caller.who().to_owned(),
        from: from.to_string(),
        action: endpoint.name.to_owned(),
        object: object.chars().take(object_len_max).collect(),
        outcome: outcome.to_owned(),
        request_id: request.to_string(),
        token: None,
        token_name: None,
        repeats: 0,
        subject: None,
        title: None,
    }
}

/// Adds the caller's API token to a record, if all hosts can store it.
pub fn with_token(mut record: AuditRecord, state: &State, caller: &Caller) -> AuditRecord {
    let token = caller.token_in(state);
    // A token that was revoked during the request is still named by its ID.
    let is_session = token.is_some_and(|token| token.kind == TokenKind::Session);
    if state.has(Feature::AuditClasses) && !is_session {
        record.token = caller.token();
        record.token_name = token.map(|token| token.name.to_string());
    }
    record
}
