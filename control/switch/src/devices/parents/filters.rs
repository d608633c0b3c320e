//! Installs and removes one kind of tc filter on parent devices. Each device is recorded on disk,
//! so that a later process can clean up.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

use netdev::ipvlan;
use netdev::netlink::Netlink;

/// The ipvlan or macvlan tc filters of this heddle instance, with settings of type `T` for each
/// parent device.
#[derive(Debug)]
pub(super) struct Filters<T> {
    /// The tc handle of the filters. It is even, while the handles of the flow offload filters are
    /// odd.
    handle: u32,
    /// The directory that records which parent devices have the filters, as one empty file named
    /// after each device.
    record_dir: PathBuf,
    /// The installed settings, by parent device; `None` until a previous process's filters have
    /// been removed or replaced.
    pub(super) applied: Option<BTreeMap<String, T>>,
    /// What fails without the filters, and why they could not be attached, by parent device.
    pub(super) errors: BTreeMap<String, String>,
}

impl<T: PartialEq> Filters<T> {
    pub(super) const fn new(handle: u32, record_dir: PathBuf) -> Self {
        Self { handle, record_dir, applied: None, errors: BTreeMap::new() }
    }

    /// Makes the next [`Self::apply`] attach the filters whose settings `is_lost` accepts.
    pub(super) fn forget(&mut self, is_lost: impl Fn(&T) -> bool) {
        if let Some(applied) = &mut self.applied {
            applied.retain(|_, settings| !is_lost(settings));
        }
    }

    /// Removes the tc filters of parent devices that are not in `desired`, and attaches those whose
    /// settings have changed. `attach` is called with the tc handle; if it fails, `consequence` is
    /// logged.
    pub(super) fn apply(
        &mut self,
        desired: BTreeMap<String, T>,
        consequence: &str,
        mut attach: impl FnMut(&mut Netlink, u32, &T) -> Result<(), ipvlan::Error>,
    ) {
        let old_settings = self.applied.take();
        if old_settings.as_ref().is_none_or(|old| !old.keys().eq(desired.keys())) {
            self.remove_undesired(&desired);
        }
        for (parent, settings) in &desired {
            let mut record_and_attach = || -> Result<(), Box<dyn Error>> {
                fs::create_dir_all(&self.record_dir)?;
                fs::write(self.record_dir.join(parent), "")?;
                Ok(attach(&mut Netlink::open()?, self.handle, settings)?)
            };
            if old_settings.as_ref().and_then(|old| old.get(parent)) == Some(settings) {
                continue;
            }
            self.errors.remove(parent);
            if let Err(error) = record_and_attach() {
                tracing::error!(parent, %error, "{consequence}");
                self.errors.insert(parent.clone(), format!("{consequence}: {error}"));
            }
        }
        self.errors.retain(|parent, _| desired.contains_key(parent));
        self.applied = Some(desired);
    }

    fn remove_undesired(&self, desired: &BTreeMap<String, T>) {
        for record in fs::read_dir(&self.record_dir).into_iter().flatten().flatten() {
            let parent = record.file_name().to_string_lossy().into_owned();
            let remove = || -> Result<(), Box<dyn Error>> {
                let mut netlink = Netlink::open()?;
                if let Some(link) = netlink.link(&parent)? {
                    netlink.remove_classifiers(link.index, self.handle)?;
                }
                Ok(fs::remove_file(record.path())?)
            };
            if !desired.contains_key(&parent)
                && let Err(error) = remove()
            {
                tracing::warn!(parent, %error, "cannot remove the tc filters of a parent");
            }
        }
    }
}
