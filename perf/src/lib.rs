//! heddle's test and benchmark harness: the namespace lab (`heddle lab`), and the packet generator,
//! throughput search, benchmarks and reports of `heddle perf`.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | [`cancel`], [`machine`], [`spread`] | Ctrl-C, measurement conditions, statistics of repeats |
//! | [`document`] | reports as JSON, text and HTML, and their comparison |
//! | [`pipeline`] | benchmarks of the pipeline in memory |
//! | [`search`] | the throughput search |
//! | [`generator`] | the packet generator |
//! | [`rfc2544`] | the tests and the report of RFC 2544 |
//! | [`lab`] | namespaces, traffic, baselines and the scenarios of `heddle lab` |
//! | [`compare`] | heddle against its baselines |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod cancel;
pub mod compare;
pub mod document;
pub mod generator;
mod headers;
pub mod lab;
pub mod machine;
pub mod pipeline;
mod progress;
pub mod rfc2544;
pub mod search;
pub mod spread;
mod threads;
