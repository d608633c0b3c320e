//! An endpoint's policy: its compiled ACL and its DSCP marking.

mod rules;

use std::sync::Arc;

use crate::packet::class::Codepoint;

pub use rules::{Direction, Flow, Ranges, Rule, Rules};

/// An endpoint's ACL and DSCP marking.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// The endpoint's ACL; `None` if only its network's rules apply.
    pub rules: Option<Arc<Rules>>,
    /// The DSCP to set on the packets that the endpoint sends.
    pub marking: Option<Codepoint>,
}
