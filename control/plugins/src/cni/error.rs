//! CNI errors: a code from the specification (section 5, "Error") and a message.

use serde_json::{Value, json};
use thiserror::Error;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub(super) struct CniError {
    code: Code,
    message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    IncompatibleVersion,
    UnsupportedField,
    InvalidEnvironment,
    Io,
    Decode,
    InvalidConfig,
    TryAgainLater,
    NotAvailable,
    /// The daemon rejected a request, or an attachment is broken.
    Heddle,
    /// The code that the IPAM plug-in returned.
    Delegated(u64),
}

impl CniError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(super) fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    pub(super) fn message(&self) -> &str {
        &self.message
    }

    pub(super) fn to_json(&self, version: &str) -> Value {
        let code = match self.code {
            Code::IncompatibleVersion => 1,
            Code::UnsupportedField => 2,
            Code::InvalidEnvironment => 4,
            Code::Io => 5,
            Code::Decode => 6,
            Code::InvalidConfig => 7,
            Code::TryAgainLater => 11,
            Code::NotAvailable => 50,
            Code::Heddle => 100,
            Code::Delegated(code) => code,
        };
        json!({ "cniVersion": version, "code": code, "msg": self.message })
    }
}

impl From<client::Error> for CniError {
    fn from(error: client::Error) -> Self {
        Self::new(Code::Heddle, error.to_string())
    }
}
