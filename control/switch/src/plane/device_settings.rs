//! The settings that heddle changes on the host's devices, and their original values.
//!
//! A value is written to the state directory before the setting changes. So any later process of
//! the same boot can restore it, whether the earlier one was stopped, upgraded or killed.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use base::state_files::{DEVICE_SETTINGS, Unreadable};
use netdev::ethtool;
use netdev::netlink::{self, Link, Netlink};
use netdev::netns::Netns;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// The ethtool feature of large receive offload.
pub(super) const LRO: &str = "rx-lro";

/// A device, by the inode of its namespace and its index. Both survive a renaming.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct DeviceKey {
    netns: u64,
    index: u32,
}

/// A device of the calling thread's namespace, which is `netns`.
#[derive(Clone, Copy)]
pub(super) struct Located<'a> {
    pub id: DeviceKey,
    pub netns: &'a Path,
    pub link: &'a Link,
}

/// The devices whose changed settings are still needed.
#[derive(Debug, Default)]
pub(super) struct DevicesInUse {
    /// Those of ports and parents, which stay up and without LRO.
    pub members: BTreeSet<DeviceKey>,
    /// Those with AF_XDP sockets, which keep all their features as they are.
    pub receivers: BTreeSet<DeviceKey>,
    /// Whether a closed port holds an XDP program, whose device counts as a receiver.
    pub has_held_program: bool,
}

/// The original settings of the devices that heddle has changed.
#[derive(Debug, Default)]
pub(crate) struct DeviceSettings {
    /// The state directory. Without one, the values are kept only in memory.
    directory: Option<PathBuf>,
    /// A mutex, because devices are changed on threads in their namespaces.
    record: Mutex<Record>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    format: u32,
    boot_id: String,
    /// In the order of their first change, in which they are also restored.
    devices: Vec<Original>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Original {
    id: DeviceKey,
    netns: PathBuf,
    /// Whether each ethtool feature was on.
    features: BTreeMap<String, bool>,
    was_down: bool,
}

impl<'a> Located<'a> {
    pub(super) fn new(netns: &'a Netns, link: &'a Link) -> Result<Self, netdev::netns::Error> {
        let id = DeviceKey { netns: netns.identity()?.inode, index: link.index };
        Ok(Self { id, netns: netns.path(), link })
    }
}

impl DeviceSettings {
    /// Reads what earlier processes of this boot have changed.
    pub(crate) fn open(directory: &Path) -> Result<Self, Unreadable> {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let boot_id = boot_id.trim().to_owned();
        let stored: Option<Record> = DEVICE_SETTINGS.load(directory)?;
        if let Some(format) = stored.as_ref().map(|record| record.format).filter(|n| *n != FORMAT) {
            let cause = io::Error::other(format!("it has format {format}, not {FORMAT}"));
            return Err(DEVICE_SETTINGS.unreadable(directory, cause));
        }
        let stored = stored.filter(|record| record.boot_id == boot_id);
        let devices = stored.map(|record| record.devices).unwrap_or_default();
        let record = Mutex::new(Record { format: FORMAT, boot_id, devices });
        Ok(Self { directory: Some(directory.to_owned()), record })
    }

    /// Records the state of the features `names`, which heddle or the kernel is about to turn off.
    /// An earlier record is kept.
    pub(super) fn remember_features(
        &self,
        device: Located<'_>,
        names: &[&str],
    ) -> Result<(), ethtool::Error> {
        let mut features = ethtool::features(&device.link.name)?;
        features.retain(|feature| feature.changeable && names.contains(&&*feature.name));
        self.update(device, |original| {
            for feature in features {
                original.features.entry(feature.name).or_insert(feature.active);
            }
        });
        Ok(())
    }

