//! The addresses that a Docker swarm has for this host, and the underlay that follows from them and
//! the configuration.

use std::borrow::Cow;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::files::write_private;
use base::state_files::SWARM_DATA_PATH;
use config::{Configuration, HostConfig, Underlay};
use switch::underlay_choice::{self, DataPath};

/// The files in the state directory. They let the underlay start on the right device before Docker
/// Engine runs.
const NAT_ADDRESS_FILE: &str = "swarm-address";

pub(crate) struct SwarmAddresses {
    /// The address that the swarm advertises for this host, if it is behind NAT.
    nat_address: Option<IpAddr>,
    data_path: Option<DataPath>,
    /// The setting `host.swarm_setup`. If it is off, the addresses are ignored.
    is_enabled: bool,
    directory: PathBuf,
}

/// Lines of `[underlay]` that keep overlay traffic off the swarm's data path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayOverride {
    /// What differs.
    pub problem: String,
    /// Which lines to delete.
    pub fix: String,
}

impl SwarmAddresses {
    /// Loads the stored addresses. An unreadable file is ignored, because the Docker integration
    /// reports them again.
    pub(crate) fn load(host: &HostConfig) -> Self {
        let read = |name| fs::read_to_string(host.state.join(name)).ok();
        Self {
            nat_address: read(NAT_ADDRESS_FILE).and_then(|text| text.parse().ok()),
            data_path: SWARM_DATA_PATH.load(&host.state).flatten(),
            is_enabled: host.swarm_setup,
            directory: host.state.clone(),
        }
    }

    pub(crate) fn set_nat_address(&mut self, address: Option<IpAddr>) -> io::Result<()> {
        if address != self.nat_address {
            self.store(NAT_ADDRESS_FILE, address.map(|address| address.to_string()))?;
            self.nat_address = address;
        }
        Ok(())
    }

    pub(crate) fn set_data_path(
        &mut self,
        address: Option<IpAddr>,
        bound: Option<IpAddr>,
    ) -> io::Result<()> {
        let locate = |address| DataPath::locate(address, bound, self.data_path.as_ref());
        let data_path = address.and_then(locate);
        if data_path != self.data_path {
            self.store(
                SWARM_DATA_PATH.name,
                data_path.as_ref().map(serde_json::to_string).transpose()?,
            )?;
            self.data_path = data_path;
        }
        Ok(())
    }

    /// The underlay for a `configured` one. `current` is the device in use.
    pub(crate) fn underlay(&self, configured: &Underlay, current: Option<&str>) -> Underlay {
        let mut underlay =
            underlay_choice::choose(configured, &self.directory, self.data_path(), current);
        let is_fixed = configured.named_device().is_some() || configured.address.is_some();
        if self.is_enabled && (is_fixed || self.data_path.is_none()) {
            underlay.advertise = underlay.advertise.or(self.nat_address);
        }
        underlay
    }

    /// `config` with its [`underlay`](Self::underlay).
    pub(crate) fn complete<'c>(
        &self,
        file: &'c Configuration,
        current: Option<&str>,
    ) -> Cow<'c, Configuration> {
        let underlay = file.underlay.as_ref().map(|underlay| self.underlay(underlay, current));
        let mut file = Cow::Borrowed(file);
        if underlay != file.underlay {
            file.to_mut().underlay = underlay;
        }
        file
    }

    /// The lines of the configuration `file` that put the underlay on the device `current`, if the
    /// swarm's data path is on another.
    pub(crate) fn find_override(
        &self,
        configured: &Underlay,
        current: &str,
        file: &Path,
    ) -> Option<UnderlayOverride> {
        let DataPath { address, device, .. } = self.data_path()?;
        let device = device.as_deref().filter(|device| *device != current)?;
        let device_line = configured.named_device().map(|name| format!("`device = {name:?}`"));
        let address_line = configured.address.map(|ip| format!("`address = \"{ip}\"`"));
        let lines = Vec::from_iter(device_line.into_iter().chain(address_line)).join(" and ");
        (!lines.is_empty()).then(|| UnderlayOverride {
            problem: format!(
                "overlay traffic uses `{current}`, but the swarm's data path is {address} on `{device}`"
            ),
            fix: format!(
                "delete {lines} from [underlay] in {}, and run `heddle reload`",
                file.display()
            ),
        })
    }

    fn data_path(&self) -> Option<&DataPath> {
        self.data_path.as_ref().filter(|_| self.is_enabled)
    }

    fn store(&self, name: &str, text: Option<String>) -> io::Result<()> {
        match text {
            Some(text) => write_private(&self.directory, name, &text),
            None => match fs::remove_file(self.directory.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            },
        }
    }
}
