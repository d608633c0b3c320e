//! The commands of `heddle policy` that deal with Compose files and running containers.

pub(super) mod allow;
pub(super) mod check;
mod compare;
mod compose;
mod enforced;
mod override_file;
mod project_files;
mod reachability;
mod rules;
pub(super) mod suggest;