    /// Sets a device up, unless heddle has done that before and another program has set it down.
    pub(super) fn set_up(&self, device: Located<'_>) -> Result<(), netlink::Error> {
        if !device.link.up && self.update(device, |original| original.was_down = true) {
            Netlink::open()?.set_up(device.link.index)?;
            tracing::info!(device = device.link.name, "the device was down, and is now set up");
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().devices.is_empty()
    }

    /// Restores the settings that no port needs any more.
    pub(super) fn restore_unused(&self, in_use: &DevicesInUse) {
        let mut record = self.lock();
        let before = record.devices.clone();
        for original in &mut record.devices {
            original.restore_unused(in_use);
        }
        record.devices.retain(|original| !original.is_empty());
        if record.devices != before {
            self.save(&record);
        }
    }

    /// Returns whether the record has changed.
    fn update(&self, device: Located<'_>, change: impl FnOnce(&mut Original)) -> bool {
        let mut record = self.lock();
        let position = record.devices.iter().position(|original| original.id == device.id);
        let before =
            position.map_or_else(|| Original::new(device), |at| record.devices[at].clone());
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return false;
        }
        match position {
            Some(position) => record.devices[position] = after,
            None => record.devices.push(after),
        }
        self.save(&record);
        true
    }

    /// A port works even if the disk is full, and this process still restores its device.
    fn save(&self, record: &Record) {
        let Some(directory) = &self.directory else { return };
        let result = if record.devices.is_empty() {
            DEVICE_SETTINGS.remove(directory)
        } else {
            DEVICE_SETTINGS.store(directory, record)
        };
        if let Err(error) = result {
            tracing::warn!(%error, "cannot update {}", DEVICE_SETTINGS.name);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Turns off those of the features `names` that are on, and returns whether there were any. They
/// must have been [remembered](DeviceSettings::remember_features).
pub(super) fn turn_off(link: &Link, names: &[&str]) -> Result<bool, ethtool::Error> {
    let active = ethtool::active(&link.name, names)?;
    if !active.is_empty() {
        ethtool::switch(&link.name, &active, false)?;
        tracing::info!(device = link.name, off = active.join(", "), "offloads turned off");
    }
    Ok(!active.is_empty())
}

impl Original {
    fn new(device: Located<'_>) -> Self {
        let netns = device.netns.to_owned();
        Self { id: device.id, netns, features: BTreeMap::new(), was_down: false }
    }

    fn is_empty(&self) -> bool {
        self.features.is_empty() && !self.was_down
    }

    /// Restores the settings that are not needed, and removes them from the record.
    fn restore_unused(&mut self, in_use: &DevicesInUse) {
        let is_member = in_use.members.contains(&self.id);
        let mut unused = self.clone();
        unused.features.retain(|name, _| !(is_member && name == LRO));
        unused.was_down &= !is_member;
        if unused.is_empty() || in_use.receivers.contains(&self.id) {
            return;
        }
        match unused.restore(in_use.has_held_program) {
            Ok(false) => return,
            Ok(true) => {}
            Err(error) => {
                tracing::warn!(index = self.id.index, %error, "cannot restore a device's settings");
            }
        }
        self.features.retain(|name, _| !unused.features.contains_key(name));
        self.was_down &= is_member;
    }

    /// Returns false, and changes nothing, if the device has an XDP program that may be held. A
    /// device that is gone counts as restored.
    fn restore(&self, has_held_program: bool) -> Result<bool, Box<dyn Error + Send + Sync>> {
        let netns = match Netns::open(&self.netns) {
            Err(error) if error.is_gone() => return Ok(true),
            netns => netns?,
        };
        if netns.identity()?.inode != self.id.netns {
            return Ok(true);
        }
        netns.within(|| -> Result<bool, Box<dyn Error + Send + Sync>> {
            let mut netlink = Netlink::open()?;
            let Some(link) = netlink.link_at(self.id.index)? else { return Ok(true) };
            if has_held_program && netlink.xdp(link.index)?.is_some() {
                return Ok(false);
            }
            let were_on = self.features.iter().filter(|(_, was_on)| **was_on);
            let names: Vec<&str> = were_on.map(|(name, _)| name.as_str()).collect();
            ethtool::switch(&link.name, &names, true)?;
            if self.was_down {
                netlink.set_down(link.index)?;
            }
            Ok(true)
        })?
    }
}
