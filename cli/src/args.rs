//! Arguments and value parsers that several commands share.

use std::str::FromStr;
use std::time::Duration;

use api::names::Ref;
use clap::Args;

use crate::failure::Failure;

/// Declares the command-line form of an API enum whose variants have the same names.
macro_rules! choices {
    ($(#[$meta:meta])* $name:ident => $api:ty { $($(#[$help:meta])* $variant:ident,)+ }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
        $(#[$meta])*
        pub(crate) enum $name {
            $($(#[$help])* $variant,)+
        }

        impl From<$name> for $api {
            fn from(choice: $name) -> Self {
                match choice {
                    $($name::$variant => Self::$variant,)+
                }
            }
        }
    };
}
pub(crate) use choices;

/// Whether and how long a command waits for its task.
#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// Return as soon as the request is accepted
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Maximum time to wait; the task continues after a timeout
    #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) timeout: Duration,
}

impl Wait {
    /// The message to print: `done`, or with `--no-wait` the operation that is still in progress.
    pub(crate) fn outcome(&self, doing: &str, done: String) -> String {
        match self.no_wait {
            true => format!("{doing} in the background; see `lqx task list`"),
            false => done,
        }
    }
}

pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: u64 = text
        .parse()
        .map_err(|_| format!("`{text}` is not a whole number of seconds"))?;
    // Capped so that adding the result to an `Instant` cannot overflow.
    Ok(Duration::from_secs(seconds.min(u32::MAX.into())))
}

pub(crate) fn uuid(text: &str) -> Result<uuid::Uuid, String> {
    api::spelling::uuid(text).ok_or_else(|| "expected a UUID of 32 hexadecimal digits".to_owned())
}

pub(crate) fn yes_or_no(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "true" | "on" => Ok(true),
        "no" | "false" | "off" => Ok(false),
        _ => Err("expected `yes` or `no`".to_owned()),
    }
}

/// Parses a name or ID that is part of a larger argument.
pub(crate) fn reference(text: &str) -> Result<Ref, Failure> {
    text.parse()
        .map_err(|error| Failure::Usage(format!("`{text}`: {error}")))
}

/// A setting that an empty argument clears.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Clearable<T>(pub(crate) Option<T>);

impl<T: FromStr> FromStr for Clearable<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let value = (!text.is_empty()).then(|| text.parse());
        value.transpose().map(Self)
    }
}

/// A comma-separated list, which may be empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommaList<T>(pub(crate) Vec<T>);

impl<T> CommaList<T> {
    fn parse<E>(text: &str, item: impl Fn(&str) -> Result<T, E>) -> Result<Self, E> {
        let items = text.split(',').map(str::trim);
        let items = items.filter(|item| !item.is_empty()).map(item);
        items.collect::<Result<_, _>>().map(Self)
    }
}

impl CommaList<api::names::Name> {
    pub(crate) fn of_tags(text: &str) -> Result<Self, String> {
        Self::parse(text, api::names::Name::tag).map_err(|error| error.to_string())
    }
}

impl<T: FromStr> FromStr for CommaList<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text, str::parse)
    }
}
