//! Building blocks of the control plane that know nothing about networks: files, service threads,
//! sandboxing, TLS, Unix sockets and a copy-on-write map. Every other crate under `control/` may
//! use it.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod clock;
pub mod cow_map;
pub mod descriptor_store;
pub mod descriptors;
pub mod display_names;
pub mod files;
pub mod hash;
pub mod host_listeners;
pub mod memory_limits;
pub mod privileges;
pub mod random;
pub mod secret_string;
pub mod service_thread;
pub mod state_files;
pub mod systemd;
pub mod tls;
pub mod unix_socket;

/// The messages of several errors, on one line.
pub fn join_errors(errors: &[impl ToString]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
