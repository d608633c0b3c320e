//! Packages this program as a managed Docker plugin, which swarm mode requires.
//!
//! The plugin forwards no packets; the host's daemon does, whatever happens to the plugin. Docker does
//! not start if an enabled plugin fails to, so nothing is mounted that may be missing, even after
//! heddle's removal.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf, absolute};
use std::{env, io};

use crate::Error;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde_json::{Value, json};

/// The name of the plugin's socket, in a directory shared with Docker.
const SOCKET_NAME: &str = "heddle.sock";
pub(super) const PROGRAM_NAME: &str = "heddle";
/// The host directories that are mounted into the plugin, to provide the executable's shared
/// libraries.
const LIBRARY_DIRS: [&str; 3] = ["/usr", "/lib", "/lib64"];
const API_MOUNT_POINT: &str = "/host/api";
const STATE_MOUNT_POINT: &str = "/host/state";
/// Mount options. No mount is recursive, because a submount of a container's network namespace
/// would keep that namespace alive. `private` keeps out the engine's later mounts in `/var/lib`.
const READ_ONLY: &[&str] = &["bind", "ro"];
const WRITABLE: &[&str] = &["bind", "rw", "private"];

/// The environment variable that makes the plugin wait until its host has joined the cluster. It is
/// set if `host.swarm_setup` installs it.
pub(super) const EXPECT_CLUSTER_VAR: &str = "HEDDLE_CLUSTER_EXPECTED";
/// The environment variable with the version of the plugin's program, for `heddle status`.
pub(super) const VERSION_VAR: &str = "HEDDLE_VERSION";

/// Creates a directory for `docker plugin create`. The plugin uses the daemon at `api`, and keeps
/// its state in the host directory `state`. Fails if `directory` exists.
pub fn write(directory: &Path, api: &Path, state: &Path) -> Result<(), Error> {
    let file_error = |path: &Path| {
        let path = path.display().to_string();
        move |error| Error::System(path, error)
    };
    let program = env::current_exe().map_err(file_error(Path::new("this program")))?;
    let api = absolute(api).map_err(file_error(api))?;
    // Docker runs the contents as root, so other users must not change them.
    DirBuilder::new().mode(0o700).create(directory).map_err(file_error(directory))?;
    let rootfs = directory.join("rootfs");
    fs::create_dir(&rootfs).map_err(file_error(&rootfs))?;
    let state = create_state_dir(state).map_err(file_error(state))?;
    fs::copy(&program, rootfs.join(PROGRAM_NAME)).map_err(file_error(&rootfs))?;
    let path = directory.join("config.json");
    fs::write(&path, format!("{:#}\n", plugin_config(&api, &state))).map_err(file_error(&path))
}

/// Builds the managed plugin as a tar archive, which `host.swarm_setup` uploads to Docker Engine.
pub(super) fn plugin_tar(api: &Path, state: &Path) -> io::Result<Vec<u8>> {
    // The running executable is read, because the file at its path may have been replaced since.
    archive_of(fs::File::open("/proc/self/exe")?, api, state)
}

fn archive_of(mut program: fs::File, api: &Path, state: &Path) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    archive.mode(tar::HeaderMode::Deterministic);
    // Docker cannot unpack GNU sparse entries, and linkers leave holes in executables.
    archive.sparse(false);
    let mut config = plugin_config(&absolute(api)?, &create_state_dir(state)?);
    config["env"] = json!([{ "name": EXPECT_CLUSTER_VAR, "value": "1" }, version_variable()]);
    let config = config.to_string();
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o600);
    header.set_size(config.len() as u64);
    archive.append_data(&mut header, "config.json", config.as_bytes())?;
    archive.append_dir("rootfs", "/")?;
    archive.append_file(Path::new("rootfs").join(PROGRAM_NAME), &mut program)?;
    archive.into_inner()
}

/// Creates the directory, and returns its path without symbolic links, which would lead elsewhere
/// in the plugin.
fn create_state_dir(state: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(state)?;
    state.canonicalize()
}

