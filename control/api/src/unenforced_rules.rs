//! `/v1/unenforced-rules`: the access rules that Docker Engine shows, and that have not reached
//! heddle.

use serde::Deserialize;
use serde_json::Value;
use switch::access::Gap;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// The body of `PUT /v1/unenforced-rules`.
#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct UnenforcedRules {
    /// They replace those of the last request.
    gaps: Vec<Gap>,
}

impl Api {
    pub(crate) fn set_unenforced_rules(&self, body: Value) -> Reply {
        let UnenforcedRules { gaps } = body::parse(body)?;
        self.daemon.borrow_mut().switch_mut().access.set_unenforced_rules(gaps);
        Ok(ApiResponse::empty())
    }
}
