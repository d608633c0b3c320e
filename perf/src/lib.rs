//! heddle's test and benchmark harness: the namespace lab (`heddle lab`), and the packet generator,
//! throughput search, benchmarks and reports of `heddle perf`.
#![forbid(unsafe_code)]

mod aligned;
pub mod compare;
pub mod document;
pub mod generator;
mod headers;
pub mod lab;
pub mod peers;
pub mod pipeline;
mod released;
pub mod search;
