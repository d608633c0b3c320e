//! What Docker Engine stores about its swarm node, and its API does not report.
//!
//! The data path address is in `swarm/docker-state.json` (moby, `nodeStartConfig`). The engine also
//! passes it to `DiscoverNew`, but only once, and only to a driver that is loaded by then.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

use super::swarm_api::DataPath;

const STATE_FILE: &str = "swarm/docker-state.json";
const CERTIFICATE_FILE: &str = "swarm/certificates/swarm-node.crt";

/// The files that change when the node joins a swarm. Comparing them is much cheaper than a request
/// for `/info`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeFiles {
    docker_root: PathBuf,
    state: Vec<u8>,
    certificate: Option<Vec<u8>>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read the swarm's data path from {}: {source}", path.display())]
pub(super) struct StateError {
    path: PathBuf,
    source: io::Error,
}

/// The addresses of `docker swarm init` or `join`, with device names resolved. One that was not
/// given is empty.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StartConfig {
    local_addr: String,
    /// The manager that the node joined, with a port.
    remote_addr: String,
    /// With a port.
    listen_addr: String,
    data_path_addr: String,
}

impl NodeFiles {
    /// Reads the files. A missing state file, as when heddle does not see the engine's data
    /// directory, counts as one without addresses.
    pub(super) fn read(docker_root: &Path) -> Result<Self, StateError> {
        let path = docker_root.join(STATE_FILE);
        let state = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => b"{}".to_vec(),
            result => result.map_err(|source| StateError { path, source })?,
        };
        let certificate = fs::read(docker_root.join(CERTIFICATE_FILE)).ok();
        Ok(Self { docker_root: docker_root.to_owned(), state, certificate })
    }

    pub(super) fn are_current(&self) -> bool {
        Self::read(&self.docker_root).is_ok_and(|files| files == *self)
    }

    /// The node's data path. As for Docker's overlay, the default is the `advertised` address.
    pub(super) fn data_path(&self, advertised: Option<IpAddr>) -> Result<DataPath, StateError> {
        let config: StartConfig = serde_json::from_slice(&self.state).map_err(|error| {
            StateError { path: self.docker_root.join(STATE_FILE), source: error.into() }
        })?;
        let address = config.data_path_addr.parse().ok().or(advertised);
        Ok(DataPath { address, bound: config.bound_address() })
    }
}

impl StartConfig {
    /// The local address of the node, in the engine's order of preference.
    fn bound_address(&self) -> Option<IpAddr> {
        let listen = self.listen_addr.parse().ok().map(|address: SocketAddr| address.ip());
        let listen = listen.filter(|address| !address.is_unspecified());
        let towards_manager = || source_address(self.remote_addr.parse().ok()?);
        self.local_addr.parse().ok().or(listen).or_else(towards_manager)
    }
}

/// The source address that the host would use to reach `remote`. No packet is sent.
fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((config::service::unspecified(remote.is_ipv4()), 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_path(state: &str) -> Result<String, StateError> {
        let files =
            NodeFiles { docker_root: PathBuf::new(), state: state.into(), certificate: None };
        let DataPath { address, bound } = files.data_path(Some([198, 51, 100, 1].into()))?;
        Ok(format!("{address:?} {bound:?}"))
    }

    #[test]
    fn data_path_defaults_to_the_advertised_address() {
        for (state, expected) in [
            ("{}", "Some(198.51.100.1) None"),
            (
                r#"{"LocalAddr":"","ListenAddr":"192.0.2.1:2377","DataPathAddr":""}"#,
                "Some(198.51.100.1) Some(192.0.2.1)",
            ),
            (
                r#"{"LocalAddr":"192.0.2.2","ListenAddr":"0.0.0.0:2377","DataPathAddr":"fd00::2"}"#,
                "Some(fd00::2) Some(192.0.2.2)",
            ),
            (r#"{"ListenAddr":"[::]:2377"}"#, "Some(198.51.100.1) None"),
        ] {
            assert_eq!(data_path(state).unwrap(), expected);
        }
        assert!(data_path("{\"DataPathAddr\":").is_err(), "a damaged file is not a default");
    }
}
