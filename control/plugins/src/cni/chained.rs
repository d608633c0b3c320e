//! Applies to an endpoint what the plugins after heddle in a chain have set: the limits of
//! `bandwidth`, and the MAC address of `tuning`.
//!
//! Nothing tells a plugin that its chain has ended. So the daemon checks each new
//! [placeholder](super::placeholder), at growing intervals.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use aws_lc_rs::digest::{SHA512, digest};
use client::objects::EndpointPatch;
use netdev::netlink::{Link, LinkEvents, Monitor, Netlink};
use serde::Deserialize;
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;

use super::attachments::Attachments;
use super::error::Result;
use super::placeholder::{Attachment, is_placeholder};
use super::request::Bandwidth;
use super::sandbox::Sandbox;

/// How long a chain may take. It is longer than the timeouts of the kubelet and of Nomad.
const MAX_CHAIN_DURATION: Duration = Duration::from_secs(300);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Where `tuning` saves the settings that it replaces, unless its `dataDir` is set.
const TUNING_DIRECTORY: &str = "/run/cni/tuning";
/// `bandwidth` sets the limit of its qdiscs to the burst and the bytes of this time.
const QUEUE_MILLISECONDS: u64 = 25;

/// The placeholders whose chains may still run, by index.
#[derive(Default)]
struct Chains(BTreeMap<u32, Chain>);

struct Chain {
    started: Instant,
    next_check: Instant,
    applied_limits: Bandwidth,
    last_error: Option<String>,
}

/// Follows the chains of this host through the API at `api`. Never returns, unless netlink fails.
pub async fn follow_chained_plugins(api: PathBuf) {
    if let Err(error) = follow(&api).await {
        tracing::warn!(%error, "cannot apply the settings of the CNI plugins `bandwidth` and `tuning`");
    }
}

async fn follow(api: &Path) -> io::Result<()> {
    #[expect(deprecated, reason = "it is sound for an owned descriptor; its successor is unsafe")]
    let mut monitor = AsyncFd::new(Monitor::open().map_err(io::Error::other)?)?;
    let mut chains = Chains::default();
    // A chain may have run while the daemon restarted.
    let mut events = LinkEvents::OfAny;
    loop {
        if let Err(error) = chains.add_new(&events) {
            tracing::debug!(%error, "cannot read the devices of CNI attachments");
        }
        if !chains.0.is_empty() {
            let api = api.to_owned();
            // The checks block on requests that this thread serves.
            chains = spawn_blocking(move || chains.check_due(&api)).await?;
        }
        tokio::time::sleep(MIN_INTERVAL).await;
        let next_check = chains.0.values().map(|chain| chain.next_check).min();
        let timer = tokio::time::sleep_until(next_check.unwrap_or_else(Instant::now).into());
        tokio::select! {
            readiness = monitor.readable() => readiness?.clear_ready(),
            () = timer, if next_check.is_some() => {}
        }
        events = monitor.get_mut().take().links;
    }
}

impl Chains {
    fn add_new(&mut self, events: &LinkEvents) -> Result<()> {
        if events.is_empty() {
            return Ok(());
        }
        let mut netlink = Netlink::open()?;
        let now = Instant::now();
        let links = match events {
            LinkEvents::Of(indices) => {
                indices.iter().filter_map(|index| netlink.link_at(*index).ok()?).collect()
            }
            LinkEvents::OfAny => netlink.links()?,
        };
        for link in links.iter().filter(|link| is_placeholder(link)) {
            let chain = Chain {
                started: now,
                next_check: now,
                applied_limits: Bandwidth::default(),
                last_error: None,
            };
            self.0.entry(link.index).or_insert(chain);
        }
        Ok(())
    }

    fn check_due(mut self, api: &Path) -> Self {
        let Ok(mut netlink) = Netlink::open() else { return self };
        let now = Instant::now();
        self.0.retain(|index, chain| {
            if now < chain.next_check {
                return true;
            }
            let Ok(Some(placeholder)) = netlink.link_at(*index) else { return false };
            chain.check(api, &mut netlink, &placeholder);
            let age = now - chain.started;
            chain.next_check = now + age / 4;
            age < MAX_CHAIN_DURATION
        });
        self
    }
}

