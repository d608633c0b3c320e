//! The error stage: ICMP errors and TCP resets, made in place from the offending packet.

pub mod error;
pub mod reset;
pub mod too_big;
