//! Configuration, model, tables, API and command line of the switch.
#![forbid(unsafe_code)]

pub mod cli;
pub mod run;
#[doc(hidden)]
pub use crate::released::*;
mod released;
