//! This crate has no code. Cargo unifies the features in its manifest with those of the other
//! default members. `cargo build -p heddle`, `cargo install` and the package do not have them.
