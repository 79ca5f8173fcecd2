//! API tokens that are created with other API tokens, what a token may do to its owner's other
//! credentials, and rotation.
//!
//! A token that is created with an API token is its child: it holds no more than its parent,
//! expires no later, and is revoked with it. Rotation replaces a token's secret and keeps its ID,
//! so its parent, children and grants stay in place.

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::ids::TokenId;
use api::units::Millis;
use api::users::{Secret, TokenKind};
use serde::{Deserialize, Serialize};

use crate::records::users::{PreviousSecret, Rotation, TokenRecord};
use crate::records::{Outcome, Refused, State};
use crate::rules::access::Rights;
use crate::transitions::users::API_TOKENS_MAX;
use crate::transitions::{Step, identity};

/// The most tokens that descend from one restricted token.
pub const RESTRICTED_DESCENDANTS_MAX: usize = 32;
/// The part of a user's allowance that restricted tokens cannot use.
const RESERVED: usize = 64;

/// A change to an API token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum TokenChange {
    /// Allows or forbids the token to rotate itself.
    Renewable {
        on: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// Replaces the secret on behalf of the owner or an ancestor. The old secret ends at once.
    Rotate { hash: Secret },
    /// Replaces the secret on behalf of the token itself, which proved the secret `presented`.
    Renew { hash: Secret, presented: Secret },
    /// Ends the previous secret, because the secret `hash` has been used.
    Confirm { hash: Secret },
}

impl State {
    /// Whether `acting` may revoke `target` or change its grants without being an administrator.
    pub fn token_manages(&self, acting: &TokenRecord, target: &TokenRecord) -> bool {
        acting.user == target.user
            && (acting.kind == TokenKind::Session
                || acting.id == target.id
                || self.token_descends(target, acting.id)
                || (!acting.is_restricted() && self.token_covers(acting, target)))
    }

    /// Whether `acting` may obtain a secret of `target`, or let `target` renew itself. Neither
    /// gives `acting` more access, or access for longer, than it can have by creating a token.
    pub fn token_controls(&self, acting: &TokenRecord, target: &TokenRecord) -> bool {
        match acting.kind {
            TokenKind::Session => acting.user == target.user && self.token_covers(acting, target),
            TokenKind::Api => self.token_descends(target, acting.id),
        }
    }

    fn token_covers(&self, acting: &TokenRecord, target: &TokenRecord) -> bool {
        Rights::of_token(self, acting).covers(self, &Rights::of_token(self, target))
    }

    /// Keeps restricted tokens from using up their owner's allowance.
    ///
    /// # Errors
    /// `acting` cannot create another API token.
    fn check_token_allowance(&self, acting: &TokenRecord, now: Millis) -> Result<(), Refused> {
        let lineage = [acting].into_iter().chain(self.token_ancestors(acting));
        let Some(root) = lineage.filter(|token| token.is_restricted()).last() else {
            return Ok(());
        };
        let owned = self.tokens().filter(|token| {
            token.user == acting.user && token.kind == TokenKind::Api && now < token.expires_at
        });
        let owned: Vec<_> = owned.collect();
        let descendants = owned.iter().filter(|it| self.token_descends(it, root.id));
        let shared = API_TOKENS_MAX - RESERVED;
        if descendants.count() < RESTRICTED_DESCENDANTS_MAX && owned.len() < shared {
            return Ok(());
        }
        Err(Refused::exhausted(
            format!(
                "a token below the operator role can create at most {RESTRICTED_DESCENDANTS_MAX} tokens, and none once its owner has {shared}"
            ),
            "revoke unused tokens, or sign in to create the token",
        ))
    }
}

/// The token of the request. Refuses a request that was in flight when its token ended.
pub(crate) fn acting<'a>(step: &'a Step<'_>) -> Result<Option<&'a TokenRecord>, Refused> {
    let Some(id) = step.token else {
        return Ok(None);
    };
    let token = step.state.token(id).filter(|it| step.at < it.expires_at);
    token.map(Some).ok_or_else(revoked)
}

