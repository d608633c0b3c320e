//! The tc filters of the ports in one network namespace. Each is recorded on disk, so that a later
//! process can remove it.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::hash::fnv1a;
use netdev::isolate;
use netdev::netlink::{Events, Monitor, Netlink};
use netdev::netns::{Identity, Netns};

use super::Exposure;
use crate::lower_devices::with_lower_devices;

/// The tc filter of this heddle instance.
#[derive(Debug)]
pub(super) struct Filter {
    handle: u32,
    /// Has a file `HASH-IFINDEX` for each device with the filter. It contains the namespace's path,
    /// or nothing for the host's.
    record_dir: PathBuf,
}

#[derive(Debug, Default)]
pub(super) struct Namespace {
    /// The names of the ports, by the name of their device.
    pub(super) ports: BTreeMap<String, String>,
    /// By the name of the port.
    pub(super) exposures: BTreeMap<String, Exposure>,
    /// The devices that may have the filter.
    recorded: BTreeSet<u32>,
    /// The devices to which this process has attached it, in the namespace `identity`.
    attached: BTreeSet<u32>,
    identity: Option<Identity>,
    /// The events of a namespace other than the host's. The socket keeps the namespace alive.
    monitor: Option<Monitor>,
}

impl Filter {
    pub(super) const fn new(handle: u32, record_dir: PathBuf) -> Self {
        Self { handle, record_dir }
    }

    pub(super) fn read_records(&self) -> BTreeMap<Option<PathBuf>, Namespace> {
        let read_record = |file: fs::DirEntry| {
            let index: u32 = file.file_name().to_str()?.split_once('-')?.1.parse().ok()?;
            let path = Some(fs::read(file.path()).ok()?).filter(|path| !path.is_empty());
            Some((path.map(|path| PathBuf::from(OsString::from_vec(path))), index))
        };
        let mut namespaces: BTreeMap<_, Namespace> = BTreeMap::new();
        let files = fs::read_dir(&self.record_dir).into_iter().flatten().flatten();
        for (path, index) in files.filter_map(read_record) {
            namespaces.entry(path).or_default().recorded.insert(index);
        }
        namespaces
    }

    fn write_record(&self, netns: Option<&Path>, index: u32) -> io::Result<()> {
        fs::create_dir_all(&self.record_dir)?;
        fs::write(self.record_path(netns, index), path_bytes(netns))
    }

    fn remove_record(&self, netns: Option<&Path>, index: u32) {
        // A leftover record only makes the next process try the removal again.
        _ = fs::remove_file(self.record_path(netns, index));
    }

    fn record_path(&self, netns: Option<&Path>, index: u32) -> PathBuf {
        self.record_dir.join(format!("{:x}-{index}", fnv1a(path_bytes(netns).iter().copied())))
    }
}

fn path_bytes(netns: Option<&Path>) -> &[u8] {
    netns.map_or(&[], |path| path.as_os_str().as_bytes())
}

impl Namespace {
    /// Attaches the filter to the ports' devices, and removes it from all others. A device with one
    /// of the `events` gets it again, since a move between namespaces removes it too. Only the
    /// host's namespace has its events from the caller.
    pub(super) fn reconcile(
        &mut self,
        filter: &Filter,
        path: Option<&Path>,
        events: Option<&Events>,
    ) {
        let own_events = self.monitor.as_mut().map(Monitor::take);
        let events = events.or(own_events.as_ref());
        self.attached.retain(|index| events.is_none_or(|events| !events.concern(*index)));
        let exposures = match path.map_or_else(Netns::current, Netns::open) {
            Err(error) if error.is_gone() => {
                for index in &self.recorded {
                    filter.remove_record(path, *index);
                }
                self.recorded.clear();
                self.attached.clear();
                (self.identity, self.monitor) = (None, None);
                Ok(BTreeMap::new())
            }
            Err(error) => Err(error.into()),
            Ok(netns) => self.update_filters(filter, path, &netns),
        };
        let exposures = exposures.unwrap_or_else(|error| self.all_failed(&error.to_string()));
        for (port, exposure) in &exposures {
            if self.exposures.get(port) != Some(exposure) {
                tracing::warn!(port, "{exposure}; {}", exposure.advice());
            }
        }
        self.exposures = exposures;
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.ports.is_empty() || !self.recorded.is_empty()
    }