/// The plugin's `config.json` (moby's `types.PluginConfig`).
fn plugin_config(api: &Path, state: &Path) -> Value {
    let libraries = LIBRARY_DIRS.iter().map(Path::new).filter(|path| path.exists());
    let libraries = libraries.map(|path| bind_mount(path, path, READ_ONLY));
    let (api_bind, api) = api_mount(api);
    let (state_bind, state) = state_mount(state);
    json!({
        "description": "heddle for swarm mode",
        "entrypoint": [format!("/{PROGRAM_NAME}"), "--api", api, "docker-plugin", "--swarm", "--state", state],
        "env": [version_variable()],
        "interface": { "types": ["docker.networkdriver/1.0"], "socket": SOCKET_NAME },
        "network": { "type": "none" },
        "linux": { "capabilities": [], "allowAllDevices": false, "devices": [] },
        "mounts": libraries.chain([api_bind, state_bind]).collect::<Vec<_>>(),
    })
}

fn version_variable() -> Value {
    json!({ "name": VERSION_VAR, "value": env!("CARGO_PKG_VERSION") })
}

/// Returns the bind mount for the API socket, and the socket's path inside the plugin. Neither the
/// socket nor its directory need exist yet.
fn api_mount(socket: &Path) -> (Value, PathBuf) {
    let source = socket.ancestors().take(3).last().unwrap_or(socket);
    mount_ancestor(socket, source, Path::new(API_MOUNT_POINT), READ_ONLY)
}

/// Returns the bind mount for the plugin's state, and that directory's path inside the plugin. The
/// source is the parent of heddle's state directory, which outlasts a purge. It is further down if
/// that is `/` or in another mount.
fn state_mount(state: &Path) -> (Value, PathBuf) {
    let state_mount_id = mount_id(state);
    let is_usable = |path: &&Path| path.parent().is_some() && mount_id(path) == state_mount_id;
    let source = state.ancestors().take(3).take_while(is_usable).last().unwrap_or(state);
    mount_ancestor(state, source, Path::new(STATE_MOUNT_POINT), WRITABLE)
}

fn mount_id(path: &Path) -> Option<u64> {
    statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok().map(|status| status.stx_mnt_id)
}

/// Returns the bind mount of `ancestor`, and what `path` is called inside the plugin.
fn mount_ancestor(
    path: &Path,
    ancestor: &Path,
    destination: &Path,
    options: &[&str],
) -> (Value, PathBuf) {
    let path_in_plugin = destination.join(path.strip_prefix(ancestor).unwrap_or(path));
    (bind_mount(ancestor, destination, options), path_in_plugin)
}

fn bind_mount(source: &Path, destination: &Path, options: &[&str]) -> Value {
    json!({ "type": "bind", "source": source, "destination": destination, "options": options })
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn sparse_executable_is_archived_as_a_regular_tar_entry() {
        let (program, state) = (tempfile::tempfile().unwrap(), tempfile::tempdir().unwrap());
        program.write_all_at(b"end", 1 << 20).unwrap();
        let bytes = archive_of(program, Path::new("/run/heddle.sock"), state.path()).unwrap();
        let mut archive = tar::Archive::new(&bytes[..]);
        let mut entries = archive.entries().unwrap().map(Result::unwrap);
        let mut entry =
            entries.find(|entry| entry.path().unwrap().ends_with(PROGRAM_NAME)).unwrap();
        assert_eq!(entry.header().entry_type(), tar::EntryType::Regular);
        let mut contents = Vec::new();
        entry.read_to_end(&mut contents).unwrap();
        assert_eq!(&contents[1 << 20..], b"end");
    }

    #[test]
    fn mounts_require_neither_the_socket_nor_the_state_directory_to_exist() {
        let directory = tempfile::tempdir().unwrap();
        let lib = directory.path().canonicalize().unwrap();
        let state = create_state_dir(&lib.join("heddle/swarm")).unwrap();
        let config = plugin_config(Path::new("/run/heddle/heddle.sock"), &state);
        assert_eq!(config["entrypoint"][2], "/host/api/heddle/heddle.sock");
        assert_eq!(config["entrypoint"][6], "/host/state/heddle/swarm");
        let mounts = config["mounts"].as_array().unwrap();
        let sources: Vec<_> = mounts.iter().map(|mount| &mount["source"]).rev().take(2).collect();
        assert_eq!(sources, [lib.to_str().unwrap(), "/run"]);
    }

    #[test]
    fn state_mount_stays_within_the_mount_of_the_state_directory() {
        let (mount, path) = state_mount(Path::new("/dev/pts/ptmx"));
        assert_eq!(mount["source"], "/dev/pts");
        assert_eq!(path, Path::new("/host/state/ptmx"));
    }
}
