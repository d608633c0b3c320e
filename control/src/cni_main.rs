//! The `heddle-cni` binary: the CNI plug-in alone. `heddle` does the same, but a runtime starts the plug-in for every
//! pod, and the whole program takes several milliseconds to load.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    control::cli::cni_main()
}
