//! Keeps a released address in quarantine until the [hosts with rules](super::address_reuse) know
//! of its release. Allocation skips it meanwhile, and an endpoint that asks for it has to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use base::clock::since_epoch;
use cluster::HostId;
use model::ipam::QUARANTINE;
use tokio::sync::oneshot;

use super::address_reuse::hosts_with_rules;
use super::state::ClusterState;
use crate::Error;
use crate::reconcile::LocalState;

/// The hosts' progress is checked from this long before a quarantine ends.
const CHECK_PERIOD: Duration = Duration::from_secs(20);
/// Without a confirmation by this long before its end, a quarantine gets another [`CHECK_PERIOD`].
const MARGIN: Duration = Duration::from_secs(10);

/// By the name of each network that has a quarantine near its end.
#[derive(Default)]
pub(crate) struct Quarantines(BTreeMap<String, Progress>);

/// Which of a network's releases the hosts with rules know of.
#[derive(Default)]
struct Progress {
    /// They know those whose quarantines end by this time since the Unix epoch.
    confirmed_until: Duration,
    /// When the cluster thread was asked for the hosts that lag, and its reply.
    check: Option<(Duration, oneshot::Receiver<BTreeSet<HostId>>)>,
}

impl Quarantines {
    /// Extends the quarantines that would end too early. Call it once a second, before leases
    /// expire.
    pub(crate) fn extend(
        &mut self,
        local: &mut LocalState,
        state: &ClusterState,
    ) -> Result<(), Error> {
        let now = since_epoch();
        let mut previous = std::mem::take(&mut self.0);
        let mut records = Vec::new();
        for (network, mut ends) in ending_by(local, now + CHECK_PERIOD) {
            let Some((vni, hosts)) = hosts_with_rules(local.model(), state, &network) else {
                continue;
            };
            let mut progress = previous.remove(&network).unwrap_or_default();
            progress.read_reply();
            ends.retain(|_, end| *end > progress.confirmed_until);
            if !ends.is_empty() && progress.check.is_none() {
                progress.check = Some((now, state.thread.lagging_hosts(vni, hosts)));
            }
            for (address, _) in ends.into_iter().filter(|(_, end)| *end <= now + MARGIN) {
                let inventory = &mut local.switch.inventory;
                records.extend(inventory.extend_quarantine(&network, address, now + CHECK_PERIOD));
            }
            self.0.insert(network, progress);
        }
        local.write_store(&records, Vec::new())
    }
}

impl Progress {
    fn read_reply(&mut self) {
        let Some((asked, reply)) = &mut self.check else { return };
        match reply.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => return,
            Ok(lagging) if lagging.is_empty() => self.confirmed_until = *asked + QUARANTINE,
            _ => {}
        }
        self.check = None;
    }
}

/// Whether leaving a network would delete a quarantine that other hosts' rules rely on.
pub(super) fn must_keep_network(local: &LocalState, state: &ClusterState, network: &str) -> bool {
    let mut leases = local.switch.inventory.ipam().leases_of(network);
    leases.any(|(_, lease)| lease.rests_until.is_some())
        && hosts_with_rules(local.model(), state, network).is_some()
}

/// The quarantined addresses of each network, with the end of the quarantine, if that is by `time`.
fn ending_by(local: &LocalState, time: Duration) -> BTreeMap<String, BTreeMap<IpAddr, Duration>> {
    let mut networks = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (network, address, lease) in local.switch.inventory.ipam().leases() {
        if let Some(end) = lease.rests_until.filter(|end| *end <= time) {
            networks.entry(network.to_owned()).or_default().insert(address, end);
        }
    }
    networks
}