impl Chain {
    fn check(&mut self, api: &Path, netlink: &mut Netlink, placeholder: &Link) {
        let Some(attachment) = &Attachment::of(placeholder) else { return };
        let result = Self::apply_mac(api, attachment).and(self.apply_limits(
            api,
            attachment,
            netlink,
            placeholder,
        ));
        let error = result.err().map(|error| error.to_string());
        if error.is_some() && error != self.last_error {
            tracing::warn!(
                endpoint = attachment.endpoint(),
                error,
                "cannot apply the settings of a chained CNI plugin"
            );
        }
        self.last_error = error;
    }

    fn apply_limits(
        &mut self,
        api: &Path,
        attachment: &Attachment,
        netlink: &mut Netlink,
        placeholder: &Link,
    ) -> Result<()> {
        let (ingress_rate, ingress_burst) = read_limit(netlink, placeholder)?;
        let (egress_rate, egress_burst) = match netlink.link(&egress_device(attachment))? {
            Some(link) => read_limit(netlink, &link)?,
            None => (0, 0),
        };
        let limits = Bandwidth { ingress_rate, ingress_burst, egress_rate, egress_burst };
        if limits != self.applied_limits {
            let patch = EndpointPatch { limits: limits.limits(), ..EndpointPatch::default() };
            Attachments::connect(api)?
                .call(async |api| api.update_endpoint(&attachment.endpoint(), &patch).await)?;
            self.applied_limits = limits;
        }
        Ok(())
    }

    /// A container with `CAP_NET_ADMIN` can change its MAC address too. So a change counts only
    /// once, and only if `tuning` has saved the old one.
    fn apply_mac(api: &Path, attachment: &Attachment) -> Result<()> {
        let Some(old_mac) = replaced_mac(attachment) else { return Ok(()) };
        let client = Attachments::connect(api)?;
        let name = attachment.endpoint();
        let endpoint =
            client.call(async |api| api.endpoint_details(&name).await)?.unwrap_or_default();
        let Some(netns) =
            endpoint.netns.filter(|_| endpoint.addresses.mac.as_ref() == Some(&old_mac))
        else {
            return Ok(());
        };
        let sandbox = Sandbox::new(netns, attachment.device.clone());
        let patch = EndpointPatch {
            mac: sandbox
                .with_device(|_, link| Ok(link.mac.to_string()))?
                .filter(|mac| *mac != old_mac),
            ..EndpointPatch::default()
        };
        if patch.mac.is_some() {
            client.call(async |api| api.update_endpoint(&name, &patch).await)?;
            // Anti-spoofing admits only the link-local address of the new MAC address, and may have
            // dropped the first solicitations.
            sandbox.with_device(|netlink, link| {
                netlink.renew_link_local(link.index, link.mac)?;
                netlink.forget_unresolved_neighbors(link.index)
            })?;
        }
        Ok(())
    }
}

/// The rate and the burst of a device's qdisc in bits; zeros if it has no limit.
fn read_limit(netlink: &mut Netlink, link: &Link) -> Result<(u64, u64)> {
    let Some(bucket) = netlink.token_bucket(link)? else { return Ok((0, 0)) };
    let queue_bytes = bucket.bytes_per_second.saturating_mul(QUEUE_MILLISECONDS) / 1000;
    let burst_bytes = u64::from(bucket.limit).saturating_sub(queue_bytes);
    // The conversion to bytes has rounded the runtimes' default burst down.
    let burst =
        if burst_bytes >= u64::from(u32::MAX / 8) { u32::MAX.into() } else { burst_bytes * 8 };
    Ok((bucket.bytes_per_second.saturating_mul(8), burst))
}

/// The device that `bandwidth` creates for an egress limit (`getIfbDeviceName`).
fn egress_device(Attachment { network, container, .. }: &Attachment) -> String {
    let hash = digest(&SHA512, format!("{network}{container}").as_bytes());
    let digits: String = hash.as_ref().iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    format!("bwp{digits}")
}

fn replaced_mac(Attachment { container, device, .. }: &Attachment) -> Option<String> {
    #[derive(Deserialize)]
    struct Backup {
        mac: String,
    }
    let text = fs::read(format!("{TUNING_DIRECTORY}/{container}_{device}.json")).ok()?;
    Some(serde_json::from_slice::<Backup>(&text).ok()?.mac)
}
