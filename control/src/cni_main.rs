//! The `heddle-cni` binary, which contains only the CNI plug-in. `heddle` can act as the plug-in too, but takes several milliseconds to
//! load, and a runtime starts the plug-in for every pod.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    control::cli::cni_main()
}
