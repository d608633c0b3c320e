//! The git commit for `heddle --version`. This is a macro, because a build script's output would
//! recompile its package's library after every commit.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to an `Option<&'static str>`: the abbreviated commit of the calling package, or `None`
/// without git or outside a repository that tracks the package.
#[proc_macro]
pub fn short_id(_: TokenStream) -> TokenStream {
    // An unpacked source archive may lie inside an unrelated repository.
    let is_tracked = git(&["ls-files", "--error-unmatch", "Cargo.toml"]).is_some();
    let commit = git(&["rev-parse", "--short=8", "HEAD"]).filter(|_| is_tracked);
    // Git's ref files are included so that Cargo recompiles the caller after a commit. The reflog
    // is one of them, because a packed branch has no ref file.
    let branch = git(&["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()).filter(|_| is_tracked);
    let paths =
        names.filter_map(|name| git(&["rev-parse", "--path-format=absolute", "--git-path", name]));
    let includes: String = paths
        .filter(|path| Path::new(path).is_file())
        .map(|path| format!("const _: &[u8] = include_bytes!({path:?});"))
        .collect();
    format!("{{ {includes} {commit:?} }}").parse().expect("the expansion is valid Rust")
}

/// The output of a successful git command in the calling package's directory.
fn git(arguments: &[&str]) -> Option<String> {
    let directory = std::env::var_os("CARGO_MANIFEST_DIR")?;
    let output = Command::new("git").args(arguments).current_dir(directory).output().ok()?;
    let text = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    Some(text.trim().to_owned())
}
