//! Released items that heddle no longer uses. `tests/released` lists what has to stay.

mod methods;

use hostnet::{Networks, Setup};
use model::Model;

use crate::adjacency::PeerPaths;
use crate::host_network::{HostNetwork, predict_setup};

#[doc(hidden)]
pub fn planned(model: &Model, paths: &mut PeerPaths) -> Option<Setup> {
    planned_with_networks(model, paths).map(|(setup, _)| setup)
}

#[doc(hidden)]
pub fn planned_with_networks(model: &Model, paths: &mut PeerPaths) -> Option<(Setup, Networks)> {
    predict_setup(model, paths).map(|setup| setup.to_parts())
}

#[doc(hidden)]
impl HostNetwork {
    pub fn applied(&self) -> Option<&Setup> {
        self.host.setup()
    }

    pub fn networks(&self) -> &Networks {
        self.host.networks()
    }
}
