//! Black-box tests of the pipeline: a frame goes in, and the test checks what leaves by which port,
//! or the drop reason. Frames are built and parsed by an independent stack.

mod address_conflicts;
mod bench;
mod cache;
mod capture;
mod client_snat;
mod dns;
mod drops;
mod duplicates;
mod egress_nat;
mod esp;
mod esp_batches;
mod fast_path;
mod forwarding;
mod frames;
mod host;
mod mss;
mod multicast;
mod offload;
mod overlay;
mod policy;
mod policy_answers;
mod policy_batches;
mod policy_lookups;
mod prelude;
mod published;
mod published_via_kernel;
mod replies;
mod reuse;
mod routing;
mod service_errors;
mod service_fragments;
mod service_lan;
mod service_reject;
mod services;
mod stateful;
mod tags;
mod too_big;
mod vlan;

/// Lets tests count the pipeline's allocations.
#[global_allocator]
static COUNTING_ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
