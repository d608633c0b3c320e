//! Paths for the network namespaces of an engine whose mounts heddle does not see, such as snap's
//! Docker. There a sandbox's key is an empty file, and the namespace is below `/proc/ENGINE/root`.
//!
//! An endpoint's path is stored, and is equal for all endpoints of a container, so it cannot have
//! the engine's PID, which changes under running containers with `live-restore`. It leads through
//! a symbolic link instead, one for each directory of sandboxes.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::engine_process::EngineProcess;

/// The directory of the links, beside the API's socket.
const LINK_DIRECTORY: &str = "sandboxes";

#[derive(Debug)]
pub(super) struct Sandboxes {
    links: PathBuf,
}

impl Sandboxes {
    pub(super) fn beside(api: &Path) -> Self {
        Self { links: api.with_file_name(LINK_DIRECTORY) }
    }

    /// The path at which heddle can open the sandbox `key` of `engine`. The sandbox need not exist
    /// yet.
    pub(super) fn locate(&self, engine: EngineProcess, key: &Path) -> io::Result<PathBuf> {
        let (Some(directory), Some(name)) = (key.parent(), key.file_name()) else {
            return Ok(key.to_owned());
        };
        let directory = resolve(directory);
        if !hides(engine, &directory) {
            return Ok(key.to_owned());
        }
        Ok(self.link(engine, &directory)?.join(name))
    }

    pub(super) fn has_links(&self) -> bool {
        self.links.exists()
    }

    /// Gives the links of engines that have exited to `engine`, if it hides their directories. The
    /// others then lead nowhere, because another process may get the PID.
    pub(super) fn follow(&self, engine: EngineProcess) {
        let entries = fs::read_dir(&self.links).into_iter().flatten().flatten();
        for target in entries.filter_map(|entry| fs::read_link(entry.path()).ok()) {
            let Some((owner, directory)) = EngineProcess::split_path(&target) else { continue };
            if owner.is_running() {
                continue;
            }
            let owner = if hides(engine, &directory) { engine } else { EngineProcess::default() };
            if let Err(error) = self.link(owner, &directory) {
                tracing::warn!(%error, "cannot update the link to {}", directory.display());
            }
        }
    }

    /// Points the link for `directory` at that of `engine`, and returns the link.
    fn link(&self, engine: EngineProcess, directory: &Path) -> io::Result<PathBuf> {
        let name = percent_encode(directory.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC);
        let link = self.links.join(name.to_string());
        let target = engine.path_of(directory);
        if fs::read_link(&link).is_ok_and(|current| current == target) {
            return Ok(link);
        }
        fs::create_dir_all(&self.links)?;
        let temporary = link.with_extension("new");
        _ = fs::remove_file(&temporary);
        symlink(target, &temporary)?;
        fs::rename(temporary, &link).map(|()| link)
    }
}

/// Resolves the symbolic links in the part of a path that exists. Below `/proc/PID/root`, an
/// absolute one such as `/var/run` would lead back into heddle's mount namespace.
fn resolve(path: &Path) -> PathBuf {
    let resolve_from = |ancestor: &Path| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.components().chain(rest.components()).collect())
    };
    path.ancestors().find_map(resolve_from).unwrap_or_else(|| path.to_owned())
}

/// Whether what `engine` mounts in `directory` is invisible to this process.
fn hides(engine: EngineProcess, directory: &Path) -> bool {
    let Some(engine_mounts) = engine.mounts_if_separate() else { return false };
    let own_mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    !propagates(&engine_mounts, &String::from_utf8_lossy(&own_mounts), directory)
}

/// Whether a mount in `directory` propagates between two mount namespaces, given their `mountinfo`
/// files (proc_pid_mountinfo(5), mount_namespaces(7)).
fn propagates(from: &str, to: &str, directory: &Path) -> bool {
    let group = mount_tags(from, directory).find_map(|tag| tag.strip_prefix("shared:"));
    let mut sources = mount_tags(to, directory).filter_map(|tag| tag.split_once(':'));
    sources.any(|(_, source)| Some(source) == group)
}

/// The optional fields, such as `shared:5` and `master:2`, of the mount that has `directory`.
fn mount_tags<'a>(mountinfo: &'a str, directory: &Path) -> impl Iterator<Item = &'a str> {
    let mounts = mountinfo.lines().filter_map(|line| Some((line.split(' ').nth(4)?, line)));
    let parents = mounts.filter(|(mount_point, _)| directory.starts_with(mount_point));
    // Of several mounts on one directory, the last is visible.
    let line = parents.max_by_key(|(mount_point, _)| mount_point.len()).unwrap_or_default().1;
    line.split(' ').skip(6).take_while(|field| *field != "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_propagate_only_to_peers_and_slaves() {
        let mountinfo = |tags: &str| {
            format!(
                "1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                 2 1 0:5 / /run rw shared:9 - tmpfs run rw\n\
                 3 2 0:6 / /run rw {tags}- tmpfs run rw\n\
                 4 3 0:7 / /run/dock rw shared:4 - tmpfs other rw\n"
            )
        };
        for (engine, heddle, expected) in [
            ("shared:2 ", "shared:2 ", true),
            ("shared:2 ", "shared:7 master:2 ", true),
            ("master:2 ", "shared:2 ", false),
            ("shared:7 master:2 ", "shared:2 ", false),
            ("", "", false),
        ] {
            let directory = Path::new("/run/docker/netns");
            let actual = propagates(&mountinfo(engine), &mountinfo(heddle), directory);
            assert_eq!(actual, expected, "from `{engine}` to `{heddle}`");
        }
    }
}
