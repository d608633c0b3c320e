//! The test cases. Each can run in any guest; `main.rs` selects the combinations.

mod basic;

pub(crate) use basic::*;