    pub(super) fn shared_devices(&self) -> impl Iterator<Item = &str> {
        self.exposures.values().filter_map(|exposure| match exposure {
            Exposure::Shared { device, .. } => Some(&**device),
            Exposure::Failed { .. } => None,
        })
    }

    /// The names of the ports' devices that the host does not use, whether they exist or not.
    pub(super) fn unshared_devices(&self) -> impl Iterator<Item = &str> {
        let is_shared = |port| matches!(self.exposures.get(port), Some(Exposure::Shared { .. }));
        self.ports.iter().filter(move |(_, port)| !is_shared(*port)).map(|(device, _)| &**device)
    }

    fn update_filters(
        &mut self,
        filter: &Filter,
        path: Option<&Path>,
        netns: &Netns,
    ) -> Result<BTreeMap<String, Exposure>, Box<dyn Error>> {
        let identity = Some(netns.identity()?);
        if std::mem::replace(&mut self.identity, identity) != identity {
            self.attached.clear();
            self.monitor = path.and_then(|_| netns.within(Monitor::open).ok()?.ok());
        }
        let mut netlink = netns.within(Netlink::open)??;
        let links = netlink.links()?;
        let used = with_lower_devices(&links, &netlink.configured_addresses()?);
        let mut exposures = BTreeMap::new();
        for link in &links {
            let device = link.name.clone();
            match (self.ports.get(&device).cloned(), used.get(&link.index)) {
                (Some(port), None) => {
                    if let Err(error) = self.attach(filter, &mut netlink, path, link.index) {
                        let error = error.to_string();
                        exposures.insert(port, Exposure::Failed { device, error });
                    }
                }
                (Some(port), Some(&address)) => {
                    exposures.insert(port, Exposure::Shared { device, address });
                    self.detach(filter, &mut netlink, path, link.index);
                }
                (None, _) => self.detach(filter, &mut netlink, path, link.index),
            }
        }
        let existing: BTreeSet<_> = links.iter().map(|link| link.index).collect();
        for index in self.recorded.extract_if(.., |index| !existing.contains(index)) {
            self.attached.remove(&index);
            filter.remove_record(path, index);
        }
        Ok(exposures)
    }

    fn attach(
        &mut self,
        filter: &Filter,
        netlink: &mut Netlink,
        path: Option<&Path>,
        index: u32,
    ) -> Result<(), isolate::Error> {
        // The device is isolated even if the disk is full.
        if self.recorded.insert(index)
            && let Err(error) = filter.write_record(path, index)
        {
            tracing::warn!(index, %error, "cannot record the tc filter of a port's device");
        }
        if !self.attached.contains(&index) {
            isolate::attach(netlink, index, filter.handle)?;
            self.attached.insert(index);
        }
        Ok(())
    }

    fn detach(&mut self, filter: &Filter, netlink: &mut Netlink, path: Option<&Path>, index: u32) {
        if !self.recorded.remove(&index) {
            return;
        }
        self.attached.remove(&index);
        match netlink.remove_classifiers(index, filter.handle) {
            Ok(()) => filter.remove_record(path, index),
            Err(error) => tracing::warn!(%error, "cannot return a port's device to the host"),
        }
    }

    fn all_failed(&self, error: &str) -> BTreeMap<String, Exposure> {
        let to_exposure = |(device, port): (&String, &String)| {
            let failure = || Exposure::Failed { device: device.clone(), error: error.to_owned() };
            (port.clone(), self.exposures.get(port).cloned().unwrap_or_else(failure))
        };
        self.ports.iter().map(to_exposure).collect()
    }
}
