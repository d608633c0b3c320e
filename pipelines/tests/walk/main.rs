//! Black-box tests of the pipeline: a frame goes in, and the test checks what leaves by which port,
//! or the drop reason. Frames are built and parsed by an independent stack.

mod bench;
mod cache;
mod capture;
mod direct;
mod disguised;
mod drops;
mod duplicates;
mod esp;
mod fast_path;
mod forwarding;
mod frames;
mod groups;
mod host;
mod mss;
mod offload;
mod outside;
mod overlay;
mod policy;
mod replies;
mod reuse;
mod routing;
mod service_errors;
mod service_fragments;
mod service_ingress;
mod service_kernel;
mod service_refused;
mod services;
mod stateful;
mod tags;
mod too_big;
mod underlay;
mod vlan;

/// So that a test can say what a walk allocates.
#[global_allocator]
static COUNTING: dataplane::alloc::Counting = dataplane::alloc::Counting;
