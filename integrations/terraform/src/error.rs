//! Why an operation of the provider failed.

use std::error::Error as _;

use api::ErrorCode;
use api::client::ClientError;

/// A failure that Terraform shows as a diagnostic.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] ClientError),
    #[error("{0}")]
    Config(String),
    #[error("could not read {path}")]
    File {
        path: String,
        source: std::io::Error,
    },
    #[error("{cause}")]
    Advised { cause: Box<Error>, advice: String },
    #[error("the operation was interrupted")]
    Interrupted,
    #[error("Terraform sent a value that the provider cannot decode: {0}")]
    Decode(String),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Api(error) => error.code(),
            _ => None,
        }
    }

    /// The cluster's more specific code.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Api(ClientError::Refused { error, .. } | ClientError::TaskFailed(error)) => {
                error.reason.as_deref()
            }
            _ => None,
        }
    }

    /// Adds what the user can do in Terraform about the error.
    pub fn advise(self, advice: impl Into<String>) -> Self {
        Self::Advised {
            cause: Box::new(self),
            advice: advice.into(),
        }
    }

    /// The text below a diagnostic's summary.
    pub fn detail(&self) -> String {
        match self {
            Self::Advised { advice, .. } => advice.clone(),
            Self::Api(ClientError::Refused { error, .. } | ClientError::TaskFailed(error)) => {
                match &error.request_id {
                    Some(id) => format!("{}\n\nRequest ID: {id}", error.hint),
                    None => error.hint.clone(),
                }
            }
            other => other.source().map(ToString::to_string).unwrap_or_default(),
        }
    }
}

/// Turns `not_found` into `None`.
pub fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
        other => other.map(Some),
    }
}
