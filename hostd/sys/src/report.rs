//! An error and its causes, printed once, at the edge.

use std::error::Error;

use api::FaultCode;

/// The error and all its causes on one line: `could not x: could not y: no such file`.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let sentence = error.to_string();
        // Transparent wrappers say the same twice.
        if !text.ends_with(&sentence) {
            text.push_str(": ");
            text.push_str(&sentence);
        }
        cause = error.source();
    }
    text
}

/// Builds a fault from a stable code, its cause and the remedy.
pub fn fault(code: FaultCode, cause: impl Into<String>, next: &str) -> hostd_state::Fault {
    hostd_state::Fault::new(code, cause, next)
}
