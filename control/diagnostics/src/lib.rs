//! Tools that show what the pipeline does with a packet.
//!
//! | module | contents | run by |
//! |---|---|---|
//! | [`containers`] | shows and finds endpoints by the names of their containers | the API |
//! | [`trace`] | formats the workers' trace records as text and JSON | the API, while a client reads |
//! | [`capture`] | collects the workers' frames as pcapng | the API, while a client reads |
//! | [`replay`] | an offline engine with the real pipeline and host stack, fed from captures | the command line |
//! | [`explain`] | simulates one packet on that engine, with private copies of the tables | both |
//!
//! The recording side, which runs in the workers, is `pipelines::observe`. The advice that
//! `explain` gives for each drop reason is in `pipelines` too.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod addresses;
pub mod capture;
pub mod connections;
pub mod containers;
pub mod explain;
pub mod replay;
pub mod trace;
