//! ESP security associations (SAs) as the data plane holds them: negotiated and static ones, and
//! their state at a hot restart.

pub mod end;
pub mod handoff;
pub mod installed;
pub mod negotiated;
pub mod static_keys;
