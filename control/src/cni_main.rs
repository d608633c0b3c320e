//! The `heddle-cni` binary, which contains only the CNI plugin. `heddle` can act as the plugin too,
//! but takes several milliseconds to load, and a runtime starts the plugin for every pod.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    control::cli::cni_main()
}
