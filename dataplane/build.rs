//! Warns if the retired feature `ipsec-mb` is enabled.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_IPSEC_MB").is_some() {
        println!("cargo::warning=the feature `ipsec-mb` has no effect and can be removed");
    }
}
