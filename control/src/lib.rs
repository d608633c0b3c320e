//! The `heddle` executable: the command line and the daemon's event loop, on top of the crates in
//! the subdirectories of `control/`.
//!
//! | module | contents |
//! |---|---|
//! | [`cli`] | the argument grammar and one module per command; commands reach a running daemon only through its API |
//! | [`run`] | `heddle run`: startup, the event loop and shutdown |
//! | `failure` | the error type of commands, with the exit codes |
//!
//! The event loop, the API server and the Docker driver share the control thread, one
//! current-thread tokio runtime. Workers, the host stack, DNS, key negotiation, the cluster,
//! metrics and the proxy for published ports have their own threads.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod cli;
mod failure;
pub mod run;
