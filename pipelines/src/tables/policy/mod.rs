//! An endpoint's policy: its compiled ACL and its DSCP marking.

mod rules;

use std::sync::Arc;

use crate::packet::class::Codepoint;

pub use rules::{Direction, Flow, Ranges, Rule, Rules};

/// What is special about an endpoint's packets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// Who may talk with it; `None` if only its network's rules count.
    pub rules: Option<Arc<Rules>>,
    /// How what it sends is marked.
    pub marking: Option<Codepoint>,
}
