//! Tools that show what the pipeline does with a packet: `heddle trace`, `capture`, `replay` and
//! `explain`. The API serves them for a running switch; the command line also runs the last two offline.
#![forbid(unsafe_code)]

pub mod capture;
pub mod explain;
pub mod replay;
pub mod trace;