fn revoked() -> Refused {
    Refused::new(
        ErrorCode::Unauthenticated,
        "the token was revoked or expired during the request",
        "sign in again",
    )
}

/// Makes a new API token the child of the request's API token, if there is one.
pub(crate) fn adopt(step: &Step<'_>, token: &mut TokenRecord) -> Result<(), Refused> {
    if token.kind != TokenKind::Api {
        return Ok(());
    }
    let Some(parent) = acting(step)?.filter(|it| it.kind == TokenKind::Api) else {
        return Ok(());
    };
    if parent.user != token.user || token.role > parent.role {
        return Err(Refused::new(
            ErrorCode::Forbidden,
            format!(
                "a token's role cannot exceed that of its parent `{}`",
                parent.name
            ),
            "choose a lower role",
        ));
    }
    step.state.check_token_allowance(parent, step.at)?;
    token.parent = Some(parent.id);
    token.expires_at = token.expires_at.min(parent.expires_at);
    Ok(())
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    id: TokenId,
    change: &TokenChange,
) -> Result<Outcome, Refused> {
    acting(step)?;
    let old = step.state.token(id).cloned();
    let old = old.ok_or_else(|| Refused::not_found("token", id))?;
    if old.kind != TokenKind::Api {
        return Err(Refused::invalid(
            "a session cannot be rotated or renewed",
            "sign in again, or create an API token",
        ));
    }
    let mut token = old.clone();
    match change {
        TokenChange::Renewable { on, revision } => {
            Refused::if_changed("token", &old.name, *revision, old.revision)?;
            (token.renewable, token.revision) = (*on, step.revision);
        }
        TokenChange::Rotate { hash } => rotate(step, &mut token, hash, None)?,
        TokenChange::Renew { hash, presented } => {
            let expires_at = token.secret_expiry(&presented.0);
            let expires_at = expires_at.filter(|it| step.at < *it).ok_or_else(revoked)?;
            if !token.renewable {
                return Err(Refused::new(
                    ErrorCode::Forbidden,
                    format!("token `{}` is not allowed to renew itself", token.name),
                    format!("its owner can sign in and run `lqx token set {id} --renewable true`"),
                ));
            }
            let previous = PreviousSecret {
                hash: presented.clone(),
                expires_at,
            };
            rotate(step, &mut token, hash, Some(previous))?;
        }
        TokenChange::Confirm { hash } => {
            if let Some(rotation) = token.rotation.as_mut().filter(|_| old.hash == *hash) {
                rotation.previous = None;
            }
        }
    }
    if token != old {
        let hashes = &mut step.state.token_hashes;
        for hash in old.hashes() {
            hashes.remove(hash);
        }
        hashes.extend(token.hashes().map(|hash| (hash.clone(), id)));
        step.state.tokens.insert(id, token);
        step.changed(Noun::Token, id.0, ChangeOp::Put);
    }
    Ok(Outcome::object(id.0))
}

/// Never shortens the token's life, so that its children still expire no later than the token.
fn rotate(
    step: &Step<'_>,
    token: &mut TokenRecord,
    hash: &Secret,
    previous: Option<PreviousSecret>,
) -> Result<(), Refused> {
    let state = &*step.state;
    if token.expires_at <= step.at {
        return Err(Refused::invalid(
            format!("token `{}` has expired", token.name),
            "create a new token",
        ));
    }
    if state.token_hashes.contains_key(&hash.0) {
        return Err(Refused::exists("token", token.id));
    }
    let lifetime = match &token.rotation {
        Some(rotation) => rotation.lifetime,
        None => Millis(token.expires_at.0.saturating_sub(token.created_at.0)),
    };
    let parent = state.token_ancestors(token).next();
    let limits = [
        parent.map(|parent| parent.expires_at),
        identity::api_token_limit(state, token.user),
    ];
    let renewed = Millis(step.at.0.saturating_add(lifetime.0));
    let renewed = limits.into_iter().flatten().fold(renewed, Millis::min);
    token.expires_at = token.expires_at.max(renewed);
    token.hash = hash.clone();
    token.rotation = Some(Rotation {
        at: step.at,
        lifetime,
        previous,
    });
    Ok(())
}
