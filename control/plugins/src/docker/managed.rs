//! Packages this program as a managed Docker plugin, which swarm mode requires.
//!
//! The plugin forwards no packets; the host's daemon does, whatever happens to the plugin. Docker
//! 20.10 does not start if the plugin of one of its networks fails to, so nothing is mounted that
//! may be missing.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf, absolute};
use std::{env, io};

use crate::Error;
use serde_json::{Value, json};

/// The name of the plugin's socket, in a directory shared with Docker.
const SOCKET_NAME: &str = "heddle.sock";
const PROGRAM_NAME: &str = "heddle";
/// The host directories that are mounted into the plugin, to provide the executable's shared
/// libraries.
const LIBRARY_DIRS: [&str; 3] = ["/usr", "/lib", "/lib64"];
const API_MOUNT_POINT: &str = "/host/api";
const STATE_MOUNT_POINT: &str = "/host/state";

/// The environment variable that makes the plugin wait until its host has joined the cluster. It is
/// set if `host.swarm_setup` installs it.
pub(super) const EXPECT_CLUSTER_VAR: &str = "HEDDLE_CLUSTER_EXPECTED";

/// Creates a directory for `docker plugin create`. The plugin uses the daemon at `api`, and keeps
/// its state in the host directory `state`. Fails if `directory` exists.
pub fn write(directory: &Path, api: &Path, state: &Path) -> Result<(), Error> {
    let file_error = |path: &Path| {
        let path = path.display().to_string();
        move |error| Error::System(path, error)
    };
    let program = env::current_exe().map_err(file_error(Path::new("this program")))?;
    let api = absolute(api).map_err(file_error(api))?;
    let state = absolute(state).map_err(file_error(state))?;
    // Docker runs the contents as root, so other users must not change them.
    DirBuilder::new().mode(0o700).create(directory).map_err(file_error(directory))?;
    let rootfs = directory.join("rootfs");
    fs::create_dir(&rootfs).map_err(file_error(&rootfs))?;
    fs::create_dir_all(&state).map_err(file_error(&state))?;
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
    fs::create_dir_all(state)?;
    let mut archive = tar::Builder::new(Vec::new());
    archive.mode(tar::HeaderMode::Deterministic);
    // Docker cannot unpack GNU sparse entries, and linkers leave holes in executables.
    archive.sparse(false);
    let mut config = plugin_config(&absolute(api)?, &absolute(state)?);
    config["env"] = json!([{ "name": EXPECT_CLUSTER_VAR, "value": "1" }]);
    let config = config.to_string();
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o600);
    header.set_size(config.len() as u64);
    archive.append_data(&mut header, "config.json", config.as_bytes())?;
    archive.append_dir("rootfs", "/")?;
    archive.append_file(Path::new("rootfs").join(PROGRAM_NAME), &mut program)?;
    archive.into_inner()
}

/// The plugin's `config.json` (moby's `types.PluginConfig`).
fn plugin_config(api: &Path, state: &Path) -> Value {
    let libraries = LIBRARY_DIRS.iter().map(Path::new).filter(|path| path.exists());
    let libraries = libraries.map(|path| bind_mount(path, path, "ro"));
    let (api_bind, api) = api_mount(api);
    let state_bind = bind_mount(state, Path::new(STATE_MOUNT_POINT), "rw");
    json!({
        "description": "heddle for swarm mode",
        "entrypoint": [format!("/{PROGRAM_NAME}"), "--api", api, "docker-plugin", "--swarm", "--state", STATE_MOUNT_POINT],
        "interface": { "types": ["docker.networkdriver/1.0"], "socket": SOCKET_NAME },
        "network": { "type": "none" },
        "linux": { "capabilities": [], "allowAllDevices": false, "devices": [] },
        "mounts": libraries.chain([api_bind, state_bind]).collect::<Vec<_>>(),
    })
}

/// Returns the bind mount for the API socket, and the socket's path inside the plugin. Neither the
/// socket nor its directory need exist yet.
fn api_mount(socket: &Path) -> (Value, PathBuf) {
    let source = socket.ancestors().take(3).last().unwrap_or(socket);
    let path_in_plugin =
        Path::new(API_MOUNT_POINT).join(socket.strip_prefix(source).unwrap_or(socket));
    (bind_mount(source, Path::new(API_MOUNT_POINT), "ro"), path_in_plugin)
}

/// Describes a bind mount. It is non-recursive, because a submount of a container's network
/// namespace would keep that namespace alive.
fn bind_mount(source: &Path, destination: &Path, access: &str) -> Value {
    json!({ "type": "bind", "source": source, "destination": destination, "options": ["bind", access] })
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
    fn api_mount_does_not_require_the_socket_to_exist() {
        let api = Path::new("/run/heddle/heddle.sock");
        let config = plugin_config(api, Path::new("/var/lib/heddle/swarm"));
        assert_eq!(config["entrypoint"][2], "/host/api/heddle/heddle.sock");
        let mounts = config["mounts"].as_array().unwrap();
        let sources: Vec<_> = mounts.iter().map(|mount| &mount["source"]).rev().take(2).collect();
        assert_eq!(sources, ["/var/lib/heddle/swarm", "/run"]);
    }
}
