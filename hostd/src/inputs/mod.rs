//! Prepares what users type and upload, before it becomes a command.
//!
//! The state machine's own checks cannot change, because old logs must replay to the same state.
//! Whatever accepts more spellings, or refuses more mistakes, is here.

pub(crate) mod pools;
pub(crate) mod spelling;
pub(crate) mod user_data;
