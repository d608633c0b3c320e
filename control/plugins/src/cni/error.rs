//! CNI errors: a code from the specification (section 5, "Error") and a message.

use serde_json::{Value, json};
use thiserror::Error;

pub(super) type Result<T, E = CniError> = std::result::Result<T, E>;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub(super) struct CniError {
    code: u64,
    message: String,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Code {
    IncompatibleVersion = 1,
    UnsupportedField = 2,
    InvalidEnvironment = 4,
    Io = 5,
    Decode = 6,
    InvalidConfig = 7,
    TryAgainLater = 11,
    NotAvailable = 50,
    /// The daemon rejected a request, or an attachment is broken.
    Heddle = 100,
}

impl Code {
    pub(super) fn error(self, message: impl ToString) -> CniError {
        CniError { code: self as u64, message: message.to_string() }
    }
}

impl CniError {
    /// The failure of an IPAM plugin, with its code if it returned one.
    pub(super) fn from_ipam(code: Option<u64>, message: String) -> Self {
        Self { code: code.unwrap_or(Code::Io as u64), message }
    }

    pub(super) fn with_code(self, code: Code) -> Self {
        code.error(self.message)
    }

    pub(super) fn to_json(&self, version: &str) -> Value {
        json!({ "cniVersion": version, "code": self.code, "msg": self.message })
    }
}

impl From<client::Error> for CniError {
    fn from(error: client::Error) -> Self {
        Code::Heddle.error(error)
    }
}

impl From<crate::acl::Misspelt> for CniError {
    fn from(error: crate::acl::Misspelt) -> Self {
        Code::UnsupportedField.error(error)
    }
}

impl From<netdev::netlink::Error> for CniError {
    fn from(error: netdev::netlink::Error) -> Self {
        Code::Io.error(error)
    }
}
