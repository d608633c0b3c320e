//! Gives the container runtime its CNI configuration once this host can serve pods. A kubelet
//! reports its node as ready as soon as that file exists.

use std::path::{Path, PathBuf};
use std::{fs, io};

use base::files::write_private;
use daemon::{Daemon, Unready};
use serde::Deserialize;

/// The directory in which container runtimes look for CNI configurations. They use the first file
/// in lexical order.
pub(crate) const CONFIG_DIRECTORY: &str = "/etc/cni/net.d";
pub(crate) const CONFLIST_NAME: &str = "10-heddle.conflist";

/// The path of the CNI configuration list (`.conflist`) next to heddle's configuration file
/// `config`.
pub(crate) fn source_conflist_path(config: &Path) -> PathBuf {
    config.with_extension("conflist")
}

/// A CNI configuration list that is installed for the container runtime once its network is ready
/// for pods.
pub(super) struct CniConfig {
    conflist: String,
    network: String,
    /// The network's readiness when it was last logged and acted on.
    last_readiness: Option<Result<(), Unready>>,
    last_update_failed: bool,
}

impl CniConfig {
    /// Reads the CNI configuration list next to heddle's configuration file, if there is one.
    pub(super) fn open(config: &Path) -> Option<Self> {
        #[derive(Deserialize)]
        struct List {
            name: String,
        }

        let path = Some(source_conflist_path(config)).filter(|path| path.exists())?;
        let result = fs::read_to_string(&path).and_then(|conflist| {
            let List { name } = serde_json::from_str(&conflist)?;
            Ok(Self { conflist, network: name, last_readiness: None, last_update_failed: false })
        });
        result.inspect_err(|error| tracing::error!(%error, "cannot use {}", path.display())).ok()
    }

    /// Installs the CNI configuration once the network is ready. It is removed only when the host
    /// leaves the cluster, because a runtime also needs it to delete pods.
    pub(super) fn reconcile(&mut self, daemon: &Daemon) {
        let readiness = daemon.check_readiness(&self.network);
        if self.last_readiness.as_ref() == Some(&readiness) {
            return;
        }
        let result = match readiness {
            Ok(()) => self.install(),
            Err(Unready::NoCluster) => remove_conflist(),
            Err(_) => Ok(()),
        };
        let network = &self.network;
        let had_failed = self.last_update_failed;
        self.last_update_failed = result.is_err();
        match (result, &readiness) {
            (Err(_), _) if had_failed => {}
            (Err(error), _) => {
                tracing::error!(%error, "cannot update {CONFIG_DIRECTORY}/{CONFLIST_NAME}; retrying")
            }
            (_, Ok(())) => {
                tracing::info!(network, "ready for pods; wrote {CONFIG_DIRECTORY}/{CONFLIST_NAME}")
            }
            (_, Err(reason)) => tracing::warn!(network, "not ready for pods: {reason}"),
        }
        self.last_readiness = (!self.last_update_failed).then_some(readiness);
    }

    fn install(&self) -> io::Result<()> {
        fs::create_dir_all(CONFIG_DIRECTORY)?;
        write_private(CONFIG_DIRECTORY, CONFLIST_NAME, &self.conflist)
    }
}

pub(super) fn remove_conflist() -> io::Result<()> {
    let path = Path::new(CONFIG_DIRECTORY).join(CONFLIST_NAME);
    if path.exists() { fs::remove_file(path) } else { Ok(()) }
}
