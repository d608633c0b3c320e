//! Why something is not done, in a runtime's words.

use serde_json::{Value, json};

/// Why something is not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    code: u64,
    message: String,
}

/// Those of the specification, and one of our own.
impl Refusal {
    pub(super) const VERSION: u64 = 1;
    pub(super) const FIELD: u64 = 2;
    pub(super) const ENVIRONMENT: u64 = 4;
    pub(super) const IO: u64 = 5;
    pub(super) const DECODE: u64 = 6;
    pub(super) const CONFIG: u64 = 7;
    pub(super) const TRY_AGAIN: u64 = 11;
    pub(super) const NOT_AVAILABLE: u64 = 50;
    /// heddle was asked, and says no.
    pub(super) const HEDDLE: u64 = 100;

    pub(super) fn new(code: u64, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// The same with another code.
    pub(super) fn with(self, code: u64) -> Self {
        Self { code, ..self }
    }

    pub(super) fn message(&self) -> &str {
        &self.message
    }

    pub(super) fn to_json(&self, version: &str) -> Value {
        json!({ "cniVersion": version, "code": self.code, "msg": self.message })
    }
}

impl From<client::Error> for Refusal {
    fn from(error: client::Error) -> Self {
        Self::new(Self::HEDDLE, error.to_string())
    }
}
