//! What the `delete` commands of VMs, volumes, templates, images and backups have in common.

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::costs::PlannedRequest;
use api::endpoints::{Endpoint, NoBody, ReplyBody};
use api::names::Ref;
use api::projects::ObjectKind;
use api::units::Millis;
use clap::Args;
use uuid::Uuid;

use super::dry_run::Confirm;
use crate::failure::Failure;
use crate::output::{Output, note, time, word};

/// The options of a command that moves an object to the trash.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Deletion {
    /// Delete permanently instead of moving to the trash; requires the `destroy` action
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// The deletion of one object.
pub(crate) struct Request<'a, R> {
    pub(crate) endpoint: &'a Endpoint<NoBody, R>,
    pub(crate) kind: ObjectKind,
    pub(crate) object: &'a Ref,
    /// Query parameters besides `purge`.
    pub(crate) query: Vec<(&'static str, u64)>,
}

impl<'a, R: ReplyBody> Request<'a, R> {
    pub(crate) fn new(
        endpoint: &'a Endpoint<NoBody, R>,
        kind: ObjectKind,
        object: &'a Ref,
    ) -> Self {
        Self {
            endpoint,
            kind,
            object,
            query: Vec::new(),
        }
    }
}

/// A deletion that may be sent.
pub(crate) struct Confirmed<'a, R> {
    pub(crate) client: Client,
    pub(crate) request: Request<'a, R>,
    /// False below feature level 8, where every deletion is final.
    pub(crate) has_trash: bool,
    output: Output,
}

impl Deletion {
    /// Asks on a terminal. Returns `None` after printing a dry run.
    pub(crate) async fn confirm<'a, R: ReplyBody>(
        self,
        client: &Client,
        mut request: Request<'a, R>,
        output: Output,
    ) -> Result<Option<Confirmed<'a, R>>, Failure> {
        let has_trash = match client.trash_settings_get().await {
            Err(error) if error.code() == Some(ErrorCode::NotFound) => false,
            settings => settings?.available,
        };
        // A host of 0.6.0 refuses the parameter.
        (request.query).extend((self.purge && has_trash).then_some(("purge", 1)));
        let (kind, object) = (request.kind, request.object);
        let mut planned = PlannedRequest::new(
            request.endpoint.info.name,
            &[(word(&kind).as_str(), object)],
        );
        let query = request.query.iter();
        (planned.parameters).extend(query.map(|(name, it)| ((*name).to_owned(), it.to_string())));
        let (planned, question) = ([planned], format!("Delete {} {object}?", kind.noun()));
        let client = self.confirm.ask(client, &planned, Some(&question), output);
        Ok(client.await?.map(|client| Confirmed {
            client,
            request,
            has_trash,
            output,
        }))
    }
}

impl<R: ReplyBody> Confirmed<'_, R> {
    /// Sends the reference as given, because the audit log records it and an ID means little later.
    pub(crate) async fn send(&self) -> Result<R::Value, ClientError> {
        let Request {
            endpoint,
            object,
            query,
            ..
        } = &self.request;
        self.client.call(*endpoint, &[object], query, &()).await
    }

    /// Says how to undo the deletion, or that it is final. JSON output stays free of notes.
    pub(crate) fn note_outcome(&self, id: Uuid, restorable_until: Option<Millis>) {
        let text = match (restorable_until.map(time), self.has_trash) {
            (Some(until), _) => {
                format!("in the trash until {until}; undo with `lqx trash restore {id}`")
            }
            (None, true) => "this deletion is final".to_owned(),
            (None, false) => {
                "this deletion is final: the trash needs 0.7.0 or later on all hosts".to_owned()
            }
        };
        if !self.output.is_json() {
            note(&text);
        }
    }
}
